//! Test setup for the README and the pages on getting started, events, clients, upgrades and configuration.

use super::{INSTALLED, PLAIN, Page, ROOT, RUNS};

const ORDERS: &str = "weft topic create orders --partitions 4";
const HOSTS: &str = "needs several hosts; covered by `e2e agents`";
const BILLING: &str = "weft topic create orders; weft group create orders billing";

pub(super) const PAGES: &[Page] = &[
    Page {
        name: "../README",
        skipped: &[("-- dev", RUNS), ("cargo xtask test", "runs the tests that include this one")],
        ..PLAIN
    },
    Page { name: "start/quick-start", skipped: &[("weft dev", RUNS)], ..PLAIN },
    // `sdk/python/proof/test_jobs_guide.py` runs the page's programs.
    Page { name: "events/background-jobs", ..PLAIN },
    Page {
        name: "events/publishing",
        // The groups can exist only after the page has created their topic.
        placeholders: &[("weft publish orders --data 'one", "consume; weft publish orders --data 'one")],
        before: r"consume() {
  for group in billing kitchen; do weft group create orders $group; weft subscribe orders --group $group --count 2 & done
}",
        ..PLAIN
    },
    Page {
        name: "events/consumer-groups",
        before: "weft topic create orders --partitions 4; weft publish orders --data tea",
        placeholders: &[("1042", "0")],
        after: "until weft topic observers orders | grep board; do meanwhile; done",
        ..PLAIN
    },
    Page {
        name: "events/dead-letters",
        before: r#"weft topic create orders --partitions 4; weft group create orders billing
group=localhost:7400/v1/topics/orders/groups/billing
for reason in 'no such customer' 'no stock'; do
  weft publish orders --key alice --data tea
  token=$(curl "$group/next?wait=60s&max=1" | field token)
  curl $group/nack -d "{\"tokens\": [\"$token\"], \"park\": true, \"reason\": \"$reason\"}"
done
until weft group parked list orders billing | grep 'no stock' > parked; do meanwhile; done
parked=$(grep -oE '[0-9]+/[0-9]+' parked | sed 1q)
for key in bob carol; do
  weft publish orders --key $key --data tea
  token=$(curl "$group/next?wait=60s&max=1" | field token)
  curl $group/nack -d "{\"tokens\": [\"$token\"], \"delay\": \"1h\", \"reason\": \"no card\"}"
done
until test "$(weft group pending list orders billing --failed | tee pending | grep -c 'no card')" = 2; do meanwhile; done
first=$(grep -oE '^[0-9]+/[0-9]+' pending | sed -n 1p)
second=$(grep -oE '^[0-9]+/[0-9]+' pending | sed -n 2p)"#,
        placeholders: &[("3/17", "$parked"), ("2/40", "$first"), ("2/41", "$second")],
        ..PLAIN
    },
    Page {
        name: "services/agent",
        skipped: &[("agent --token-file", "needs fixed ports; covered by `e2e agents`"), ("--install-rules", ROOT)],
        ..PLAIN
    },
    Page {
        name: "tutorials/agents",
        // The node's addresses do not exist here, but its flags must be valid.
        placeholders: &[("weft start", "weft config check"), (".key &", ".key")],
        skipped: &[
            ("weft health", RUNS),
            ("https://", HOSTS),
            ("weft agent", HOSTS),
            ("install -d", HOSTS),
            ("$(hostname)", HOSTS),
            ("emojivoto-web", HOSTS),
        ],
        ..PLAIN
    },
    Page { name: "events/retention", placeholders: &[("1000", "0")], ..PLAIN },
    Page { name: "events/partitions", before: ORDERS, ..PLAIN },
    Page {
        name: "clients/kafka-transactions",
        skipped: &[("transaction abort", "needs a Kafka producer with an open transaction")],
        ..PLAIN
    },
    Page {
        name: "events/schedules",
        before: r"for topic in reminders reports health news; do weft topic create $topic --partitions 4; done
ticket=$(weft publish reminders --data later --delay 1h | grep -oE '[0-9]+/[0-9]+' | sed 1q)",
        placeholders: &[("3/17", "$ticket")],
        ..PLAIN
    },
    Page {
        name: "events/handlers",
        before: ORDERS,
        placeholders: &[("shipping.example", "'$SERVER'")],
        skipped: &[("handlers:finish", "needs the token of an event that a webhook has accepted")],
        ..PLAIN
    },
    Page {
        name: "events/request-reply",
        before: r#"weft topic create prices; weft topic create answers; weft group create prices pricing
reply() {
  local to=$(weft subscribe prices --group pricing --count 1 --json | field weft-reply-to)
  curl localhost:7400/v1/replies --json "{\"replyTo\": \"$to\", \"event\": {\"data\": \"NDI=\"}}"
}
reply &"#,
        // The responder can be slow on a busy machine.
        placeholders: &[("--timeout 2s", "--timeout 60s")],
        ..PLAIN
    },
    Page { name: "events/schemas", refused: &["\"much\""], ..PLAIN },
    Page { name: "events/formats", before: BILLING, ..PLAIN },
    Page {
        name: "events/files",
        before: r#"echo %PDF > report.pdf; head -c 3000000 /dev/urandom > film.mp4
weft topic create earlier
file=$(curl -T report.pdf -X POST 'localhost:7400/v1/topics/earlier/files?name=saved.pdf' | field id)
other=$(curl -T report.pdf -X POST 'localhost:7400/v1/topics/earlier/files?name=other.pdf' | field id)
broken_off() {
  local at=$(curl -i -X POST -H 'upload-length: 3000000' localhost:7400/v1/topics/earlier/files | tr -d '\r' | sed -n 's/^location: //p')
  head -c 1048576 film.mp4 | curl -T - -X PATCH -H 'upload-offset: 0' localhost:7400$at
  echo ${at##*/}
}
first=$(broken_off); second=$(broken_off)"#,
        placeholders: &[
            ("download 3-0-19", "download $other"),
            ("3-0-19", "$file"),
            ("upload=localhost:7400/v1/uploads/3-0-21", "upload=$NODE/v1/uploads/$second"),
            ("3-0-21", "$first"),
            ("31457281", "1048577"),
            ("31457280", "1048576"),
            ("localhost:7410", "$NODE"),
            // No scanner is running, so the request fails at its timeout.
            ("timeout=30s'", "timeout=100ms' --no-fail -o /dev/null -w '%{http_code}' | grep -x 504"),
        ],
        after: "cmp saved.pdf report.pdf; cmp other.pdf report.pdf
for id in $first $second; do curl $NODE/v1/files/$id | cmp - film.mp4; done",
        ..PLAIN
    },
    Page { name: "events/queueing", before: BILLING, ..PLAIN },
    Page {
        name: "clients/http",
        before: r#"echo '[{"specversion": "1.0", "id": "3", "source": "/shop", "type": "order"}]' > events.json
meanwhile() { curl $EVENTS -d more; sleep 0.05; }
token() { meanwhile > /dev/null; curl "$GROUP/next?wait=60s&max=1" | field token; }"#,
        placeholders: &[(r#"["..."]"#, r#"["'$(token)'"]"#)],
        endless: &["text/event-stream", "from=latest"],
        ..PLAIN
    },
    Page {
        name: "clients/cli",
        flags: &["--access", "--tls"],
        before: "unset WEFT_SERVER; cp weft-dev-*/clients/ca.pem .; exec < weft-dev-*/admin.token",
        placeholders: &[("n1.example.com:7400", "$NODE"), ("n2.example.com:7400", "$NODE")],
        ..PLAIN
    },
    Page {
        name: "clients/kafka",
        skipped: &[("kcat ", "needs Kafka's clients; covered by `e2e kafka`"), ("karapace", "needs Karapace")],
        ..PLAIN
    },
    Page {
        name: "clients/migrate-kafka",
        skipped: &[("--from-kafka", "needs Apache Kafka; covered by `e2e kafka --only migration`")],
        ..PLAIN
    },
    Page { name: "clients/kafka-users", ..PLAIN },
    Page { name: "clients/migrate-nats", ..PLAIN },
    Page { name: "clients/migrate-envoy-linkerd", placeholders: &[("10.0.0.7:8080", "$SERVER")], ..PLAIN },
    Page {
        name: "operations/upgrades",
        before: INSTALLED,
        placeholders: &[("/etc/weft", "etc")],
        // A single node is never safe to stop.
        refused: &["safe-to-stop"],
        skipped: &[("apt install", ROOT), ("systemctl", ROOT)],
        ..PLAIN
    },
    Page { name: "reference/configuration", before: INSTALLED, placeholders: &[("/etc/weft", "etc")], ..PLAIN },
];
