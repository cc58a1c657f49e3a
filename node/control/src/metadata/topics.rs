//! The admin API for topics and their consumer groups.

mod dry_run;
mod groups;
mod jobs;
mod pending;
mod retry;
mod seek;
mod truncate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weft_api::records::topic;
use weft_api::{checks, error};
use weft_batch::Batch;
use weft_broker::forward::Forwarder;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::history;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{State, names};
use weft_cluster_registry::view::ClusterView;
use weft_host::BoxFuture;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    AskTicket, ConfigureTopic, CreateTopic, DeleteTopic, JobQuery, KeyQuery, ObserverRecord, ObserverStat,
    PartitionStat, PendingQuery, Settle, TopicRecord, TruncatePartition,
};
use weft_proto::v1::{self, ErrorCode};

use super::quorum::without_minority_leaders;
use super::{CHANGE_TIMEOUT, MetadataStore, unexpected};
use groups::{described_group, subscriber};

/// Timeout for partition leaders, after which a description omits their statistics.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of partitions that `totals` queries.
const TOTALS_OF_MAX: usize = 4_096;
/// How long creating or changing a topic waits for the partition leaders to apply it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between queries to the leaders during that wait.
const SETTLE_PAUSE: Duration = Duration::from_millis(20);

type Stats = BTreeMap<u32, PartitionStat>;

/// Requests to the leaders (owners) of partitions.
pub trait PartitionOwners: Send + Sync + 'static {
    /// Returns statistics of partitions, omitting those whose leader does not respond.
    fn stats<'a>(
        &'a self,
        caller: &'a Caller,
        partitions: &'a [PartitionId],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<PartitionStat>>;
    /// Settles events of a group at their partition's leader. Returns the number of events affected.
    fn settle<'a>(
        &'a self,
        caller: &'a Caller,
        partition: PartitionId,
        settle: Settle,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<u64, v1::Error>>;
    /// Lists a group's running and retrying events at their partition's leader.
    fn pending_events(&self, query: PendingQuery) -> BoxFuture<'_, Result<Vec<v1::PendingEvent>, v1::Error>>;
    /// Describes or cancels a job at its partition's leader.
    fn job(&self, query: JobQuery) -> BoxFuture<'_, Result<v1::Job, v1::Error>>;
    /// Describes or cancels a delayed event at its partition's leader.
    fn ticket<'a>(&'a self, caller: &'a Caller, query: AskTicket) -> BoxFuture<'a, Result<v1::Ticket, v1::Error>>;
    /// Looks up a key at its partition's leader.
    fn get_key(&self, query: KeyQuery) -> BoxFuture<'_, Result<v1::GetKeyResponse, v1::Error>>;
    /// Deletes the oldest events of a partition at its leader.
    fn truncate(&self, request: TruncatePartition) -> BoxFuture<'_, Result<v1::TruncatedPartition, v1::Error>>;
    /// Returns the batch that holds an offset below the partition's end. If the event was removed, returns a later batch or `None`.
    fn read<'a>(
        &'a self,
        caller: &'a Caller,
        partition: PartitionId,
        offset: u64,
    ) -> BoxFuture<'a, Result<Option<Batch>, v1::Error>>;
    /// Describes the leaders' background work that keeps failing.
    fn stalls(&self) -> Vec<String>;
}

impl PartitionOwners for Forwarder {
    fn stats<'a>(
        &'a self,
        caller: &'a Caller,
        partitions: &'a [PartitionId],
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<PartitionStat>> {
        Box::pin(async move {
            let mut stats = Forwarder::stats(self, caller, partitions, None, timeout).await;
            if let Some(partition) = partitions.first() {
                self.expand_shared_feeds(partition.topic, &mut stats, timeout).await;
            }
            stats
        })
    }

    fn settle<'a>(
        &'a self,
        caller: &'a Caller,
        partition: PartitionId,
        settle: Settle,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<u64, v1::Error>> {
        Box::pin(Forwarder::settle(self, caller, partition, settle, timeout))
    }

