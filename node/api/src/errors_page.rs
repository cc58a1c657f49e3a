//! `docs/errors.md`: all codes and limits, as a test writes them.

use std::fmt::Write;

use weft_cluster::errors::{TABLE, reason, retry_name, thrift_of};

use super::limits::LIMITS;

fn errors_page() -> String {
    let mut page = String::from(
        "# Errors\n\n\
         Every door answers with one of these codes. The table is generated from `errors.proto` and `proto/batch/src/codes.rs`; a\n\
         test keeps them equal (`WEFT_BLESS=1 cargo test -p weft-node wire::` writes this file anew).\n\n\
         Over gRPC a code travels as `google.rpc.ErrorInfo` in the status details: `reason` is the name below, `domain` is\n\
         `weft`, `metadata` holds `retry`; with `NOT_OWNER`, `owner` (the owner's node id in hex, if it is known); with\n\
         `TOO_LARGE` and `OVERLOADED`, and with `OUTCOME_UNKNOWN` if an instance's answer was too large, `limit` and\n\
         `limit_max`: which limit was hit, by its key in the configuration if it has one there\n\
         (`events.publish_bytes_max`), and its value. The second table has those that have none.\n\
         Codes with retry `SAME` also carry `google.rpc.RetryInfo`: after what time there is room again, where that is known.\n\n\
         Over Thrift it travels as a `TApplicationException` of the type below; its message begins with the code's name, and\n\
         names the node. Calls of Weft's own Thrift API throw a `WeftError` with the code instead.\n\n\
         Over HTTP it is the status below and a body of `application/problem+json` (RFC 9457): `title` has the meaning, `detail`\n\
         the message; `code`, `retry`, `owner`, `limit` and `limit_max` as above, `retry_after` in seconds with retry `SAME`, also as\n\
         the header `Retry-After`.\n\n\
         | retry | what a client may do |\n|---|---|\n\
         | `NEVER` | The same request will fail again. |\n\
         | `SAME` | The same request may be sent again: it has not taken effect. |\n\
         | `IF_IDEMPOTENT` | The outcome of the first try is unknown: again only with an idempotent producer. |\n\n\
         | code | number | gRPC status | HTTP status | Thrift exception | retry | meaning |\n|---|---|---|---|---|---|---|\n",
    );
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
        .expect("a String takes every write");
    }
    page.push_str("\n| limit | value | of |\n|---|---|---|\n");
    for (name, max, of) in LIMITS {
        writeln!(page, "| `{name}` | {max} | {of} |").expect("a String takes every write");
    }
    page.push_str("| `event_bytes_max` | 1 MiB, up to 8 MiB | bytes of an encoded event; each topic has its own |\n");
    page
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a test reads a file of the repository")]
fn the_page_is_the_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/errors.md");
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(path, errors_page()).expect("write docs/errors.md");
    }
    let page = std::fs::read_to_string(path).expect("docs/errors.md");
    assert_eq!(page, errors_page(), "WEFT_BLESS=1 cargo test -p weft-node wire:: writes it anew");
}
