//! `weft namespace`.

use bytesize::ByteSize;
use serde_json::{Value, json};
use weft_cli_base::args::{Namespace, Quota as QuotaCommand};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_sdk::Quota;

pub async fn run(command: Namespace, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let Namespace::Quota(command) = command;
    let access = target.connect().await?.access();
    match command {
        QuotaCommand::Set { name, topics, publish_bytes, calls, connections, stored_bytes } => {
            let quota = Quota {
                namespace: name,
                topics_max: topics.unwrap_or(0),
                publish_bytes_per_second: publish_bytes.unwrap_or(0),
                calls_per_second: calls.unwrap_or(0),
                connections_max: connections.unwrap_or(0),
                stored_bytes_max: stored_bytes.unwrap_or(0),
            };
            let quota = access.set_quota(quota).await?;
            let summary = LIMIT_NAMES.iter().zip(format_limits(&quota)).map(|(what, bound)| format!("{what} {bound}"));
            let summary = summary.collect::<Vec<_>>().join(", ");
            output.print_result(&quota_json(&quota), format_args!("quotas of namespace {}: {summary}", quota.namespace))
        }
        QuotaCommand::List => {
            let quotas = access.quotas().await?;
            if output.json {
                return output.line(Value::from_iter(quotas.iter().map(quota_json)));
            }
            let row = |quota: &Quota| [vec![quota.namespace.clone()], format_limits(quota).to_vec()].concat();
            output.table(&[&["namespace"][..], &LIMIT_NAMES[..]].concat(), quotas.iter().map(row).collect())
        }
        QuotaCommand::Delete { name } => {
            access.set_quota(Quota { namespace: name.clone(), ..Quota::default() }).await?;
            output.print_result(&json!({"deleted": name}), format_args!("removed the quotas of namespace {name}"))
        }
    }
}

/// Display names of the quotas, in the order of `format_limits`.
const LIMIT_NAMES: [&str; 5] = ["topics", "publishes", "calls", "connections", "stored"];

/// Formats each limit for display. Zero means unlimited.
fn format_limits(quota: &Quota) -> [String; 5] {
    let shown = |value: u64, text: String| if value == 0 { "unlimited".to_owned() } else { text };
    let topics = quota.topics_max;
    let bytes = quota.publish_bytes_per_second;
    let calls = quota.calls_per_second;
    [
        shown(topics.into(), topics.to_string()),
        shown(bytes, format!("{}/s", ByteSize(bytes))),
        shown(calls.into(), format!("{calls}/s")),
        shown(quota.connections_max.into(), quota.connections_max.to_string()),
        shown(quota.stored_bytes_max, ByteSize(quota.stored_bytes_max).to_string()),
    ]
}

fn quota_json(quota: &Quota) -> Value {
    json!({
        "namespace": quota.namespace, "topics_max": quota.topics_max,
        "publish_bytes_per_second": quota.publish_bytes_per_second, "calls_per_second": quota.calls_per_second,
        "connections_max": quota.connections_max, "stored_bytes_max": quota.stored_bytes_max,
    })
}
