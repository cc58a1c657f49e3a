//! Drives the steps of a Kafka transaction across the shards of its coordinator and its participants.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{Millis, ShardId};
use weft_cluster_kafka::group;
use weft_cluster_kafka::transaction::{coordinator_shard, decision, result_with};
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::transaction_request::Request;
use weft_proto::internal::v1::{
    CloseTransaction, CompleteTransaction, OpenTransaction, PartitionProducer, PendingOffsetsQuery,
    RestoreTransactionalIds, TransactionCommand, TransactionError, TransactionParticipant, TransactionQuery,
    TransactionRecord, TransactionResult, TransactionalProducer,
};
use weft_proto::v1::{Error, ErrorCode};

use crate::ShardManager;

/// How long an operation waits for shard leaders, failover included. It is shorter than the default timeouts of all clients.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Random producer IDs start here, above those that the registry assigns and below those of shards.
const FIRST_RANDOM_PRODUCER_ID: u64 = 1 << 62;
/// Shards that a list queries at a time.
const LISTED_SHARDS_MAX: usize = 32;

type Operation<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Runs the operations of Kafka transactions from any node. Cheap to clone. The caller authorizes them.
///
/// Every operation fails with `NO_OWNER` if a shard leader does not respond within 5 s. It may still take effect then, and is safe to
/// repeat. If it stops halfway, the coordinator's leader completes or aborts the transaction.
#[derive(Clone)]
pub struct TransactionClient {
    shards: ShardManager,
}

impl TransactionClient {
    pub(super) fn new(shards: ShardManager) -> TransactionClient {
        TransactionClient { shards }
    }

    /// Returns this node's wall clock, from which the age of a transaction is estimated.
    pub fn now(&self) -> Millis {
        self.shards.inner.shared.host.wall()
    }

