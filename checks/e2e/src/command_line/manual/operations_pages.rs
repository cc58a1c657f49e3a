//! Test setup for the pages on services, deployment, security and operations.

use super::{INSTALLED, KUBERNETES, PLAIN, Page, ROOT, S3};

/// The gRPC service that `weft dev` starts stands in for the one in the examples.
const GREETER: (&str, &str) = ("shop.Cart", "weft.demo.v1.Greeter");
const BUILDS: &str = "builds Weft; covered by `cargo xtask proof`";

pub(super) const PAGES: &[Page] = &[
    Page { name: "services/discovery", placeholders: &[("10.0.0.7:8080", "$SERVER")], ..PLAIN },
    Page { name: "services/load-balancing", placeholders: &[("Get", "Greet"), GREETER], ..PLAIN },
    Page {
        name: "services/grpc",
        before: r#"cp "$REPOSITORY"/proto/proto/weft/demo/v1/*.proto cart.proto"#,
        placeholders: &[("/Get", "/Greet"), (r#"{"id""#, r#"{"name""#), GREETER],
        ..PLAIN
    },
    Page {
        name: "services/http",
        placeholders: &[
            ("--address 10.0.0.7:8080", "--address $SERVER"),
            ("10.0.0.7:8080", "'$SERVER'"),
            ("10.0.0.8:8080", "$SERVER"),
            ("10.0.0.9:8080", "$SERVER"),
        ],
        ..PLAIN
    },
    Page {
        name: "services/thrift",
        before: r"weft topic create orders; printf '\x80\x01\0\x01\0\0\0\x03get\0\0\0\x01\0' > captured.bin",
        placeholders: &[("10.0.0.7:9090", "$SERVER")],
        skipped: &[("weft thrift call", "needs a Thrift server")],
        ..PLAIN
    },
    Page {
        name: "deploy/install",
        before: INSTALLED,
        placeholders: &[("/etc/weft", "etc")],
        skipped: &[
            ("cargo install", "builds Weft in release mode"),
            ("cargo xtask image", BUILDS),
            ("sysctl", ROOT),
            ("apt install", ROOT),
            ("install -m", ROOT),
            ("systemctl", ROOT),
            ("docker compose", "needs Docker"),
        ],
        ..PLAIN
    },
    Page { name: "deploy/sidecar-injection", skipped: &[("kubectl ", KUBERNETES)], ..PLAIN },
    Page { name: "reference/object-sets", skipped: &[("kubectl ", KUBERNETES)], ..PLAIN },
    Page { name: "deploy/sizing", ..PLAIN },
    Page {
        name: "deploy/kubernetes",
        skipped: &[("helm ", KUBERNETES), ("kubectl ", KUBERNETES), ("WEFT_SERVER=", KUBERNETES)],
        ..PLAIN
    },
    Page {
        name: "security/tls",
        flags: &["--tls"],
        before: "weft ca ensure n1 --dir ca --out certificates; export CURL_CA_BUNDLE=$(echo weft-dev-*/clients/ca.pem)",
        placeholders: &[
            ("weft.example.com:7400", "$NODE"),
            ("clients-ca/ca.pem", "$CURL_CA_BUNDLE"),
            ("localhost:7403", "https://$ADMIN"),
        ],
        ..PLAIN
    },
    Page {
        name: "security/authentication",
        flags: &["--access"],
        placeholders: &[("weft_...", "$(cat weft-dev-*/admin.token)")],
        refused: &["topic delete"],
        ..PLAIN
    },
    Page {
        name: "security/authorization",
        flags: &["--access"],
        before: "export WEFT_TOKEN=$(cat weft-dev-*/admin.token)",
        ..PLAIN
    },
    Page {
        name: "security/least-privilege",
        flags: &["--access"],
        before: "export WEFT_TOKEN=$(cat weft-dev-*/admin.token)",
        ..PLAIN
    },
    Page { name: "security/namespaces", ..PLAIN },
    Page { name: "operations/scaling", ..PLAIN },
    Page { name: "operations/placement", ..PLAIN },
    Page { name: "operations/disks", placeholders: &[("n2", "n1")], ..PLAIN },
    Page {
        name: "operations/backup",
        before: "weft topic create orders\nweft publish orders --data tea",
        placeholders: &[("/backup/weft", "$HOME/backups")],
        skipped: &[
            ("into a new cluster", "needs a second cluster; covered by `e2e backup`"),
            ("AWS_", S3),
            ("s3://", S3),
            ("backup.key", "needs `age-keygen`; `e2e backup` restores an encrypted backup"),
            ("--context", "needs two clusters; the simulator's scenarios restore to a time"),
        ],
        ..PLAIN
    },
    Page {
        name: "operations/mirrors",
        skipped: &[("--context", "needs two clusters; covered by `e2e mirror`")],
        ..PLAIN
    },
    Page {
        name: "operations/disaster-recovery",
        skipped: &[
            ("--context", "needs two clusters; covered by `e2e mirror`"),
            ("weft recover", "needs a cluster that has lost its quorum"),
        ],
        ..PLAIN
    },
    Page {
        name: "operations/monitoring",
        before: "while sleep 0.2; do weft call weft.demo.v1.Greeter/Greet --data '{}' > /dev/null || true; done &",
        placeholders: &[("weft top", "weft top --once --interval 1s"), ("--errors", "--count 1"), ("n2", "n1")],
        // A single node is never safe to stop.
        refused: &["safe-to-stop"],
        ..PLAIN
    },
    Page { name: "operations/console", skipped: &[("ssh", "needs another machine"), ("kubectl", KUBERNETES)], ..PLAIN },
    Page { name: "operations/troubleshooting", before: "weft topic create orders", ..PLAIN },
    Page { name: "reference/json-api", refused: &["\"many\""], endless: &["members:watch"], ..PLAIN },
];
