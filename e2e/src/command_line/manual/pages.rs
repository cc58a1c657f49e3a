//! The pages of the manual that have commands: what each needs, and which commands are not run.

use super::Page;

const PLAIN: Page =
    Page { name: "", flags: &[], before: "", stands_for: &[], refused: &[], endless: &[], left_out: &[], after: "" };

const RUNS: &str = "the check has started it, on other ports";
const KUBERNETES: &str = "needs Kubernetes, as `e2e kubernetes` has it";
const ROOT: &str = "changes the machine, as root";
const S3: &str = "needs an S3 store, as `e2e backup` has it";

/// The configuration as the package installs it, and as the reader has then changed it.
const INSTALLED: &str = r#"mkdir etc
weft ca ensure n1 --dir ca --out certificates
cp certificates/ca.pem etc; cp certificates/n1.pem etc/node.pem; cp certificates/n1.key etc/node.key
sed "s,/etc/weft,$HOME/etc,; s,/var/lib/weft,$HOME/data," "$REPOSITORY/deploy/weft.toml" > etc/weft.toml
export WEFT_NODE__NAME=n1 WEFT_NODE__SEEDS='[127.0.0.1:7401]' WEFT_RAFT__BOOTSTRAP_EXPECT=1 WEFT_API__INSECURE=true"#;

