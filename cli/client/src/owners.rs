//! Reports partitions without an owner when a read or publish stalls.

use std::time::Duration;

use tokio::time::Instant;
use weft_cli_base::failure::Failure;
use weft_sdk::{Client, TopicDescription};

/// How long an operation must stall before partition owners are checked, and the interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a bounded read waits for a partition to get an owner.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Monitors the owners of the partitions that a command uses.
pub(crate) struct OwnerMonitor {
    client: Client,
    topic: String,
    partition: Option<u32>,
    /// Whether to fail after `TIMEOUT` without an owner, instead of waiting indefinitely.
    fails_on_timeout: bool,
    /// When a partition was first found without an owner. `None` while all have one.
    ownerless_since: Option<Instant>,
}

impl OwnerMonitor {
    /// Monitors `partition`, or all partitions of `topic` if it is `None`.
    pub(crate) fn new(client: &Client, topic: &str, partition: Option<u32>, fails_on_timeout: bool) -> Self {
        OwnerMonitor {
            client: client.clone(),
            topic: topic.to_owned(),
            partition,
            fails_on_timeout,
            ownerless_since: None,
        }
    }

    /// Awaits `operation`. While it stalls, checks the partition owners periodically and warns on stderr if any is
    /// missing.
    ///
    /// # Errors
    /// With `fails_on_timeout`, fails with `NO_OWNER` after 10 s without an owner.
    pub(crate) async fn wait<T>(&mut self, operation: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::pin!(operation);
        loop {
            tokio::select! {
                biased;
                done = &mut operation => return Ok(done),
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
            let topics = self.client.topics();
            // Keep polling the operation during the check.
            tokio::select! {
                biased;
                done = &mut operation => return Ok(done),
                described = topics.describe(&self.topic) => self.check_owners(described.ok())?,
            }
        }
    }

    fn check_owners(&mut self, described: Option<TopicDescription>) -> Result<(), Failure> {
        let Some(reason) = described.and_then(|described| describe_ownerless(&described, self.partition)) else {
            self.ownerless_since = None;
            return Ok(());
        };
        let first = self.ownerless_since.is_none();
        let waited = self.ownerless_since.get_or_insert_with(Instant::now).elapsed() + CHECK_INTERVAL;
        if self.fails_on_timeout && waited >= TIMEOUT {
            return Err(Failure::no_owner(reason));
        }
        if first && !weft_cli_base::output::wants_json() {
            eprintln!("weft: waiting: {reason}");
        }
        Ok(())
    }
}

/// Returns a message that lists the partitions without a reachable owner, if there are any. A node that has lost its
/// quorum may still claim ownership, but reports no end offset.
fn describe_ownerless(described: &TopicDescription, wanted: Option<u32>) -> Option<String> {
    let selected = described.partitions.iter().filter(|it| wanted.is_none_or(|wanted| wanted == it.partition));
    let is_ownerless = |it: &&weft_sdk::PartitionDescription| it.owner.is_empty() || it.end_offset.is_none();
    let without: Vec<String> = selected.filter(is_ownerless).map(|it| it.partition.to_string()).collect();
    let name = described.topic.as_ref().map_or("", |topic| &topic.name);
    (!without.is_empty()).then(|| {
        format!(
            "topic {name} has no reachable owner for partitions {}: a leader election is in progress, \
             or a majority of the replicas is down (see `weft cluster members`)",
            without.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{PartitionDescription, Topic};

    use super::*;

    #[test]
    fn partitions_without_an_owner_are_named() {
        let description = |partition, owner: &str| PartitionDescription {
            partition,
            owner: owner.into(),
            end_offset: (partition < 3).then_some(7),
            ..Default::default()
        };
        let described = TopicDescription {
            topic: Some(Topic { name: "t".into(), ..Default::default() }),
            partitions: vec![description(0, "n1"), description(1, ""), description(2, ""), description(3, "n1")],
            ..Default::default()
        };
        assert!(
            describe_ownerless(&described, None)
                .expect("three have none")
                .contains("t has no reachable owner for partitions 1, 2, 3")
        );
        assert!(describe_ownerless(&described, Some(2)).expect("it has none").contains("partitions 2:"));
        assert_eq!(describe_ownerless(&described, Some(0)), None);
    }
}
