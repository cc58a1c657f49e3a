//! Test setup for the pages on idempotency keys and queued calls.

use super::{PLAIN, Page};

const SERVICES: &[(&str, &str)] =
    &[("Checkout", "Greet"), ("shop.Cart", "weft.demo.v1.Greeter"), ("bank.internal:8080", "$SERVER")];

pub(super) const PAGES: &[Page] = &[
    Page {
        name: "services/idempotency",
        placeholders: SERVICES,
        after: r#"transfer=3f2b8c1e-7a54-4d09-9b6e-51c0a8e4d2f7; order=a81d4e60-92cb-4f37-8c15-0e7b6d39f4a2
curl -i -X POST $NODE/bank/transfers -H "Idempotency-Key: $transfer" | grep -i 'idempotent-replayed: true'
weft call weft.demo.v1.Greeter/Greet --idempotency-key $order --data '{"name": "x"}' --json 2>&1 | grep KEY_REUSED
curl $ADMIN/metrics | grep 'weft_durable_keyed_calls_total{result="replayed"} 2'
greet() { curl -i $NODE/v1/call/weft.demo.v1.Greeter/Greet -H 'Idempotency-Key: as-json' --json '{"name": "x"}'; }
greet | grep greeting
greet | grep -i 'idempotent-replayed: true'
weft service configure weft.demo.v1.Greeter --method Greet --idempotency-window 0s
weft call weft.demo.v1.Greeter/Greet --idempotency-key $order 2>&1 | grep 'no idempotency window'"#,
        ..PLAIN
    },
    Page {
        name: "services/queued-calls",
        placeholders: SERVICES,
        after: r#"weft call --get $CALL | grep '"greeting"'
weft call --redrive $CALL 2>&1 | grep 'has not failed'
weft call --cancel $CALL 2>&1 | grep 'already ended'
curl $NODE$at | grep CALL_STATE_COMPLETED
greeting=$(curl $NODE/v1/call/weft.demo.v1.Greeter/Greet -H 'Prefer: respond-async' --json '{"name": "queue"}' | field id)
weft call --get $greeting --wait 1m
curl $NODE/v1/calls/$greeting/response | grep queue
weft group configure _weft.queue.grpc.weft.demo.v1.Greeter weft --pause
until weft call --cancel $(weft call weft.demo.v1.Greeter/Greet --async); do meanwhile; done"#,
        ..PLAIN
    },
];
