//! Kafka transactions below the frontends: validation, authorization, and the operations of producers.
//!
//! Roles name topics and not transactional IDs, so an ID is protected by belonging to the principal that first used it.
//!
//! | Request | Requires |
//! |---|---|
//! | any of a producer | permission to publish to some topic of the namespace, and the ID's principal |
//! | add a partition | permission to publish to its topic |
//! | commit offsets | the permissions of an ordinary commit |
//! | list or describe | any permission on every topic of the transaction |
//! | abort | permission to administer every topic of the transaction |

mod admin;

use std::fmt;

use weft_api::{checks, error};
use weft_broker::forward::{Forwarder, TransactionClient};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{PartitionId, TopicId};
use weft_cluster_kafka::group;
use weft_cluster_kafka::transaction::{TRANSACTIONAL_ID_BYTES_MAX, check_producer, result_with};
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::names;
use weft_host::BoxFuture;
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    AddParticipants, EndTransaction, InitTransactions, KafkaMemberRef, KafkaOffset, StageOffsets, TransactionCommand,
    TransactionError, TransactionParticipant, TransactionResult, TransactionalProducer,
};
use weft_proto::v1::{self, ErrorCode, Permission};

use super::MetadataStore;
use super::kafka_groups::{KafkaGroupAdmin, KafkaGroupId};

type Operation<'a, T> = BoxFuture<'a, Result<T, v1::Error>>;

/// The validated namespace and name of a transactional ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionalId<'a> {
    namespace: &'a str,
    name: &'a str,
}

impl<'a> TransactionalId<'a> {
    /// Validates a transactional ID, which can be any text. An empty namespace means `default`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the namespace name is invalid, or the ID is empty or too long.
    pub fn new(namespace: &'a str, name: &'a str) -> Result<TransactionalId<'a>, v1::Error> {
        let namespace = names::namespace_or_default(namespace);
        checks::name("namespace", namespace)?;
        if !(1..=TRANSACTIONAL_ID_BYTES_MAX).contains(&name.len()) {
            let message =
                format!("the transactional ID has {} bytes: use 1 to {TRANSACTIONAL_ID_BYTES_MAX}", name.len());
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        Ok(TransactionalId { namespace, name })
    }

    /// Returns the ID without its namespace.
    pub fn name(self) -> &'a str {
        self.name
    }

    fn command(self, producer: Option<TransactionalProducer>, command: Command) -> TransactionCommand {
        TransactionCommand {
            namespace: self.namespace.to_owned(),
            id: self.name.to_owned(),
            producer,
            command: Some(command),
            ..TransactionCommand::default()
        }
    }
}

impl fmt::Display for TransactionalId<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "transactional ID {}", names::shown(&format!("{}/{}", self.namespace, self.name)))
    }
}

/// A producer's session, as its requests name it.
#[derive(Clone, Copy)]
pub struct ProducerSession<'a> {
    pub caller: &'a Caller,
    pub id: TransactionalId<'a>,
    pub producer: TransactionalProducer,
}

impl ProducerSession<'_> {
    fn command(self, command: Command) -> TransactionCommand {
        self.id.command(Some(self.producer), command)
    }
}

/// Serves the producers and the administrators of Kafka transactions. Cheap to clone.
///
/// Every method can fail with `NOT_READY` and with `NO_OWNER` if a shard does not respond. The
/// coordinator's own decision is in the [`TransactionResult`].
#[derive(Clone)]
pub struct KafkaTransactionAdmin {
    store: MetadataStore,
    client: TransactionClient,
    groups: KafkaGroupAdmin,
}

impl KafkaTransactionAdmin {
    pub(super) fn new(store: MetadataStore, forward: &Forwarder, groups: KafkaGroupAdmin) -> KafkaTransactionAdmin {
        KafkaTransactionAdmin { store, client: forward.transactions(), groups }
    }