    /// Runs an `init`, `add`, `end` or `abort` command at its coordinator, and passes its effect on to the participants.
    pub fn coordinate(&self, mut command: TransactionCommand) -> Operation<'_, TransactionResult> {
        limited(async move {
            let shard = self.coordinator(&command.namespace, &command.id)?;
            let random = self.shards.inner.shared.host.random_id();
            command.spare_producer_id = FIRST_RANDOM_PRODUCER_ID + random % FIRST_RANDOM_PRODUCER_ID;
            // Without a new epoch per transaction, only the number keeps a delayed copy of this command from ending the next one.
            if matches!(command.command, Some(Command::End(end)) if !end.raises_epoch) {
                let record = self.read(shard, &command.namespace, &command.id).await;
                let latest = record.map_or(0, |record| record.number);
                if command.number != 0 && command.number != latest {
                    return Ok(result_with(TransactionError::Stale));
                }
                command.number = latest;
            }
            loop {
                let result = self.send(shard, command.clone()).await;
                let Some(record) = &result.record else { return Ok(self.noted(result)) };
                if result.error() == TransactionError::Incomplete {
                    self.close(record).await;
                    self.send(shard, completion(record)).await;
                    continue;
                }
                if let Some(Command::Add(add)) = &command.command {
                    let error = self.open(record, &add.participants).await;
                    return Ok(if error == TransactionError::None { result } else { self.noted(result_with(error)) });
                }
                if let Some(committed) = decision(record) {
                    self.close(record).await;
                    self.shards.inner.shared.metrics.transactions.ended(committed);
                    self.complete_later(shard, record);
                }
                return Ok(result);
            }
        })
    }

    /// Runs a `stage` command at the shard of its group.
    pub fn stage_offsets(&self, mut command: TransactionCommand) -> Operation<'_, TransactionResult> {
        limited(async move {
            let Some(Command::Stage(stage)) = &mut command.command else {
                return Ok(result_with(TransactionError::InvalidState));
            };
            let shard = self.group_shard(&command.namespace, &stage.group)?;
            stage.stamp = self.shards.request_leader(shard, Request::Stamp(true)).await.stamp;
            Ok(self.noted(self.send(shard, command).await))
        })
    }

    /// Returns the record of a transactional ID. The result reflects all commits before the call.
    pub fn describe<'a>(&'a self, namespace: &'a str, id: &'a str) -> Operation<'a, Option<TransactionRecord>> {
        limited(async move { Ok(self.read(self.coordinator(namespace, id)?, namespace, id).await) })
    }

    /// Returns the records that some shards have for a query without an ID. Does not wake quiescent shards.
    pub fn list(&self, shards: Vec<ShardId>, query: TransactionQuery) -> Operation<'_, Vec<TransactionRecord>> {
        limited(async move {
            let requests: Vec<_> = shards
                .into_iter()
                .map(|shard| self.shards.request_leader(shard, Request::Query(query.clone())))
                .collect();
            let responses: Vec<_> = futures::stream::iter(requests).buffered(LISTED_SHARDS_MAX).collect().await;
            Ok(responses.into_iter().flat_map(|response| response.records).collect())
        })
    }

    /// Returns the partitions for which an undecided transaction holds an offset of a group.
    pub fn pending_offsets<'a>(
        &'a self,
        namespace: &'a str,
        group: &'a str,
    ) -> Operation<'a, Vec<TransactionParticipant>> {
        limited(async move {
            let shard = self.group_shard(namespace, group)?;
            let query = PendingOffsetsQuery { namespace: namespace.to_owned(), group: group.to_owned() };
            Ok(self.shards.request_leader(shard, Request::PendingOffsets(query)).await.pending_offsets)
        })
    }

    /// Returns the producers that have a session in a partition.
    pub fn producers(&self, partition: TransactionParticipant) -> Operation<'_, Vec<PartitionProducer>> {
        limited(async move {
            Ok(self.shards.request_leader(ShardId(partition.shard), Request::Producers(partition)).await.producers)
        })
    }

    /// Stores the records of a planned switch's source at their coordinators. See [`RestoreTransactionalIds`].
    pub fn restore(&self, records: Vec<TransactionRecord>, reversed_index: u64) -> Operation<'_, ()> {
        limited(async move {
            let mut shards = BTreeMap::<ShardId, Vec<TransactionRecord>>::new();
            for record in records {
                shards.entry(self.coordinator(&record.namespace, &record.id)?).or_default().push(record);
            }
            let restores = shards.into_iter().map(|(shard, records)| {
                let command = Some(Command::Restore(RestoreTransactionalIds { records, reversed_index }));
                self.send(shard, TransactionCommand { command, ..TransactionCommand::default() })
            });
            if join_all(restores).await.iter().any(|result| result.error() != TransactionError::None) {
                return Err(error(ErrorCode::NotReady, "a shard has not learned of the mirror's reversal yet"));
            }
            Ok(())
        })
    }

    /// Applies a decided transaction at its participants, and completes it.
    pub(super) fn finish<'a>(&'a self, shard: ShardId, record: &'a TransactionRecord) -> Operation<'a, ()> {
        limited(async move {
            self.close(record).await;
            self.send(shard, completion(record)).await;
            Ok(())
        })
    }

    /// Commits one command in a shard.
    pub(super) fn commit(&self, shard: ShardId, command: TransactionCommand) -> Operation<'_, TransactionResult> {
        limited(async move { Ok(self.send(shard, command).await) })
    }

    /// Returns the first error of any participant.
    async fn open(&self, record: &TransactionRecord, participants: &[TransactionParticipant]) -> TransactionError {
        let opens = by_shard(participants).into_iter().map(|(shard, participants)| {
            let open = OpenTransaction { participants, timeout_ms: record.timeout_ms, stamp: None };
            self.send(
                shard,
                TransactionCommand { producer: record.producer, ..command_for(record, Command::Open(open)) },
            )
        });
        let results = join_all(opens).await;
        results.iter().map(TransactionResult::error).find(|error| *error != TransactionError::None).unwrap_or_default()
    }

    async fn close(&self, record: &TransactionRecord) {
        let Some(commit) = decision(record) else { return };
        let closes = by_shard(&record.participants).into_iter().map(|(shard, participants)| {
            let close = CloseTransaction { participants, commit, marks_groups: true };
            self.send(shard, command_for(record, Command::Close(close)))
        });
        join_all(closes).await;
    }

    /// The producer need not wait for this commit. If its next command overtakes it, that command's sender completes the transaction.
    fn complete_later(&self, shard: ShardId, record: &TransactionRecord) {
        let client = self.clone();
        let command = completion(record);
        self.shards.inner.shared.tasks.spawn("transaction completion", async move {
            if let Err(error) = client.commit(shard, command).await {
                tracing::debug!(%shard, reason = error.message, "cannot complete a Kafka transaction; its coordinator will");
            }
        });
    }

    async fn send(&self, shard: ShardId, command: TransactionCommand) -> TransactionResult {
        let response = self.shards.request_leader(shard, Request::Command(command)).await;
        response.result.unwrap_or_else(|| result_with(TransactionError::NotReady))
    }

    async fn read(&self, shard: ShardId, namespace: &str, id: &str) -> Option<TransactionRecord> {
        let query =
            TransactionQuery { namespace: Some(namespace.to_owned()), id: Some(id.to_owned()), only_active: false };
        self.shards.request_leader(shard, Request::Query(query)).await.records.pop()
    }

    /// Reports the limit that a result has reached, if any.
    fn noted(&self, result: TransactionResult) -> TransactionResult {
        let (limit, detail) = match result.error() {
            TransactionError::Full => (
                "kafka_transactions_max",
                "a Kafka producer cannot continue, because a shard or a partition has too many open transactions",
            ),
            TransactionError::TooLarge => {
                ("kafka_transaction_partitions_max", "a Kafka transaction has too many partitions and groups")
            }
            _ => return result,
        };
        weft_host::capacity::reached(limit, detail);
        self.shards.inner.shared.metrics.transactions.limit_errors.inc();
        result
    }

    fn coordinator(&self, namespace: &str, id: &str) -> Result<ShardId, Error> {
        coordinator_shard(&self.shards.inner.shared.view(), namespace, id).ok_or_else(unavailable)
    }

    fn group_shard(&self, namespace: &str, group: &str) -> Result<ShardId, Error> {
        group::coordinator_shard(&self.shards.inner.shared.view(), namespace, group).ok_or_else(unavailable)
    }
}

