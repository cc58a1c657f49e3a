//! Transactions of Kafka producers: a two-phase commit over partitions and consumer groups, the *participants*.
//!
//! A transactional ID belongs to the shard that it hashes to. That shard's replicated state is the coordinator
//! ([`TransactionStore`]), so there is nothing to rebuild after a failover. Any node can drive the protocol, because every command
//! is idempotent:
//!
//! 1. `add` records participants at the coordinator, and then `open` admits the producer's writes at each of them.
//! 2. `end`, `abort` or `init` records the decision, which is final.
//! 3. `close` applies the decision at each participant, and then `complete` lets the next transaction begin.
//!
//! Transactions are numbered per ID, and participants compare that number, so a delayed `close` cannot end a later transaction. A
//! delayed `open` can reopen a complete one. That *orphan* holds no acknowledged write of a committed transaction. The producer's next
//! transaction aborts it, or else the participant does once the coordinator confirms that it is not active.

mod limits;
mod pending;
mod record;
mod store;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use weft_cluster_base::ids::{Millis, ShardId};
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{OpenTransactionState, TransactionCommand, TransactionError, TransactionResult};

pub use limits::{IDLE_RETENTION_MS, PARTICIPANTS_MAX, TRANSACTIONAL_ID_BYTES_MAX};
pub use pending::PendingOffsets;
pub use record::{check_producer, decision, is_active, is_overdue};
pub use store::{CoordinatorOutcome, TransactionStore};

/// Returns the shard that coordinates a transactional ID, or `None` before the cluster is bootstrapped.
pub fn coordinator_shard(view: &ClusterView, namespace: &str, id: &str) -> Option<ShardId> {
    crate::group::coordinator_shard(view, namespace, id)
}

/// Returns a result that has only an error code.
pub fn result_with(error: TransactionError) -> TransactionResult {
    TransactionResult { error: error.into(), ..TransactionResult::default() }
}

/// Returns the state that a participant keeps for an `open` command.
pub fn opened(command: &TransactionCommand, timeout_ms: u32, now: Millis) -> OpenTransactionState {
    OpenTransactionState {
        namespace: command.namespace.clone(),
        id: command.id.clone(),
        producer: command.producer,
        number: command.number,
        opened_ms: now.0,
        timeout_ms,
        first_offset: None,
    }
}

/// Compares the transaction of an `open` command with the one that its producer has open at a participant, if any. `Greater` means
/// that the command must take effect, and that any open transaction is an orphan.
pub fn compare_with_open(command: &TransactionCommand, open: Option<&OpenTransactionState>) -> Ordering {
    open.map_or(Ordering::Greater, |open| command.number.cmp(&open.number))
}

/// Returns the producer ID of a command, or 0.
pub fn producer_id(command: &TransactionCommand) -> u64 {
    command.producer.map_or(0, |producer| producer.id)
}
