//! Generates `docs/reference/errors.md` and `docs/reference/limits.md`, and tests that both are current.

use std::fmt::Write;

use weft_cluster_base::errors::{TABLE, reason, retry_name, thrift_of};

use super::limits::{CLUSTER_LIMITS, LIMITS};

const BLESS: &str = "WEFT_BLESS=1 cargo xtask unit api reference";

const RETRIES: &str = "Weft reports every failure with one of these codes, in every protocol. The retry class shows whether a retry is safe.

| Retry class | Meaning |
|---|---|
| `NEVER` | The same request will fail again. |
| `SAME` | The request had no effect, and can be retried unchanged. |
| `IF_IDEMPOTENT` | The request may have taken effect. Retry it only with an idempotent producer or method. |

## Error codes

| Code | Number | gRPC status | HTTP status | Thrift exception | Retry | Meaning |
|---|---|---|---|---|---|---|
";

const TESTED_LIMITS: &str = "
## Limits that are not enforced

Beyond these, a cluster can become too busy to stay healthy. They were tested with three nodes on two cores.

| Subject | Maximum |
|---|---|
| Shard replicas on one node. With three replicas each, 4,096 shards need 12 nodes | 1024 |
| Cursors: each topic's consumer groups multiplied by its partitions, in total | 1024000 |
";

const PROTOCOLS: &str = "
## gRPC

The status details hold a `google.rpc.ErrorInfo` whose `reason` is the code and whose `domain` is `weft`. Its `metadata` has these keys:

| Key | Present with | Value |
|---|---|---|
| `retry` | Every code | The retry class |
| `owner` | `NOT_OWNER`, if the shard leader is known | The leader's node ID in hexadecimal |
| `limit` | `TOO_LARGE`, `OVERLOADED`, and `OUTCOME_UNKNOWN` for an oversized response | A configuration key or a [fixed limit](limits.md) |
| `limit_max` | `limit` | The limit's value |

Codes of class `SAME` also carry a `google.rpc.RetryInfo`. Its delay is the time until capacity is available, if that is known.

## HTTP

The body is `application/problem+json` (RFC 9457). `title` is the code's meaning and `detail` is the message. The fields `code`, `retry`,
`owner`, `limit` and `limit_max` are as for gRPC. Class `SAME` adds `retry_after` in seconds, and the `Retry-After` header.

`OUTCOME_UNKNOWN` has status 500 from Weft's API, and 502 from the [HTTP proxy](../services/http.md).

## Thrift

A proxied call fails with a `TApplicationException` of the listed type. Its message starts with the code and names the node. Weft's own
Thrift API throws a `WeftError` with the code instead.
";

const FIXED_LIMITS: &str = "These limits are fixed. An [error](errors.md) names an exceeded request limit in its `limit` field.
For adjustable limits, see the [configuration reference](configuration.md) and [namespace quotas](../security/namespaces.md#quotas).
[Kafka transactions](../clients/kafka-transactions.md#limits) have further limits.
A node [reports each capacity limit](../operations/monitoring.md#capacity-limits) that it reaches.

## Request limits

An encoded event is limited by its topic's `event_bytes_max`: 1 MiB by default, and at most 8 MiB.

| Limit | Value | Applies to |
|---|---|---|
";

fn errors_page() -> String {
    let mut page = RETRIES.to_owned();
    for row in TABLE {
        writeln!(
            page,
            "| `{}` | {} | {:?} | {} | {:?} | `{}` | {} |",
            reason(row.code),
            row.code as i32,
            row.grpc,
            row.http,
            thrift_of(row.code),
            retry_name(row.retry),
            row.meaning()
        )
        .expect("writing to a String cannot fail");
    }
    page + PROTOCOLS
}

fn limits_page() -> String {
    let mut page = FIXED_LIMITS.to_owned();
    for (name, max, subject) in LIMITS.iter().copied() {
        let value = match name.ends_with("bytes_max") {
            true if max.is_multiple_of(1 << 20) => format!("{} MiB", max >> 20),
            true if max.is_multiple_of(1 << 10) => format!("{} KiB", max >> 10),
            true => format!("{max} bytes"),
            false => max.to_string(),
        };
        writeln!(page, "| `{name}` | {value} | {subject} |").expect("writing to a String cannot fail");
    }
    page.push_str("\n## Cluster limits\n\n| Subject | Maximum |\n|---|---|\n");
    for (subject, max) in CLUSTER_LIMITS {
        writeln!(page, "| {subject} | {max} |").expect("writing to a String cannot fail");
    }
    page + TESTED_LIMITS
}

#[allow(clippy::disallowed_methods, reason = "a test reads a file of the repository")]
fn assert_current(file: &str, title: &str, body: &str) {
    let path = format!("{}/../../docs/reference/{file}", env!("CARGO_MANIFEST_DIR"));
    let page = format!("# {title}\n\n<!-- Generated from the source. To update: {BLESS} -->\n\n{body}");
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(&path, &page).expect("the page is writable");
    }
    assert_eq!(std::fs::read_to_string(&path).expect("the page exists"), page, "{file} is stale: run {BLESS}");
}

#[test]
fn the_errors_page_is_current() {
    assert_current("errors.md", "Errors", &errors_page());
}

#[test]
fn the_limits_page_is_current() {
    assert_current("limits.md", "Limits", &limits_page());
}
