//! The families of limits: how to fill a cluster with each, and how to count what it holds.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use futures::{StreamExt, TryStreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use weft_sdk::handlers::Binding;
use weft_sdk::{
    Ack, Balance, Client, Compatibility, ConfigureServiceRequest, Error, Event, GroupSettings, HealthCheck,
    KeyOwnership, Permission, Policy, Role, Schedule, SchemaDefinition, StartAt, health_check, schedule,
    schema_definition,
};

use super::stated::limit;

/// The topic of the families that need only one.
const TOPIC: &str = "t0";
/// The size of each schema: almost `schema_bytes_max`.
const SCHEMA_BYTES: u64 = 127 << 10;
/// The partitions to which each short-lived producer writes.
const PRODUCER_PARTITIONS: u64 = 100;
/// A time at which no delayed event of the check is due, in milliseconds from now.
const DAY_MS: u64 = 24 * 3_600_000;

/// Limits that are reached together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Family {
    /// Roles.
    Roles,
    /// Tokens.
    Tokens,
    /// Bytes of all schemas.
    Schemas,
    /// Schedules.
    Schedules,
    /// Services.
    Services,
    /// Slots of one and of all owned services.
    Slots,
    /// Handlers.
    Handlers,
    /// Consumer groups of one topic and of the cluster.
    Groups,
    /// Consumer groups of a topic that has the most partitions.
    Cursors,
    /// Topics.
    Topics,
    /// Partitions of one and of all topics.
    Partitions,
    /// Instances of one service and of the cluster.
    Instances,
    /// Bytes of the registry, with instances that have the most metadata.
    RegistryBytes,
    /// Delayed events of a shard.
    Delayed,
    /// Producer sessions of a partition.
    Producers,
    /// Shard replicas on one node.
    Shards,
    /// Replicas of a shard.
    Replicas,
}

impl Family {
    /// Returns the shape of the cluster.
    pub(super) fn shards_and_replicas(self) -> Result<(u64, u64)> {
        Ok(match self {
            Family::Shards => (limit("Shard replicas on one node")?, 3),
            Family::Replicas => (8, limit("Replicas of a shard")?),
            Family::Delayed | Family::Producers => (1, 3),
            Family::Topics | Family::Partitions => (64, 3),
            _ => (8, 3),
        })
    }

    /// Whether additions beyond the limit are rejected.
    pub(super) fn rejects_more(self) -> bool {
        !matches!(self, Family::Producers | Family::Shards | Family::Replicas)
    }

    /// Whether backups include the contents.
    pub(super) fn is_backed_up(self) -> bool {
        !matches!(self, Family::Instances | Family::RegistryBytes)
    }
}

/// What a family puts into a cluster.
pub(super) struct Contents {
    pub(super) family: Family,
    /// The number of additions that reach the limit.
    pub(super) additions: u64,
    /// The count of a full cluster. It is a range if the limit is on bytes, which include overhead.
    pub(super) expected: RangeInclusive<u64>,
    /// The limit of one topic, service or request, which the additions reach too.
    per_parent: u64,
    /// The addresses of this process's listeners, which serve as instances.
    addresses: Vec<String>,
    /// The metadata of each instance.
    metadata: Vec<(String, String)>,
}

impl Contents {
    pub(super) async fn new(family: Family) -> Result<Contents> {
        let groups = limit("groups_per_topic_max")?;
        let partitions = limit("Partitions of a topic")?;
        let instances = limit("Instances of a service")?;
        let metadata_bytes = limit("Bytes of metadata of an instance")?;
        let (max, per_parent) = match family {
            Family::Roles => (limit("Roles")?, 1),
            Family::Tokens => (limit("Tokens")?, 1),
            Family::Schemas => (limit("Bytes of all schemas")? / SCHEMA_BYTES, 1),
            Family::Schedules => (limit("Schedules")?, 1),
            Family::Services => (limit("Services")?, 1),
            Family::Slots => (limit("Slots of all owned services")?, limit("Slots of an owned service")?),
            Family::Handlers => (limit("Handlers")?, groups),
            Family::Groups => (limit("Consumer groups")?, groups),
            Family::Cursors => {
                let cursors = limit("Cursors: each topic's consumer groups multiplied by its partitions, in total")?;
                (cursors / partitions, partitions)
            }
            Family::Topics => (limit("Topics")?, 1),
            Family::Partitions => (limit("Partitions of all topics")?, partitions),
            Family::Instances => (limit("Instances")?, instances),
            Family::RegistryBytes => (limit("Bytes of the registry")? / metadata_bytes, instances),
            Family::Delayed => (limit("delayed_events_max")?, limit("publish_events_max")?),
            Family::Producers => (limit("Producer sessions of a partition")?, PRODUCER_PARTITIONS),
            Family::Shards | Family::Replicas => (partitions, partitions),
        };
        let additions = match family {
            Family::Slots | Family::Partitions | Family::Delayed | Family::Shards | Family::Replicas => {
                max.div_ceil(per_parent)
            }
            _ => max,
        };
        let expected = match family {
            Family::Schemas | Family::RegistryBytes => max * 9 / 10..=max + super::EXTRA_ADDITIONS,
            _ => max..=max,
        };
        let addresses = match family {
            Family::Instances | Family::RegistryBytes => listen(instances).await?,
            _ => Vec::new(),
        };
        let entries = if family == Family::RegistryBytes { limit("Metadata entries of an instance")? } else { 0 };
        let entry = |index| (format!("k{index:03}"), "v".repeat((metadata_bytes / entries - 4) as usize));
        Ok(Contents { family, additions, expected, per_parent, addresses, metadata: (0..entries).map(entry).collect() })
    }

