//! Test setup for the page on the key-value store.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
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
weft get uncompacted theme 2>&1 | grep 'is not compacted'"#,
    ..PLAIN
}];
