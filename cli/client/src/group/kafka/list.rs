//! Lists Kafka groups, on request and below the output of related commands.

use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_sdk::Client;
use weft_sdk::kafka_groups::KafkaGroupSummary;

use super::{number_or_unknown, state_name, total_lag};

/// Number of groups that are described concurrently.
const CONCURRENT_DESCRIBES: usize = 16;
/// How long `weft group kafka list` waits for lag before it reports it as unknown.
const LAG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another command waits for Kafka groups. It must stay usable while a coordinator is down.
const APPENDIX_TIMEOUT: Duration = Duration::from_secs(2);

struct GroupWithLag {
    group: KafkaGroupSummary,
    lag: Option<u64>,
}

pub(super) async fn run(client: &Client, topic: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    if let Some(topic) = topic {
        // A misspelled topic is an error, not an empty list.
        client.topics().describe(topic).await?;
    }
    let groups = client.kafka_groups().list().await?;
    let groups = with_lag(client, groups, topic, Instant::now() + LAG_TIMEOUT).await;
    if !output.json {
        return table(&groups, output);
    }
    let object = |GroupWithLag { group, lag }: &GroupWithLag| {
        json!({
            "name": group.name, "namespace": group.namespace, "state": state_name(group.state()),
            "protocol_type": group.protocol_type, "members": group.members, "topics": group.topics, "lag": lag,
        })
    };
    output.line(Value::from_iter(groups.iter().map(object)))
}

/// Prints the Kafka groups of a topic, or of the namespace, below another command's text. Prints nothing if there are none,
/// or with `--json`.
pub(crate) async fn append_table(client: &Client, topic: Option<&str>, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return Ok(());
    }
    output.flush()?;
    let deadline = Instant::now() + APPENDIX_TIMEOUT;
    let groups = match timeout_at(deadline, client.kafka_groups().list()).await {
        Ok(Ok(groups)) => with_lag(client, groups, topic, deadline).await,
        _ => {
            eprintln!("weft: warning: cannot list Kafka groups now; `weft group kafka list` reports the reason");
            return Ok(());
        }
    };
    if groups.is_empty() {
        return Ok(());
    }
    output.line("")?;
    table(&groups, output)?;
    output.line("\nsee `weft group kafka describe GROUP`")
}

/// Selects the groups that have offsets for `topic`, and adds their lag if it arrives before the deadline.
async fn with_lag(
    client: &Client,
    mut groups: Vec<KafkaGroupSummary>,
    topic: Option<&str>,
    deadline: Instant,
) -> Vec<GroupWithLag> {
    groups.retain(|group| topic.is_none_or(|topic| group.topics.iter().any(|name| name == topic)));
    let add_lag = |group: KafkaGroupSummary| async move {
        let groups = client.in_namespace(&group.namespace).kafka_groups();
        let description = timeout_at(deadline, groups.describe(&group.name)).await.ok().and_then(Result::ok);
        let lag = description.and_then(|description| total_lag(&description.offsets, topic));
        GroupWithLag { group, lag }
    };
    futures::stream::iter(groups).map(add_lag).buffered(CONCURRENT_DESCRIBES).collect().await
}

fn table(groups: &[GroupWithLag], output: &mut Output) -> Result<(), Failure> {
    let row = |GroupWithLag { group, lag }: &GroupWithLag| {
        vec![
            group.name.clone(),
            state_name(group.state()).replace('_', " "),
            group.members.to_string(),
            number_or_unknown(*lag),
            group.topics.join(","),
        ]
    };
    let mut groups: Vec<_> = groups.iter().collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.lag));
    output.table(&["Kafka group", "state", "members", "lag", "topics"], groups.into_iter().map(row).collect())
}