    /// Creates the topics that the additions need.
    pub(super) async fn prepare(&self, client: &Client) -> Result<()> {
        let (topics, partitions) = match self.family {
            Family::Handlers | Family::Groups => (self.additions / self.per_parent + 1, 1),
            Family::Cursors | Family::Producers => (1, self.per_parent),
            Family::Schedules | Family::Delayed => (1, 1),
            Family::Schemas => (self.additions + super::EXTRA_ADDITIONS, 1),
            _ => (0, 0),
        };
        let create = async |index| client.topics().create(&format!("t{index}"), partitions as u32).await.map(drop);
        Ok(stream::iter(0..topics).map(create).buffer_unordered(super::CONCURRENT_ADDITIONS).try_collect().await?)
    }

    /// Makes one addition, and returns by how much it raises `count`.
    pub(super) async fn add(&self, client: &Client, index: u64) -> Result<u64, Error> {
        let name = format!("t{index}");
        let parent = format!("t{}", index / self.per_parent);
        // The part of the limit that remains for this addition, or 1 beyond the limit.
        let share = self.expected.end().saturating_sub(index * self.per_parent).clamp(1, self.per_parent);
        match self.family {
            Family::Roles => {
                let role = Role {
                    name,
                    allows: vec![Permission::Publish.into()],
                    topics: vec!["*".into()],
                    ..Role::default()
                };
                client.access().set_role(role).await.map(|_| 1)
            }
            Family::Tokens => client.access().create_token(&name, Vec::new(), None).await.map(|_| 1),
            Family::Schemas => {
                let text = serde_json::json!({"type": "object", "description": "d".repeat(SCHEMA_BYTES as usize - 40)});
                let definition = SchemaDefinition { kind: Some(schema_definition::Kind::JsonSchema(text.to_string())) };
                client.schemas().set(&name, definition, Compatibility::Unspecified).await.map(|_| 1)
            }
            Family::Schedules => {
                let when = Some(schedule::When::EveryMs(300 * DAY_MS));
                let event = Some(weft_sdk::event("key", vec![7; 1_000]));
                client
                    .schedules()
                    .create(Schedule { name, topic: TOPIC.into(), when, event, ..Schedule::default() })
                    .await
                    .map(|_| 1)
            }
            Family::Services => client.services().update(service(index)).await.map(|_| 1),
            Family::Slots => {
                let ownership =
                    Some(KeyOwnership { serial: false, slots: self.per_parent as u32, ..Default::default() });
                let policies = vec![Policy { ownership, ..Policy::default() }];
                let owned = ConfigureServiceRequest {
                    balance: Balance::Owned.into(),
                    policies,
                    set_policies: true,
                    ..service(index)
                };
                client.services().update(owned).await.map(|_| self.per_parent)
            }
            Family::Handlers => {
                client.handlers().bind(&parent, &name, "limits.Absent/Handle", Binding::default()).await.map(|_| 1)
            }
            Family::Groups | Family::Cursors => {
                let topic = if self.family == Family::Groups { &parent } else { TOPIC };
                client.groups().create(topic, &name, StartAt::Earliest, GroupSettings::default()).await.map(|_| 1)
            }
            Family::Topics | Family::Partitions | Family::Shards | Family::Replicas => {
                client.topics().create(&name, share as u32).await.map(|_| share)
            }
            Family::Instances | Family::RegistryBytes => self.register(client, index).await.map(|()| 1),
            Family::Delayed => {
                let deliver_at_ms = (now_ms() + DAY_MS).cast_signed();
                let event = Event { deliver_at_ms, ..weft_sdk::event("key", "x") };
                let results = client.publish(TOPIC, vec![event; share as usize], Ack::Committed).await?;
                results.into_iter().try_fold(0, |count, result| result.map(|_| count + 1))
            }
            Family::Producers => self.produce(client).await.map(|()| 1),
        }
    }

