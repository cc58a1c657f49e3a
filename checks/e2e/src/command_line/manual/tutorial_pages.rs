//! Test setup for the tutorials. Each extracts the page's program, and checks the output of its commands in `transcript`.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[
    Page {
        name: "tutorials/events",
        before: r#"sed -n '/^```python/,/^```$/{/^```/!p}' "$REPOSITORY/docs/tutorials/events.md" > billing.py
await_parked() { until weft group parked list orders billing | grep -q 'no price'; do meanwhile; done; }
exec > transcript"#,
        placeholders: &[("weft group parked list", "await_parked; weft group parked list")],
        refused: &["--crash"],
        after: r#"exec >&2
grep -x 'order-1 (alice), attempt 1: charged 3' transcript
grep -E '^order-1 \(alice\), attempt [2-9]: already charged' transcript
test "$(grep -c 'order-4 (alice), attempt .: no price for mocha' transcript)" = 3
test "$(grep -oP '^order-\K.(?= \(alice\))' transcript | uniq | xargs)" = '1 2 4 5 4'
test "$(grep -c ': charged' transcript)" = 5
grep -F "('order-1', 3) ('order-2', 5) ('order-3', 3) ('order-4', 4) ('order-5', 3)" transcript
test "$(weft group parked list orders billing | grep -c 'no price')" = 0
weft group describe orders billing | grep ' 0 unacked events'"#,
        ..PLAIN
    },
    Page {
        name: "tutorials/services",
        before: r#"sed -n '/^```python/,/^```$/{/^```/!p}' "$REPOSITORY/docs/tutorials/services.md" > cart.py
port=${SERVER##*:}
unhealthy() { weft service describe http:cart | grep -q ' out: '; }
await_healthy() { while unhealthy; do meanwhile; done; }
await_unhealthy() { until unhealthy; do meanwhile; done; }
exec > transcript"#,
        // The runner's server holds this port on 127.0.0.1, so it is free on the other loopback addresses.
        placeholders: &[
            ("127.0.0.1:21881", "127.0.0.2:$port"),
            ("127.0.0.1:21882", "127.0.0.3:$port"),
            ("127.0.0.1:21883", "127.0.0.4:$port"),
            ("http:/healthz", "http:/healthz; await_healthy"),
            ("crash -H 'weft-key: alice'", "crash -H 'weft-key: alice' --no-fail; echo; await_unhealthy"),
        ],
        after: r#"exec >&2
test "$(grep -xE 'v. on .' transcript | tail -3 | xargs)" = 'v1 on a v1 on a v2 on b'
stable=$(grep -oP '\d+(?= v1 on a)' transcript); canary=$(grep -oP '\d+(?= v2 on b)' transcript)
test $((stable + canary)) = 200; test $canary -ge 15; test $canary -le 25
grep '^subset version=v2' transcript
alice() { grep -oP "^alice: items=$1 .*$2=\K\w+" transcript; }
test "$(alice 1 instance) $(alice 2 instance)" = "$(alice 22 instance) $(alice 22 instance)"
grep OUTCOME_UNKNOWN transcript
test "$(alice 23 instance)" != "$(alice 22 instance)"
test "$(alice 23 epoch)" -gt "$(alice 22 epoch)"
survivor=127.0.0.$(alice 23 instance | tr bc 34):$port
curl -q -s -X POST $survivor/cart -H 'weft-key: alice' -H "weft-epoch: $(alice 22 epoch)" | grep 'stale epoch'
curl -X POST $NODE/cart -H 'weft-key: alice' | grep 'items=24 '"#,
        ..PLAIN
    },
];