    /// Checks that a caller may run transactions in a namespace. Denials are audited.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_producer(&self, caller: &Caller, namespace: &str) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Publish, Resource::AnyTopic(namespace))
    }

    /// Starts a session, and aborts the open transaction of the previous one. `current` is set if the producer replaces its own session.
    pub fn init<'a>(
        &'a self,
        caller: &'a Caller,
        id: TransactionalId<'a>,
        current: Option<TransactionalProducer>,
        timeout_ms: u32,
    ) -> Operation<'a, TransactionResult> {
        self.coordinate(caller, id, id.command(current, Command::Init(InitTransactions { timeout_ms })))
    }

    /// Adds partitions to the open transaction, or begins one. The caller must be allowed to publish to their topics.
    pub fn add_partitions<'a>(
        &'a self,
        session: ProducerSession<'a>,
        partitions: &'a [PartitionId],
    ) -> Operation<'a, TransactionResult> {
        Box::pin(async move {
            let participants = partitions.iter().map(|id| self.participant(*id)).collect::<Result<_, _>>()?;
            let add = Command::Add(AddParticipants { participants });
            self.coordinate(session.caller, session.id, session.command(add)).await
        })
    }

    /// Adds a group to the open transaction, or begins one. The caller must be allowed to use the group.
    pub fn add_group<'a>(&'a self, session: ProducerSession<'a>, group: &'a str) -> Operation<'a, TransactionResult> {
        Box::pin(async move {
            let shard =
                group::coordinator_shard(&self.store.view(), session.id.namespace, group).ok_or_else(not_ready)?;
            let participant = TransactionParticipant { shard: shard.0, group: group.to_owned(), ..Default::default() };
            let add = Command::Add(AddParticipants { participants: vec![participant] });
            self.coordinate(session.caller, session.id, session.command(add)).await
        })
    }

    /// Commits a group's offsets if the open transaction commits. They must come from `ConsumableTopic::offset`.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for a topic of the group, unless the caller is a member.
    pub fn stage_offsets<'a>(
        &'a self,
        session: ProducerSession<'a>,
        group: &'a str,
        member: KafkaMemberRef,
        offsets: Vec<KafkaOffset>,
    ) -> Operation<'a, TransactionResult> {
        Box::pin(async move {
            let group_id = KafkaGroupId::new(session.id.namespace, group)?;
            let member_id = if member.generation < 0 { "" } else { &member.member_id };
            self.groups.check_member(session.caller, "commit offsets of Kafka group", group_id, member_id).await?;
            let principal = self.groups.committing_principal(session.caller, member_id, &offsets);
            let stage = StageOffsets { group: group.to_owned(), member: Some(member), offsets, stamp: None };
            let command = session.command(Command::Stage(stage));
            self.client.stage_offsets(TransactionCommand { principal, ..command }).await
        })
    }

    /// Commits or aborts the open transaction. On success, all its partitions and groups reflect that.
    ///
    /// If `number` is not that of the latest transaction, the result is `STALE`.
    pub fn end<'a>(
        &'a self,
        session: ProducerSession<'a>,
        end: EndTransaction,
        number: Option<u64>,
    ) -> Operation<'a, TransactionResult> {
        let command = TransactionCommand { number: number.unwrap_or(0), ..session.command(Command::End(end)) };
        self.coordinate(session.caller, session.id, command)
    }

    /// Returns a result without an error if the session is the current one of its transactional ID.
    pub fn check_session<'a>(&'a self, session: ProducerSession<'a>) -> Operation<'a, TransactionResult> {
        Box::pin(async move {
            let record = self.client.describe(session.id.namespace, session.id.name).await?.unwrap_or_default();
            Ok(result_with(check_producer(&record, Some(session.producer)).err().unwrap_or_default()))
        })
    }

    /// Returns the topic names and partitions for which an undecided transaction holds an offset of a group.
    pub fn pending_offsets<'a>(&'a self, namespace: &'a str, group: &'a str) -> Operation<'a, Vec<(String, u32)>> {
        Box::pin(async move {
            let pending = self.client.pending_offsets(namespace, group).await?;
            let registry = self.registry_with(&pending).await?;
            let named = |offset: &TransactionParticipant| {
                Some((registry.topic_by_id(TopicId(offset.topic))?.name.clone(), offset.partition))
            };
            Ok(pending.iter().filter_map(named).collect())
        })
    }

    fn coordinate<'a>(
        &'a self,
        caller: &'a Caller,
        id: TransactionalId<'a>,
        command: TransactionCommand,
    ) -> Operation<'a, TransactionResult> {
        Box::pin(async move {
            self.check_producer(caller, id.namespace)?;
            let principal =
                if self.store.view().enforces_access { caller.principal.to_string() } else { String::new() };
            let result = self.client.coordinate(TransactionCommand { principal, ..command }).await?;
            if result.error() == TransactionError::OtherPrincipal {
                let message =
                    format!("{id} belongs to another principal; release it with `weft transaction abort --release`");
                let denial = error(ErrorCode::PermissionDenied, message);
                self.store.audit.record(caller, "use transactional ID", || id.to_string(), Some(&denial));
                return Err(denial);
            }
            Ok(result)
        })
    }

    fn participant(&self, id: PartitionId) -> Result<TransactionParticipant, v1::Error> {
        let shard = self.store.view().shard_of(id).ok_or_else(not_ready)?;
        Ok(TransactionParticipant { shard: shard.0, topic: id.topic.0, partition: id.index, group: String::new() })
    }
}

fn not_ready() -> v1::Error {
    error(ErrorCode::NotReady, "this node does not know the shard of a partition or group yet")
}