    async fn register(&self, client: &Client, index: u64) -> Result<(), Error> {
        let kind = Some(health_check::Kind::Tcp(true));
        let check = HealthCheck { kind, interval_ms: 3_600_000, ..HealthCheck::default() };
        let address = &self.addresses[(index % self.per_parent) as usize];
        let instance = client.services().instance(&service(index / self.per_parent).service, address);
        let instance = self.metadata.iter().fold(instance, |instance, (name, value)| instance.metadata(name, value));
        instance.check(check).ttl(std::time::Duration::ZERO).register_once().await.map(drop)
    }

    /// Writes one event to each partition, as a new producer.
    async fn produce(&self, client: &Client) -> Result<(), Error> {
        // The producers of one client would share a session.
        let producer = client.in_namespace(client.namespace()).producer(TOPIC).open().await?;
        let topic = producer.topic();
        let mut has_event = vec![false; topic.partitions as usize];
        for key in (0_u32..1_000_000).map(|number| number.to_string()) {
            let partition = weft_batch::hashing::partition_with(topic.partitioner(), key.as_bytes(), topic.partitions);
            if !std::mem::replace(&mut has_event[partition as usize], true) {
                producer.push(weft_sdk::event(key, "x")).await?;
                if !has_event.contains(&false) {
                    break;
                }
            }
        }
        producer.close().await.map(drop)
    }

    /// Counts the contents, in the unit of the limit. Fails while a shard leader does not respond.
    pub(super) async fn count(&self, client: &Client) -> Result<u64> {
        let count = match self.family {
            Family::Roles => client.access().roles().await?.iter().filter(|role| role.name.starts_with('t')).count(),
            Family::Tokens => client.access().tokens().await?.len(),
            Family::Schemas => client.schemas().list().await?.len(),
            Family::Schedules => client.schedules().list().await?.len(),
            Family::Services => client.services().list().await?.len(),
            Family::Slots => {
                let policies = client.services().list().await?.into_iter().flat_map(|service| service.policies);
                policies.filter_map(|policy| policy.ownership).map(|ownership| ownership.slots as usize).sum()
            }
            Family::Handlers => client.handlers().list(None).await?.len(),
            Family::Groups => client.groups().list(None).await?.len(),
            Family::Cursors => {
                let groups = client.topics().describe(TOPIC).await?.groups;
                ensure!(
                    groups.iter().all(|group| group.cursors.len() as u64 == self.per_parent),
                    "cursors are missing"
                );
                groups.len()
            }
            Family::Topics | Family::Partitions => {
                client.topics().list().await?.iter().map(|topic| topic.partitions as usize).sum()
            }
            Family::Instances | Family::RegistryBytes => {
                let mut count = 0;
                for service in client.services().list().await? {
                    count += client.services().describe(&service.name).await?.instances.len();
                }
                count
            }
            Family::Delayed | Family::Producers | Family::Shards | Family::Replicas => {
                return self.count_in_shards(client).await;
            }
        };
        Ok(count as u64)
    }

    async fn count_in_shards(&self, client: &Client) -> Result<u64> {
        let partitions = client.topics().describe(TOPIC).await?.partitions;
        let counts = partitions.iter().map(|partition| match self.family {
            Family::Delayed => partition.delayed,
            Family::Producers => partition.end_offset,
            _ => partition.end_offset.map(|_| 1),
        });
        let counts: Vec<u64> = counts.collect::<Option<_>>().context("a shard leader does not respond")?;
        Ok(if self.family == Family::Producers {
            counts.into_iter().min().unwrap_or(0)
        } else {
            counts.into_iter().sum()
        })
    }
}

fn service(index: u64) -> ConfigureServiceRequest {
    ConfigureServiceRequest { service: format!("http:s{index}"), create: true, ..ConfigureServiceRequest::default() }
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Opens listeners on loopback that close each connection, until this process exits. Returns their addresses.
async fn listen(count: u64) -> Result<Vec<String>> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).context("raise the limit of open files")?;
    let mut addresses = Vec::new();
    for index in 0..count {
        // Each has its own IP address, so that they do not use up the ports of 127.0.0.1.
        let listener = TcpListener::bind(format!("127.1.{}.{}:0", index / 250, index % 250 + 1)).await?;
        addresses.push(listener.local_addr()?.to_string());
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    }
    Ok(addresses)
}
