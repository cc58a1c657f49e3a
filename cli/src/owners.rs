//! Reports partitions without an owner when a read or publish stalls.

use std::time::Duration;

use tokio::time::Instant;
use weft_sdk::{Client, TopicDescription};

use super::failure::Failure;

/// How long an operation must stall before partition owners are checked, and the interval between checks.
const LOOK_EVERY/*=>CHECK_INTERVAL*/: Duration = Duration::from_secs(2);
/// How long a bounded read waits for a partition to get an owner.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Monitors the owners of the partitions that a command uses.
pub(crate) struct Owners/*=>OwnerMonitor*/ {
    client: Client,
    topic: String,
    partition: Option<u32>,
    /// Whether to fail after `TIMEOUT` without an owner, instead of waiting indefinitely.
    ends/*=>fails_on_timeout*/: bool,
    /// When a partition was first found without an owner. `None` while all have one.
    since/*=>ownerless_since*/: Option<Instant>,
}

impl Owners {
    /// Monitors `partition`, or all partitions of `topic` if it is `None`.
    pub(crate) fn new(client: &Client, topic: &str, partition: Option<u32>, fails_on_timeout: bool) -> Self {
        Owners { client: client.clone(), topic: topic.to_owned(), partition, ends: fails_on_timeout, since: None }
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
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            let topics = self.client.topics();
            // Keep polling the operation during the check.
            tokio::select! {
                biased;
                done = &mut operation => return Ok(done),
                described = topics.describe(&self.topic) => self.judge(described.ok())?,
            }
        }
    }

    fn judge/*=>check_owners*/(&mut self, described: Option<TopicDescription>) -> Result<(), Failure> {
        let Some(reason) = described.and_then(|described| ownerless(&described, self.partition)) else {
            self.since = None;
            return Ok(());
        };
        let first = self.since.is_none();
        let waited = self.since.get_or_insert_with(Instant::now).elapsed() + LOOK_EVERY;
        if self.ends && waited >= TIMEOUT {
            return Err(Failure::no_owner(reason));
        }
        if first && !super::wants_json() {
            eprintln!("weft: waiting: {reason}");
        }
        Ok(())
    }
}

/// Returns a message that lists the partitions without a reachable owner, if there are any. A node that has lost its
/// quorum may still claim ownership, but reports no end offset.
fn ownerless/*=>describe_ownerless*/(described: &TopicDescription, wanted: Option<u32>) -> Option<String> {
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
            ownerless(&described, None)
                .expect("three have none")
                .contains("t has no reachable owner for partitions 1, 2, 3")
        );
        assert!(ownerless(&described, Some(2)).expect("it has none").contains("partitions 2:"));
        assert_eq!(ownerless(&described, Some(0)), None);
    }
}