fn limited<'a, T: Send + 'a>(operation: impl Future<Output = Result<T, Error>> + Send + 'a) -> Operation<'a, T> {
    Box::pin(
        async move { tokio::time::timeout(OPERATION_TIMEOUT, operation).await.unwrap_or_else(|_| Err(unavailable())) },
    )
}

fn unavailable() -> Error {
    error(ErrorCode::NoOwner, "a shard of the Kafka transaction did not respond in time: retry the request")
}

/// Returns a command for the latest transaction of a record.
pub(super) fn command_for(record: &TransactionRecord, command: Command) -> TransactionCommand {
    TransactionCommand {
        namespace: record.namespace.clone(),
        id: record.id.clone(),
        producer: Some(TransactionalProducer { id: record.writer_id, epoch: 0 }),
        number: record.number,
        command: Some(command),
        ..TransactionCommand::default()
    }
}

fn completion(record: &TransactionRecord) -> TransactionCommand {
    command_for(record, Command::Complete(CompleteTransaction {}))
}

fn by_shard(participants: &[TransactionParticipant]) -> BTreeMap<ShardId, Vec<TransactionParticipant>> {
    let mut shards = BTreeMap::<ShardId, Vec<TransactionParticipant>>::new();
    for participant in participants {
        shards.entry(ShardId(participant.shard)).or_default().push(participant.clone());
    }
    shards
}
