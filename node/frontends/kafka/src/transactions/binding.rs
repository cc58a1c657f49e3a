//! Keeps a request that its client has given up from affecting a later transaction.
//!
//! Before KIP-890, a request does not name its transaction. If it waits at a paused node, its client repeats it elsewhere and continues.
//! Every node can forward requests, so each one is bound to what its connection knew:
//!
//! - It is abandoned when the client disconnects, which clients do after a timeout.
//! - It is not forwarded if this node has lost the leadership that it had during the connection.
//! - EndTxn ends only the transaction to which the connection last added a participant.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::ids::ShardId;
use weft_cluster_kafka::transaction::coordinator_shard;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::{TransactionResult, TransactionalProducer};
use weft_proto::v1::{Error, ErrorCode};

use super::awaited_offsets::AwaitedOffsets;
use crate::context::RequestContext;

/// How long a connection forwards nothing after it has found a leadership lost, so that pipelined requests are rejected too. It must
/// forward later ones, because a client behind a load balancer cannot choose another node.
const REJECTION_PERIOD: Duration = Duration::from_millis(250);

/// Where a request may be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestScope {
    ThisNode,
    AnyNode,
}

/// The state to which the transactional requests of one connection are bound.
#[derive(Default)]
pub(crate) struct ConnectionBinding {
    /// Cancelled once the client can no longer receive responses.
    pub(crate) disconnected: CancellationToken,
    pub(crate) awaited_offsets: AwaitedOffsets,
    state: Mutex<BindingState>,
}

#[derive(Default)]
struct BindingState {
    /// By shard ID: whether this node led it at the connection's last request for it, or else when the connection was opened.
    led: Vec<bool>,
    rejects_until: Option<Instant>,
    /// The producer and the number of the last transaction that the connection has added to.
    transaction: Option<(TransactionalProducer, u64)>,
}

impl ConnectionBinding {
    pub(crate) fn new(view: &ClusterView) -> ConnectionBinding {
        let led = (0..view.registry.shards_total()).map(|shard| leads(view, ShardId(shard))).collect();
        let state = Mutex::new(BindingState { led, ..BindingState::default() });
        ConnectionBinding { disconnected: CancellationToken::new(), awaited_offsets: AwaitedOffsets::default(), state }
    }

    /// Returns where a request for a shard may be served.
    ///
    /// # Errors
    /// `NOT_OWNER` or `NOT_READY` if the client must send it again.
    pub(crate) fn scope(&self, view: &ClusterView, shard: Option<ShardId>) -> Result<RequestScope, Error> {
        view.registry.check_not_redirected()?;
        let shard = shard.ok_or_else(deposed)?;
        let leads = leads(view, shard);
        let mut state = self.state.lock();
        let has_led = state.led.get_mut(shard.0 as usize).is_some_and(|led| std::mem::replace(led, leads));
        if leads {
            return Ok(RequestScope::ThisNode);
        }

        let now = Instant::now();
        if has_led {
            state.rejects_until = Some(now + REJECTION_PERIOD);
        }
        if state.rejects_until.is_some_and(|until| now < until) { Err(deposed()) } else { Ok(RequestScope::AnyNode) }
    }

    /// Records the transaction of a successful `add`.
    pub(super) fn remember_transaction(&self, added: &TransactionResult) {
        self.state.lock().transaction =
            added.record.as_ref().and_then(|record| Some((record.producer?, record.number)));
    }

    /// Returns the number of the producer's transaction, if the connection knows one.
    pub(super) fn transaction_of(&self, producer: TransactionalProducer) -> Option<u64> {
        self.state.lock().transaction.filter(|(known, _)| *known == producer).map(|(_, number)| number)
    }

    pub(super) fn forget_transaction(&self) {
        self.state.lock().transaction = None;
    }
}

/// Runs an operation at the coordinator of a transactional ID or a group, for as long as its request is known to be current.
pub(super) async fn run_bound(
    context: &RequestContext,
    coordinator_key: &str,
    operation: impl Future<Output = Result<TransactionResult, Error>>,
) -> Result<TransactionResult, Error> {
    let shard = coordinator_shard(&context.view(), &context.namespace, coordinator_key);
    let scope = context.binding.scope(&context.view(), shard)?;
    let mut views = context.frontend.backends.view.clone();
    let lost = async { drop(views.wait_for(|view| !shard.is_some_and(|shard| leads(view, shard))).await) };
    tokio::select! {
        biased;
        () = context.binding.disconnected.cancelled() => Err(error(ErrorCode::OutcomeUnknown, "the client has disconnected")),
        () = lost, if scope == RequestScope::ThisNode => Err(deposed()),
        outcome = operation => outcome,
    }
}

fn leads(view: &ClusterView, shard: ShardId) -> bool {
    view.owner_of_shard(shard).is_some_and(|owner| owner.node == view.me)
}

fn deposed() -> Error {
    error(ErrorCode::NotOwner, "this node no longer leads the shard; send the request again")
}