    fn pending_events(&self, query: PendingQuery) -> BoxFuture<'_, Result<Vec<v1::PendingEvent>, v1::Error>> {
        Box::pin(Forwarder::pending_events(self, query, STATS_TIMEOUT))
    }

    fn job(&self, query: JobQuery) -> BoxFuture<'_, Result<v1::Job, v1::Error>> {
        Box::pin(Forwarder::job(self, query, CHANGE_TIMEOUT))
    }

    fn ticket<'a>(&'a self, caller: &'a Caller, query: AskTicket) -> BoxFuture<'a, Result<v1::Ticket, v1::Error>> {
        Box::pin(Forwarder::ticket(self, caller, query, CHANGE_TIMEOUT))
    }

    fn get_key(&self, query: KeyQuery) -> BoxFuture<'_, Result<v1::GetKeyResponse, v1::Error>> {
        Box::pin(Forwarder::get_key(self, query, CHANGE_TIMEOUT))
    }

    fn truncate(&self, request: TruncatePartition) -> BoxFuture<'_, Result<v1::TruncatedPartition, v1::Error>> {
        Box::pin(Forwarder::truncate(self, request, CHANGE_TIMEOUT))
    }

    fn read<'a>(
        &'a self,
        caller: &'a Caller,
        partition: PartitionId,
        offset: u64,
    ) -> BoxFuture<'a, Result<Option<Batch>, v1::Error>> {
        Box::pin(Forwarder::read(self, caller, partition, offset, CHANGE_TIMEOUT))
    }

    fn stalls(&self) -> Vec<String> {
        Forwarder::stalls(self)
    }
}

/// Manages topics and consumer groups. Cheap to clone.
///
/// Every method returns `NOT_READY` until this node has caught up with its cluster. Clients then try another node.
#[derive(Clone)]
pub struct TopicAdmin {
    store: MetadataStore,
    owners: Arc<dyn PartitionOwners>,
}

