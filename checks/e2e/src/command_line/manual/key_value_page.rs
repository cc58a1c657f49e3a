//! Test setup for the pages on the key-value store, and on ack and publish.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[
    Page {
        name: "events/key-value",
        after: r#"topic=http://$NODE/v1/topics/settings
status() { curl -q -s -o /dev/null -w '%{http_code}' "$@"; }
test "$(weft get settings theme --raw)" = blue
test "$(status "$topic/keys/theme" -H 'If-None-Match: "2"')" = 304
test "$(status "$topic/events" -H 'weft-key: theme' -H 'If-Match: "1"' -d stale)" = 412
test "$(status "$topic/events" -H 'weft-key: theme' -H 'If-None-Match: *' -d again)" = 412
weft publish settings --key theme --data stale --if-offset 0 --json 2>&1 | grep CONDITION_FAILED
curl "$topic:lookup" --json '{"key": "dGhlbWU="}' | grep 'Ymx1ZQ=='
weft publish settings --key theme --type weft.tombstone --data '' --if-offset 2
weft get settings theme --json 2>&1 | grep NOT_FOUND
test "$(status "$topic/keys/theme")" = 404
weft topic create uncompacted
weft get uncompacted theme 2>&1 | grep 'is not compacted'
test "$(weft lock leases job -- sh -c 'exit 7' || echo $?)" = 7
weft lock leases job -- weft lock leases job --wait 0s -- true 2>&1 | grep 'lock job is held'
weft lock leases job --wait 0s -- true
weft lock leases job --ttl 3s -- sh -c 'weft publish leases --key job --data taken; sleep 60' 2>&1 | grep 'was lost'
weft publish leases --key brief --data value --ttl 3s
weft backup create --to saved --topic leases
weft backup restore --from saved --topic leases --as restored
while weft get leases brief || weft get restored brief; do meanwhile; done
test "$(weft get restored job --raw)" = taken
weft subscribe leases --watch --from earliest --until-end --json | grep '"weft-expired": *"ttl"'"#,
        ..PLAIN
    },
    Page {
        name: "events/ack-and-publish",
        after: r#"group=http://$NODE/v1/topics/orders/groups/web
token=$(curl "$group/next?wait=30s" | field token)
ack() { curl -q -s -o /dev/null -w '%{http_code}' "$group/ack" -d '{"tokens": ["'$token'"], "publish": [{"topic": "'$1'", "event":
  {"specversion": "1.0", "id": "7", "source": "/billing", "type": "invoice", "datacontenttype": "text/plain", "data": "3.10"}}]}'; }
test "$(ack nowhere) $(ack invoices) $(ack invoices)" = "404 204 409"
while weft topic describe orders | grep 'not yet published'; do meanwhile; done
test "$(weft subscribe invoices --from earliest --until-end --raw | sort | xargs)" = "2.80 3.10""#,
        ..PLAIN
    },
];
