//! `weft group kafka`: the consumer groups of Kafka clients.

mod describe;
mod list;
mod seek;

pub(crate) use list::append_table;
use serde_json::json;
use weft_cli_base::args::KafkaGroup as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_sdk::Client;
use weft_sdk::kafka_groups::{KafkaGroupOffset, KafkaGroupState};

use crate::discards;

pub(super) async fn run(command: Command, client: &Client, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::List { topic } => list::run(client, topic.as_deref(), output).await,
        Command::Describe { group } => describe::show(&client.kafka_groups().describe(&group).await?, output),
        Command::Seek(seek) => seek::run(&seek, client, output).await,
        Command::Delete { group, yes } => {
            if !yes {
                discards::confirm(discards::of_kafka_group(client, &group).await?.as_slice(), output).await?;
            }
            client.kafka_groups().delete(&group).await?;
            output.print_result(&json!({"deleted": group}), format_args!("deleted Kafka group {group}"))
        }
    }
}

fn state_name(state: KafkaGroupState) -> &'static str {
    match state {
        KafkaGroupState::Unspecified => "unknown",
        KafkaGroupState::Empty => "empty",
        KafkaGroupState::PreparingRebalance => "preparing_rebalance",
        KafkaGroupState::CompletingRebalance => "completing_rebalance",
        KafkaGroupState::Stable => "stable",
    }
}

/// Sums the lag for one topic, or for all. Returns `None` if a partition's leader did not respond.
fn total_lag(offsets: &[KafkaGroupOffset], topic: Option<&str>) -> Option<u64> {
    let selected = offsets.iter().filter(|offset| topic.is_none_or(|topic| offset.topic == topic));
    selected.map(|offset| offset.end_offset.map(|_| offset.lag())).sum()
}

fn number_or_unknown(number: Option<u64>) -> String {
    number.map_or_else(|| "?".to_owned(), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_unknown_if_a_leader_does_not_respond() {
        let offset = |topic: &str, end_offset, lag| KafkaGroupOffset {
            topic: topic.into(),
            end_offset,
            lag,
            ..Default::default()
        };
        let offsets = [
            offset("a", Some(9), Some(4)),
            offset("a", Some(9), Some(1)),
            offset("a", Some(9), None),
            offset("b", None, None),
        ];
        assert_eq!([Some("a"), Some("b"), None].map(|topic| total_lag(&offsets, topic)), [Some(5), None, None]);
    }
}