impl TopicAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, owners: Arc<dyn PartitionOwners>) -> TopicAdmin {
        TopicAdmin { store, owners }
    }

    /// Returns the store that the API uses.
    pub fn store(&self) -> &MetadataStore {
        &self.store
    }

    /// Checks that a caller has some permission on a topic, which need not exist. Audits a denial.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_visible(&self, caller: &Caller, namespace: &str, name: &str) -> Result<(), v1::Error> {
        if access::may_see_topic(&self.store.view(), caller, namespace, name) {
            self.store.record_use(caller, v1::Permission::Unspecified, Resource::Topic(namespace, name));
            return Ok(());
        }
        let topic = Resource::Topic(namespace, name);
        let message = format!(
            "{} has no permission on {topic}; an administrator can grant a role with `weft grant add`",
            caller.principal
        );
        let denial = error(ErrorCode::PermissionDenied, message);
        self.store.audit.record(caller, "describe topic", || topic.to_string(), Some(&denial));
        Err(denial)
    }

    /// Describes the background work of shard leaders that keeps failing.
    pub(super) fn stalls(&self) -> Vec<String> {
        self.owners.stalls()
    }

    /// Creates a topic.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `TOPIC_EXISTS`.
    pub fn create<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::CreateTopicRequest,
    ) -> BoxFuture<'a, Result<v1::Topic, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let command = create_command(request, &self.store.view().registry)?;
            let Outcome::Topic(record) = self.store.change(caller, command).await? else { return Err(unexpected()) };
            self.await_owners(caller, &record).await;
            Ok(topic(&record))
        })
    }

    /// Changes a topic's settings.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`. `FAILED_PRECONDITION` if a setting conflicts with the topic's other features.
    pub fn configure<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ConfigureTopicRequest,
    ) -> BoxFuture<'a, Result<v1::Topic, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let concerns_owners = request.event_bytes_max.is_some() || request.partitions.is_some();
            let restored = request.restored && self.store.may_restore(caller);
            let command = configure_command(v1::ConfigureTopicRequest { restored, ..request })?;
            let Outcome::Topic(record) = self.store.change(caller, command).await? else { return Err(unexpected()) };
            if concerns_owners {
                // Clients do not retry an event that an owner has rejected as too large, and expect new partitions to be ready.
                self.await_owners(caller, &record).await;
            }
            Ok(topic(&record))
        })
    }

    /// Deletes a topic and its events.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`.
    pub fn delete<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DeleteTopicRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::DeleteTopicRequest { name, namespace } = request;
            checks::topic(&namespace, &name)?;
            self.store.change(caller, Command::DeleteTopic(DeleteTopic { namespace, name, id: None })).await.map(drop)
        })
    }

    /// Like [`TopicAdmin::delete`], but never deletes a newer topic of the same name.
    pub fn delete_exactly<'a>(
        &'a self,
        caller: &'a Caller,
        topic: &'a TopicRecord,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let delete =
                DeleteTopic { namespace: topic.namespace.clone(), name: topic.name.clone(), id: Some(topic.id) };
            self.store.change(caller, Command::DeleteTopic(delete)).await.map(drop)
        })
    }

    /// Lists a namespace's topics, sorted by name. `*` lists those of all namespaces, sorted by ID.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid. `PERMISSION_DENIED` unless the caller may see the namespace, or for `*`
    /// all of them: a shorter list would make a backup incomplete.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<Vec<v1::Topic>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.check_namespace(caller, namespace)?;
            if namespace == names::ALL_NAMESPACES {
                return Ok(self.store.newest().await.topics_all().map(topic).collect());
            }
            checks::name("namespace", names::namespace_or_default(namespace))?;
            Ok(self.store.newest().await.topics(namespace).map(topic).collect())
        })
    }

    /// Waits until the leaders serve the topic's partitions with its current size limit, so that a subsequent publish
    /// does not have to wait. The change is already committed, so a shard without a leader only delays the response and
    /// never fails it.
    async fn await_owners(&self, caller: &Caller, record: &TopicRecord) {
        let mut missing = partitions(record);
        let is_behind = |stat: &PartitionStat| (1..record.event_bytes_max).contains(&stat.event_bytes_max);
        let applied = async {
            while !missing.is_empty() {
                for stat in self.owners.stats(caller, &missing.clone(), SETTLE_TIMEOUT).await {
                    missing.retain(|partition| partition.index != stat.partition || is_behind(&stat));
                }
                if !missing.is_empty() {
                    tokio::time::sleep(SETTLE_PAUSE).await;
                }
            }
        };
        if tokio::time::timeout(SETTLE_TIMEOUT, applied).await.is_err() {
            tracing::warn!(topic = record.name, "some partition leaders have not applied the topic's settings yet");
        }
    }

    /// Returns a topic with its partitions, consumer groups and observers.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`.
    pub fn describe<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::DescribeTopicRequest,
    ) -> BoxFuture<'a, Result<v1::TopicDescription, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::DescribeTopicRequest { name, namespace } = request;
            checks::topic(&namespace, &name)?;
            let view = without_minority_leaders(self.store.view());
            self.store.check_topic(caller, &namespace, &name)?;
            let registry = self.store.with(|registry| registry.topic(&namespace, &name).is_some()).await?;
            let record = registry.topic(&namespace, &name).ok_or_else(|| unknown_topic(&namespace, &name))?;
            let stats = self.stats(caller, record).await;
            let described = partitions(record).into_iter().map(|id| partition(&view, id, stats.get(&id.index)));
            Ok(v1::TopicDescription {
                topic: Some(topic(record)),
                partitions: described.collect(),
                groups: registry
                    .groups_of(TopicId(record.id))
                    .map(|group| described_group(&view, group, record, &stats))
                    .collect(),
                // These include the names and addresses of other clients.
                observers: if access::may_see_namespace(&view, caller, &namespace) {
                    observers(&view, &registry, TopicId(record.id), &stats)
                } else {
                    Vec::new()
                },
            })
        })
    }

    /// Returns statistics of the topics' partitions from the leaders that respond. Only the first 4,096 partitions are queried.
    pub fn totals<'a>(&'a self, caller: &'a Caller, topics: &'a [v1::Topic]) -> BoxFuture<'a, Vec<PartitionStat>> {
        Box::pin(async move {
            let of_topic = |topic: &v1::Topic| {
                let id = TopicId(topic.id);
                (0..topic.partitions).map(move |index| PartitionId { topic: id, index })
            };
            let partitions: Vec<PartitionId> = topics.iter().flat_map(of_topic).take(TOTALS_OF_MAX).collect();
            self.owners.stats(caller, &partitions, STATS_TIMEOUT).await
        })
    }

    /// Returns the leaders' statistics of a topic's partitions, by partition.
    async fn stats(&self, caller: &Caller, topic: &TopicRecord) -> Stats {
        let stats = self.owners.stats(caller, &partitions(topic), STATS_TIMEOUT).await;
        stats.into_iter().map(|stat| (stat.partition, stat)).collect()
    }
}