pub(super) const PAGES: &[Page] = &[
    Page {
        name: "events",
        before: r#"for topic in orders reminders reports health news; do weft topic create $topic --partitions 4; done
weft group create orders billing; weft group create orders kitchen
group=localhost:7400/v1/topics/orders/groups/billing
for reason in 'no such customer' 'no stock'; do
  weft publish orders --key alice --data tea
  token=$(curl "$group/next?wait=60s&max=1" | field token)
  curl $group/nack -d "{\"tokens\": [\"$token\"], \"park\": true, \"reason\": \"$reason\"}"
done
until weft group parked list orders billing | grep 'no stock' > parked; do meanwhile; done
parked=$(grep -oE '[0-9]+/[0-9]+' parked | sed 1q)
weft subscribe orders --group billing --count 1 & weft subscribe orders --group kitchen --count 3 &
ticket=$(weft publish reminders --data later --delay 1h | grep -oE '[0-9]+/[0-9]+' | sed 1q)"#,
        stands_for: &[("billing 3/17", "billing $parked"), ("reminders 3/17", "reminders $ticket"), ("1042", "0")],
        ..PLAIN
    },
    Page {
        name: "files",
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
        stands_for: &[
            ("download 3-0-19", "download $other"),
            ("3-0-19", "$file"),
            ("upload=localhost:7400/v1/uploads/3-0-21", "upload=$NODE/v1/uploads/$second"),
            ("3-0-21", "$first"),
            ("31457281", "1048577"),
            ("31457280", "1048576"),
            ("localhost:7410", "$NODE"),
            // No scanner is there, so the answer comes when the time is over.
            ("timeout=30s", "timeout=100ms"),
        ],
        after: "cmp saved.pdf report.pdf; cmp other.pdf report.pdf
for id in $first $second; do curl $NODE/v1/files/$id | cmp - film.mp4; done",
        ..PLAIN
    },
    Page { name: "start", left_out: &[("weft dev", RUNS)], ..PLAIN },
    Page { name: "schemas", refused: &["\"much\""], ..PLAIN },
    Page {
        name: "http",
        before: r#"echo '[{"specversion": "1.0", "id": "3", "source": "/shop", "type": "order"}]' > events.json
meanwhile() { curl $EVENTS -d more; sleep 0.05; }
token() { meanwhile > /dev/null; curl "$GROUP/next?wait=60s&max=1" | field token; }"#,
        stands_for: &[(r#"["..."]"#, r#"["'$(token)'"]"#), ("billing.example", "127.0.0.1:9")],
        endless: &["text/event-stream", "from=latest"],
        left_out: &[
            ("weft dev", RUNS),
            ("handlers:finish", "needs the token that a webhook has accepted an event with"),
        ],
        ..PLAIN
    },
    Page {
        name: "json-api",
        before: "weft topic create reports; weft schedule create nightly --topic reports --every 1h --data go",
        // Between two of its commands.
        stands_for: &[
            ("curl -X PATCH", "weft group create orders billing; curl -X PATCH"),
            (
                r#"'{"id": "c7"}' -H 'accept: text/event-stream' 'localhost:7400/v1/call/shop.Cart/Watch"#,
                r#"'{"from": 1}' -H 'accept: text/event-stream' 'localhost:7400/v1/call/weft.demo.v1.Greeter/CountDown"#,
            ),
        ],
        refused: &["\"many\""],
        endless: &["members:watch"],
        ..PLAIN
    },
    Page { name: "formats", before: "weft topic create orders\nweft group create orders billing", ..PLAIN },
    Page { name: "flow", before: "weft topic create orders\nweft group create orders billing", ..PLAIN },
    Page {
        name: "services",
        before: r#"cp "$REPOSITORY"/proto/proto/weft/demo/v1/*.proto cart.proto"#,
        stands_for: &[
            (r#"/Get --json '{"id""#, r#"/Greet --json '{"name""#),
            ("shop.Cart", "weft.demo.v1.Greeter"),
            ("--address 10.0.0.7:8080", "--address $SERVER"),
            ("10.0.0.7:8080", "'$SERVER'"),
            ("10.0.0.8:8080", "$SERVER"),
            ("10.0.0.9:8080", "$SERVER"),
        ],
        ..PLAIN
    },
    Page {
        name: "thrift",
        before: r"weft topic create orders; printf '\x80\x01\0\x01\0\0\0\x03get\0\0\0\x01\0' > captured.bin",
        // A node would ask it what it speaks.
        stands_for: &[("10.0.0.7:9090", "$SERVER --thrift binary,framed")],
        left_out: &[("weft thrift call", "needs a Thrift server")],
        ..PLAIN
    },
    Page {
        name: "access",
        flags: &["--access"],
        stands_for: &[("weft_...", "$(cat weft-dev-*/admin.token)")],
        refused: &["topic delete"],
        ..PLAIN
    },
    Page {
        name: "contexts",
        flags: &["--access", "--tls"],
        before: "unset WEFT_SERVER; cp weft-dev-*/clients/ca.pem .; exec < weft-dev-*/admin.token",
        stands_for: &[("n1.example.com:7400", "$NODE"), ("n2.example.com:7400", "$NODE")],
        ..PLAIN
    },
    Page {
        name: "tls",
        flags: &["--tls"],
        before: "weft ca ensure n1 --dir ca --out certificates; export CURL_CA_BUNDLE=$(echo weft-dev-*/clients/ca.pem)",
        stands_for: &[
            ("weft.example.com:7400", "$NODE"),
            ("clients-ca/ca.pem", "$CURL_CA_BUNDLE"),
            ("localhost:7403", "https://$ADMIN"),
        ],
        ..PLAIN
    },
    Page {
        name: "backup",
        before: "weft topic create orders\nweft publish orders --data tea",
        stands_for: &[("/backup/weft", "$HOME/backups")],
        left_out: &[
            ("into a new cluster", "needs a second cluster, as `e2e backup` has it"),
            ("AWS_", S3),
            ("s3://", S3),
        ],
        ..PLAIN
    },
    Page {
        name: "operations",
        left_out: &[("weft recover", "needs a cluster that has lost its majority"), ("sysctl", ROOT)],
        ..PLAIN
    },
    Page { name: "observability", stands_for: &[("weft top", "weft top --once --interval 1s")], ..PLAIN },
    Page { name: "troubleshooting", before: "weft topic create orders", ..PLAIN },
    Page { name: "upgrades", left_out: &[("apt install", ROOT), ("systemctl", ROOT)], ..PLAIN },
    Page { name: "configuration", before: INSTALLED, stands_for: &[("/etc/weft", "etc")], ..PLAIN },
    Page {
        name: "install",
        before: INSTALLED,
        stands_for: &[("/etc/weft", "etc")],
        left_out: &[
            ("apt install", ROOT),
            ("install -m", ROOT),
            ("systemctl", ROOT),
            ("cargo xtask image", "`cargo xtask proof` does that"),
            ("docker compose", "needs Docker"),
        ],
        ..PLAIN
    },
    Page { name: "console", left_out: &[("ssh", "needs another machine"), ("kubectl", KUBERNETES)], ..PLAIN },
    Page { name: "kubernetes", left_out: &[("helm ", KUBERNETES), ("kubectl ", KUBERNETES)], ..PLAIN },
];
