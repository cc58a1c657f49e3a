//! Rolling deployments change `group.protocol` and change it back, with the Java client and librdkafka in one group.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::all_of;
use super::consumer_protocol::{Event, owned};
use super::endpoint::{Endpoint, KafkaClient, Record};
use super::jobs::{GroupProtocol, Job, eventually};

const PARTITIONS: u32 = 4;
const RECORDS_PER_STEP: usize = 16;

#[derive(Clone, Copy, PartialEq)]
enum Membership {
    Eager,
    Cooperative,
    Static,
}

pub(super) async fn check(kafka: &Endpoint<'_>) -> Result<()> {
    use KafkaClient::{Confluent, Java};
    let cases = [
        ("change.eager", Membership::Eager, [Java, Confluent]),
        ("change.cooperative", Membership::Cooperative, [Java, Confluent]),
        ("change.cooperative-java", Membership::Cooperative, [Confluent, Java]),
        ("change.static", Membership::Static, [Confluent, Java]),
    ];
    all_of(cases.map(|(name, membership, clients)| {
        (name, Deployment { kafka, name, membership, jobs: Vec::new(), written: 0 }.roll(clients))
    }))
    .await
}

struct Deployment<'a> {
    kafka: &'a Endpoint<'a>,
    /// The name of the topic and of the group.
    name: &'static str,
    membership: Membership,
    /// Only the last two run.
    jobs: Vec<Job>,
    written: usize,
}

impl Deployment<'_> {
    async fn roll(mut self, clients: [KafkaClient; 2]) -> Result<()> {
        self.kafka.create_topic(self.name, PARTITIONS, &[]).await?;
        for client in clients {
            self.start(client, GroupProtocol::Classic)?;
        }
        self.consumes_once().await?;

        for protocol in [GroupProtocol::Consumer, GroupProtocol::Classic] {
            for client in clients {
                self.jobs[self.jobs.len() - 2].terminate().await?;
                self.start(client, protocol)?;
                self.consumes_once().await.with_context(|| format!("after {client:?} changed to {protocol:?}"))?;
            }
            eventually(async || {
                let listed = self.kafka.run_tool("consumer-groups", &["--list", "--type", protocol.name()]).await?;
                ensure!(
                    listed.split_whitespace().any(|word| word == self.name),
                    "the group is not {protocol:?}: {listed}"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    fn start(&mut self, client: KafkaClient, protocol: GroupProtocol) -> Result<()> {
        let cooperative = match client {
            KafkaClient::Java => "org.apache.kafka.clients.consumer.CooperativeStickyAssignor",
            _ => "cooperative-sticky",
        };
        let settings = match (self.membership, protocol) {
            (Membership::Static, _) => json!({"group.instance.id": client.name()}),
            (Membership::Cooperative, GroupProtocol::Classic) => json!({"partition.assignment.strategy": cooperative}),
            _ => json!({}),
        };
        let name = self.name;
        let job = json!({"action": "member", "topic": name, "group": name, "protocol": protocol.name(), "settings": settings});
        self.jobs.push(self.kafka.start(client, job)?);
        Ok(())
    }

    /// Writes records while the group rebalances. Each member must get half of the partitions, and no record may be consumed twice.
    async fn consumes_once(&mut self) -> Result<()> {
        let values = (self.written..).take(RECORDS_PER_STEP).map(|number| number.to_string());
        self.kafka.write(self.name, &Vec::from_iter(values.map(|value| Record::new(&value, &value)))).await?;
        self.written += RECORDS_PER_STEP;
        eventually(async || {
            let one = owned(&self.jobs[self.jobs.len() - 2])?;
            let other = owned(&self.jobs[self.jobs.len() - 1])?;
            let is_shared = one.is_disjoint(&other) && [one.len(), other.len()] == [PARTITIONS as usize / 2; 2];
            ensure!(is_shared, "the members have {one:?} and {other:?}");

            let mut consumed = BTreeSet::new();
            for job in &self.jobs {
                for event in job.json_lines()? {
                    if let Event::Consumed(value) = event {
                        ensure!(consumed.insert(value.clone()), "record {value} was consumed twice");
                    }
                }
            }
            ensure!(consumed.len() == self.written, "records are missing: {consumed:?}");
            Ok(())
        })
        .await
    }
}
