//! Ends the Kafka transactions that no client ends. One task per shard does this while this node leads it:
//!
//! - As the coordinator, it aborts transactions that have timed out, and finishes those whose decision was not passed on.
//! - As a participant, it aborts orphans: transactions that are open here although their coordinator has completed them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until, timeout_at};
use weft_cluster_base::ids::{Millis, ShardId};
use weft_cluster_events::shard::State;
use weft_cluster_kafka::transaction::{decision, is_active, is_overdue};
use weft_proto::internal::v1::transaction_command::Command;
use weft_proto::internal::v1::{
    AbortTransaction, CloseTransaction, OpenTransactionState, TransactionCommand, TransactionError,
    TransactionParticipant,
};
use weft_proto::v1::Error;

use super::client::{TransactionClient, command_for};
use super::metrics::ShardShare;
use crate::replica::ShardReplica;

/// The time between two checks while the shard has active transactions.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long after its timeout a participant waits for the coordinator to close a transaction, in milliseconds.
const ORPHAN_GRACE_MS: i64 = 2_000;
/// Transactions that a shard ends at a time.
const CONCURRENT_MAX: usize = 256;

/// A producer ID and the number of one of its transactions.
type TransactionKey = (u64, u64);

/// A step that ends a transaction, with the transaction's key.
type Step<'a> = BoxFuture<'a, (TransactionKey, Result<(), Error>)>;

struct Supervisor<'a> {
    client: &'a TransactionClient,
    replica: &'a ShardReplica,
    steps: FuturesUnordered<Step<'a>>,
    /// The transactions that have a step in `steps`.
    busy: BTreeSet<TransactionKey>,
    /// The transactions that were decided at the previous check. Their own client normally finishes them within milliseconds.
    decided: BTreeSet<TransactionKey>,
}

/// Checks the shard's transactions until the replica stops. It sleeps while there are none.
pub(crate) async fn supervise(client: TransactionClient, replica: Arc<ShardReplica>) {
    let share = ShardShare::new(replica.shared.metrics.transactions.clone(), replica.shard);
    let mut supervisor = Supervisor {
        client: &client,
        replica: &replica,
        steps: FuturesUnordered::new(),
        busy: BTreeSet::new(),
        decided: BTreeSet::new(),
    };
    loop {
        let is_idle = supervisor.busy.is_empty() && !replica.state().shard.has_active_transactions();
        if is_idle {
            share.clear();
            replica.transactions_changed.notified().await;
        }
        supervisor.run_steps(CHECK_INTERVAL).await;
        if replica.acting().is_err() {
            share.clear();
            continue;
        }
        let previous = replica.state().shard.log_time();
        let now = replica.log_time(previous);
        let state = replica.state();
        share.update(&state.shard, now);
        supervisor.check_coordinator(&state.shard, now);
        supervisor.check_participants(&state.shard, now);
    }
}

impl<'a> Supervisor<'a> {
    async fn run_steps(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        while let Ok(Some((key, result))) = timeout_at(end, self.steps.next()).await {
            self.busy.remove(&key);
            let subject = format!("Kafka transactions of shard {}", self.replica.shard);
            match result {
                Ok(()) => self.replica.shared.stalls.recovered(&subject),
                Err(_) => {
                    self.replica.shared.stalls.failed(&subject, "another shard of a transaction does not respond")
                }
            }
        }
        sleep_until(end).await;
    }

    fn check_coordinator(&mut self, state: &State, now: Millis) {
        let decided_before = std::mem::take(&mut self.decided);
        let client = self.client;
        let replica = self.replica;
        for record in state.transaction_coordinator().active() {
            let key = (record.writer_id, record.number);
            if is_overdue(record, now) {
                let abort = command_for(record, Command::Abort(AbortTransaction { releases_id: false }));
                self.start(key, time_out(client, replica, abort));
            } else if decision(record).is_some() {
                self.decided.insert(key);
                if decided_before.contains(&key) {
                    let record = record.clone();
                    self.start(key, async move { client.finish(replica.shard, &record).await });
                }
            }
        }
    }

    fn check_participants(&mut self, state: &State, now: Millis) {
        let mut overdue = BTreeMap::<TransactionKey, (OpenTransactionState, Vec<TransactionParticipant>)>::new();
        for (participant, open) in state.open_transactions() {
            if now.0.saturating_sub(open.opened_ms).saturating_abs() >= i64::from(open.timeout_ms) + ORPHAN_GRACE_MS {
                let key = (open.producer.unwrap_or_default().id, open.number);
                overdue.entry(key).or_insert_with(|| (open.clone(), Vec::new())).1.push(participant);
            }
        }
        for (key, (open, participants)) in overdue {
            self.start(key, abort_if_orphan(self.client, self.replica.shard, open, participants));
        }
    }

    fn start(&mut self, key: TransactionKey, step: impl Future<Output = Result<(), Error>> + Send + 'a) {
        if self.busy.len() < CONCURRENT_MAX && self.busy.insert(key) {
            self.steps.push(Box::pin(async move { (key, step.await) }));
        }
    }
}

async fn time_out(client: &TransactionClient, replica: &ShardReplica, abort: TransactionCommand) -> Result<(), Error> {
    let result = client.coordinate(abort).await?;
    if let (TransactionError::None, Some(record)) = (result.error(), result.record) {
        replica.shared.metrics.transactions.timeouts.inc();
        tracing::info!(namespace = record.namespace, transactional_id = ?record.id, "aborted a Kafka transaction that timed out");
    }
    Ok(())
}

async fn abort_if_orphan(
    client: &TransactionClient,
    shard: ShardId,
    open: OpenTransactionState,
    participants: Vec<TransactionParticipant>,
) -> Result<(), Error> {
    let writer_id = open.producer.unwrap_or_default().id;
    let record = client.describe(&open.namespace, &open.id).await?;
    if record.is_some_and(|record| is_active(&record) && (record.writer_id, record.number) == (writer_id, open.number))
    {
        return Ok(());
    }
    tracing::info!(%shard, transactional_id = ?open.id, "aborting a Kafka transaction that its coordinator has already ended");
    let command = TransactionCommand {
        namespace: open.namespace,
        id: open.id,
        producer: open.producer,
        number: open.number,
        command: Some(Command::Close(CloseTransaction { participants, ..CloseTransaction::default() })),
        ..TransactionCommand::default()
    };
    client.commit(shard, command).await.map(drop)
}
