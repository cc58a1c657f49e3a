//! Lists, describes and aborts Kafka transactions.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_api::{checks, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Millis, PartitionId, ShardId, TopicId};
use weft_cluster_kafka::transaction::is_active;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{State, names};
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    AbortTransaction, PartitionProducer, TransactionCommand, TransactionError, TransactionParticipant,
    TransactionQuery, TransactionRecord,
};
use weft_proto::v1::{self, ErrorCode, KafkaTransactionState, Permission};

use super::{KafkaTransactionAdmin, Operation, TransactionalId};

impl KafkaTransactionAdmin {
    /// Lists the transactions of a namespace, or of all with `*`, that the caller may see: the active ones oldest first, and then the
    /// idle IDs by name.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`. Fails if any coordinator does not respond.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        include_idle: bool,
    ) -> Operation<'a, Vec<v1::KafkaTransaction>> {
        let shards = (0..self.store.view().registry.shards_total()).map(ShardId).collect();
        self.list_shards(caller, namespace, include_idle, shards)
    }

    /// Like [`KafkaTransactionAdmin::list`], for the IDs that some shards coordinate.
    pub fn list_shards<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        include_idle: bool,
        shards: Vec<ShardId>,
    ) -> Operation<'a, Vec<v1::KafkaTransaction>> {
        Box::pin(async move {
            self.store.settled()?;
            access::check_metadata(&self.store.view(), caller, access::MetadataScope::OwnTopics)?;
            let namespace = (namespace != names::ALL_NAMESPACES).then(|| names::namespace_or_default(namespace));
            if let Some(namespace) = namespace {
                checks::name("namespace", namespace)?;
            }
            let query =
                TransactionQuery { namespace: namespace.map(str::to_owned), id: None, only_active: !include_idle };
            let records = self.client.list(shards, query).await?;
            let mut listed = self.described(records).await?;
            listed.retain(|transaction| self.may_see(caller, transaction));
            listed.sort_by_cached_key(|it| {
                (it.started_ms == 0, it.started_ms, it.namespace.clone(), it.transactional_id.clone())
            });
            Ok(listed)
        })
    }

    /// Checks that a caller has some permission on a topic of the namespace.
    ///
    /// # Errors
    /// The denial that a producer would get.
    pub fn check_inspector(&self, caller: &Caller, namespace: &str) -> Result<(), v1::Error> {
        if self.may_use(caller, namespace) { self.store.settled() } else { self.check_producer(caller, namespace) }
    }

    /// Returns the latest transaction of an ID.
    ///
    /// # Errors
    /// `NOT_FOUND`, or `PERMISSION_DENIED` for the namespace or a topic of the transaction.
    pub fn describe<'a>(&'a self, caller: &'a Caller, id: TransactionalId<'a>) -> Operation<'a, v1::KafkaTransaction> {
        Box::pin(async move {
            self.check_inspector(caller, id.namespace)?;
            let denied = || error(ErrorCode::PermissionDenied, format!("{} may not describe {id}", caller.principal));
            let (transaction, _) = self.read(id).await?;
            if self.may_see(caller, &transaction) { Ok(transaction) } else { Err(denied()) }
        })
    }

    /// Aborts the open transaction of an ID. With `release`, another principal may then use the ID, which need not have a transaction.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`, `NOT_FOUND`, or `FAILED_PRECONDITION` if no transaction is open.
    pub fn abort<'a>(&'a self, caller: &'a Caller, id: TransactionalId<'a>, release: bool) -> Operation<'a, ()> {
        Box::pin(async move {
            self.store.settled()?;
            self.store.check(caller, Permission::Admin, Resource::AnyTopic(id.namespace))?;
            let (transaction, number) = self.read(id).await?;
            for partitions in &transaction.partitions {
                self.store.check(caller, Permission::Admin, Resource::Topic(id.namespace, &partitions.topic))?;
            }
            let not_open = || error(ErrorCode::FailedPrecondition, format!("{id} has no undecided transaction"));
            if transaction.state() != KafkaTransactionState::Ongoing && !release {
                return Err(not_open());
            }
            // The number keeps a delayed command from aborting a later transaction.
            let abort = Command::Abort(AbortTransaction { releases_id: release });
            let result = self.client.coordinate(TransactionCommand { number, ..id.command(None, abort) }).await?;
            if result.error() != TransactionError::None {
                return Err(not_open());
            }
            self.store.audit.record(caller, "abort Kafka transaction", || id.to_string(), None);
            Ok(())
        })
    }

    /// Returns the producers that have a session in a partition. The caller must be allowed to see its topic.
    pub fn producers(&self, partition: PartitionId) -> Operation<'_, Vec<PartitionProducer>> {
        Box::pin(async move {
            self.store.settled()?;
            self.client.producers(self.participant(partition)?).await
        })
    }

    /// Returns a registry state that knows the topics of all participants, even if they are newer than this node's replica.
    pub(super) async fn registry_with(&self, participants: &[TransactionParticipant]) -> Result<Arc<State>, v1::Error> {
        let is_known = |registry: &State, participant: &TransactionParticipant| {
            let topic = TopicId(participant.topic);
            !participant.group.is_empty() || registry.topic_by_id(topic).is_some() || registry.topic_gone(topic)
        };
        self.store.with(|registry| participants.iter().all(|participant| is_known(registry, participant))).await
    }

    /// Returns an ID's latest transaction and its number.
    async fn read(&self, id: TransactionalId<'_>) -> Result<(v1::KafkaTransaction, u64), v1::Error> {
        let unknown = || error(ErrorCode::NotFound, format!("there is no {id}"));
        let record = self.client.describe(id.namespace, id.name).await?.ok_or_else(unknown)?;
        let number = record.number;
        Ok((self.described(vec![record]).await?.pop().ok_or_else(unknown)?, number))
    }

    async fn described(&self, records: Vec<TransactionRecord>) -> Result<Vec<v1::KafkaTransaction>, v1::Error> {
        let participants: Vec<_> = records.iter().flat_map(|record| record.participants.iter().cloned()).collect();
        let registry = self.registry_with(&participants).await?;
        let now = self.client.now();
        Ok(records.into_iter().map(|record| describe(&registry, record, now)).collect())
    }

    fn may_use(&self, caller: &Caller, namespace: &str) -> bool {
        let view = self.store.view();
        let permissions = [Permission::Publish, Permission::Read, Permission::Admin];
        permissions.into_iter().any(|wants| access::permits(&view, caller, wants, Resource::AnyTopic(namespace)))
    }

    fn may_see(&self, caller: &Caller, transaction: &v1::KafkaTransaction) -> bool {
        let view = self.store.view();
        let namespace = &transaction.namespace;
        self.may_use(caller, namespace)
            && transaction.partitions.iter().all(|it| access::may_see_topic(&view, caller, namespace, &it.topic))
    }
}

fn describe(registry: &State, record: TransactionRecord, now: Millis) -> v1::KafkaTransaction {
    let started_ms = is_active(&record).then_some(record.started_ms);
    let mut topics = BTreeMap::<&str, Vec<u32>>::new();
    let mut groups = Vec::new();
    for participant in record.participants {
        if !participant.group.is_empty() {
            groups.push(participant.group);
        } else if let Some(topic) = registry.topic_by_id(TopicId(participant.topic)) {
            topics.entry(&topic.name).or_default().push(participant.partition);
        }
    }
    groups.sort();
    topics.values_mut().for_each(|partitions| partitions.sort_unstable());
    let producer = record.producer.unwrap_or_default();
    v1::KafkaTransaction {
        transactional_id: record.id,
        namespace: record.namespace,
        state: record.state,
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        principal: record.principal,
        timeout_ms: record.timeout_ms,
        started_ms: started_ms.unwrap_or(0),
        age_ms: started_ms.and_then(|started_ms| now.0.saturating_sub(started_ms).try_into().ok()).unwrap_or(0),
        partitions: topics
            .into_iter()
            .map(|(topic, partitions)| v1::KafkaAssignment { topic: topic.to_owned(), partitions })
            .collect(),
        groups,
    }
}