fn create_command(request: v1::CreateTopicRequest, registry: &State) -> Result<Command, v1::Error> {
    let request = checks::create_topic(request)?;
    Ok(Command::CreateTopic(CreateTopic {
        namespace: request.namespace,
        name: request.name,
        partitions: request.partitions,
        event_bytes_max: request.event_bytes_max,
        dedup_window_ms: request.dedup_window_ms.unwrap_or_else(|| registry.default_dedup_window_ms()),
        retention: request.retention,
        partitioner: request.partitioner,
        kafka_settings: request.kafka_settings,
        ..CreateTopic::default()
    }))
}

fn configure_command(request: v1::ConfigureTopicRequest) -> Result<Command, v1::Error> {
    checks::topic(&request.namespace, &request.name)?;
    Ok(Command::ConfigureTopic(ConfigureTopic {
        namespace: request.namespace,
        name: request.name,
        dedup_window_ms: request.dedup_window_ms,
        event_bytes_max: request.event_bytes_max,
        retention: request.retention,
        restored: request.restored,
        ends_restore: request.ends_restore,
        partitions: request.partitions,
        kafka_settings: request.kafka_settings,
        removed_kafka_settings: request.removed_kafka_settings,
    }))
}

pub(super) fn unknown_topic(namespace: &str, name: &str) -> v1::Error {
    let namespace = names::namespace_or_default(namespace);
    error(ErrorCode::UnknownTopic, format!("there is no topic {namespace}/{name}"))
}

/// Lists a topic's connected observers, merged across the leaders that serve them, and the named observers seen
/// earlier.
fn observers(view: &ClusterView, registry: &State, topic: TopicId, stats: &Stats) -> Vec<v1::Observer> {
    let mut observers = BTreeMap::<u64, v1::Observer>::new();
    for stat in stats.values() {
        for ObserverStat { member, next, since_ms, .. } in &stat.observers {
            let member = member.clone().unwrap_or_default();
            let observer = observers.entry(member.consumer).or_insert_with(|| v1::Observer {
                subscriber: Some(subscriber(view, &member)),
                since_ms: *since_ms,
                name: member.name.clone(),
                ..v1::Observer::default()
            });
            observer.partitions += 1;
            observer.behind += history::count(*next..stat.end_offset, &stat.gaps);
            observer.since_ms = observer.since_ms.min(*since_ms);
        }
    }
    let mut observers: Vec<v1::Observer> = observers.into_values().collect();
    for ObserverRecord { name, seen_ms, .. } in registry.observers_of(topic) {
        let mut here = observers.iter_mut().filter(|observer| observer.name == *name).peekable();
        if here.peek().is_some() {
            here.for_each(|observer| observer.seen_ms = *seen_ms);
            continue;
        }
        observers.push(v1::Observer { name: name.clone(), seen_ms: *seen_ms, ..v1::Observer::default() });
    }
    observers
}

fn partitions(record: &TopicRecord) -> Vec<PartitionId> {
    (0..record.partitions).map(|index| PartitionId { topic: TopicId(record.id), index }).collect()
}

fn partition(view: &ClusterView, id: PartitionId, stat: Option<&PartitionStat>) -> v1::PartitionDescription {
    let shard = view.shard_of(id);
    let owner = view.owner_of(id);
    v1::PartitionDescription {
        partition: id.index,
        shard: shard.map_or(0, |shard| shard.0),
        owner: owner.map(|owner| view.name_of(owner.node)).unwrap_or_default(),
        epoch: stat.map(|stat| stat.epoch).or(owner.map(|owner| owner.epoch.0)).unwrap_or(0),
        replicas: shard.into_iter().flat_map(|shard| view.replicas_of(shard)).map(|node| view.name_of(node)).collect(),
        start_offset: stat.map(|stat| stat.start_offset),
        end_offset: stat.map(|stat| stat.end_offset),
        stable_offset: stat.and_then(|stat| stat.stable_offset),
        bytes: stat.map(|stat| stat.bytes),
        delayed: stat.map(|stat| stat.delayed),
        pending_outputs: stat.and_then(|stat| stat.pending_outputs),
        gaps: stat.map(inner_gaps).unwrap_or_default(),
    }
}

/// Returns the gaps that have events on both sides.
fn inner_gaps(stat: &PartitionStat) -> Vec<v1::OffsetGap> {
    stat.gaps.iter().filter(|gap| stat.start_offset < gap.end && gap.start < stat.end_offset).copied().collect()
}
