//! Mirrors: read-only copies of another cluster's topics, with the same offsets. ADR 037 explains the design.
//!
//! A mirror works in rounds. In each, its [`MirrorSource`] takes a cut and copies the events up to it into the [`Standby`], which
//! hides them. The round then stores a [`Checkpoint`] with the groups, timers and services at the cut, and reveals its events.
//! A cut is partial if a topic has not reached it in time. [`promote()`] restores a checkpoint and makes the topics writable.
//!
//! All progress is in the standby. After any failure, a process attaches again and starts from there.

mod checkpoint;
mod checkpoint_log;
mod comparison;
mod copied_cut;
mod definitions;
mod deleted_topics;
mod described_cut;
mod drain;
mod fence;
mod group_ids;
mod kafka_members;
mod lease;
mod partition_copy;
mod pending_cut;
mod process;
mod producers;
mod promote;
mod redirect;
mod rejoin;
mod reversal;
mod round_result;
mod running_calls;
mod session;
mod standby;
mod switch_checks;
mod target_checks;
mod topic_copies;
mod weft_source;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{ChangeMirrorRequest, ChangeMirrorResponse, MirrorSelection, MirrorStatus, SwitchId};
use weft_sdk::Client;

use crate::api;
use crate::callbacks::WaitNotice;
use crate::error::Error;
pub use crate::format::manifest::{KafkaOffset, KafkaOffsets};
pub use checkpoint::Checkpoint;
pub use comparison::ComparedCounts;
pub use copied_cut::{CopiedCut, CopyBudget};
pub use process::{cancel, run, switch};
pub use promote::{PromoteOptions, PromoteReport, PromotedCounts, promote};
pub use redirect::RedirectedClients;
pub use standby::{SourceTopic, Standby, StandbyTopic};
pub use weft_source::WeftSource;
pub use writer::PartitionWriter;

/// The cluster that a mirror copies.
pub trait MirrorSource {
    /// Returns the cluster's kind and ID, such as `weft:5904de866606ad00`. A mirror stops if they change.
    fn identity(&mut self) -> impl Future<Output = Result<String, Error>>;

    /// Returns the state that a switch verifies. Call [`Self::identity`] first.
    fn state(&mut self) -> impl Future<Output = Result<SourceState, Error>>;

    /// Takes a cut, and copies its events within [`Standby::copy_budget`]. A topic's failure is part of the result.
    /// [`Error::Stopped`] ends the mirror, and other errors are retried.
    fn copy(&mut self, standby: &Standby) -> impl Future<Output = Result<CopiedCut, Error>>;

    /// Stops writes for a planned switch. Consumers and durable calls get the time `drain` to finish.
    fn stop_writes(&mut self, switch: &SwitchId, drain: Duration) -> impl Future<Output = Result<(), Error>>;

    /// Checks that nothing has been written since the last cut.
    fn confirm_stopped(&mut self, switch: &SwitchId) -> impl Future<Output = Result<(), Error>>;

    /// Stops writes at once, after an unplanned promotion.
    fn fence(&mut self, switch: &SwitchId) -> impl Future<Output = Result<(), Error>>;

    /// Undoes [`Self::stop_writes`]. Without `switch`, whichever switch has stopped them.
    fn resume_writes(&mut self, switch: Option<&SwitchId>) -> impl Future<Output = Result<(), Error>>;

    /// Returns the source if it is a Weft cluster. Only such a one can hand over its clients, and become a standby.
    fn as_weft(&mut self) -> Option<&mut WeftSource> {
        None
    }
}

/// The result of [`MirrorSource::state`].
pub struct SourceState {
    /// The topics to copy, as `NAMESPACE/NAME`.
    pub topics: Vec<String>,
    /// Whether a switch has restricted writes. `None` for a source that only its operator can stop.
    pub is_read_only: Option<bool>,
    /// For such a source, the end offset of each partition, by `NAMESPACE/NAME` and index.
    pub ends: BTreeMap<(String, u32), u64>,
}

/// Checks that the standby protects events as well as the source does. Only the caller can connect without credentials.
pub type AccessCheck = Arc<dyn Fn() -> BoxFuture<'static, Result<(), Error>> + Send + Sync>;

/// The options of a mirror's process.
#[derive(Clone)]
pub struct MirrorOptions {
    /// The mirror's name in the standby.
    pub name: String,
    /// The source's selection of topics, which the standby stores for [`stored_selection`].
    pub selection: MirrorSelection,
    /// The minimum time between the starts of two rounds, and the least time that a round spends on backlogs.
    pub interval: Duration,
    /// How long a switch waits for consumers, for keyed and queued calls, and for open Kafka transactions.
    pub drain: Duration,
    /// Lets a new mirror of a Weft cluster write to a cluster that has its own topics.
    pub allows_own_topics: bool,
    /// Runs before the process first attaches, once both clusters have responded.
    pub check_access: AccessCheck,
    /// Receives messages for the operator.
    pub on_notice: WaitNotice,
    /// Ends [`run`], or cancels a [`switch`] that has not reached its promotion.
    pub stop: CancellationToken,
}

impl Default for MirrorOptions {
    fn default() -> MirrorOptions {
        MirrorOptions {
            name: "default".into(),
            selection: MirrorSelection::default(),
            interval: Duration::from_secs(2),
            drain: Duration::from_secs(10),
            allows_own_topics: false,
            check_access: Arc::new(|| async { Ok(()) }.boxed()),
            on_notice: Arc::new(|_| ()),
            stop: CancellationToken::new(),
        }
    }
}

/// Returns the selection with which a mirror last ran. It is empty if there is no such mirror.
///
/// # Errors
/// The standby does not respond.
pub async fn stored_selection(target: &Client, name: &str) -> Result<MirrorSelection, Error> {
    Ok(MirrorHandle::new(target, name).status().await?.and_then(|status| status.selection).unwrap_or_default())
}

/// Deletes a mirror, and with `with_topics` the topics that are still read-only.
///
/// # Errors
/// The mirror is unknown, or has such topics and `with_topics` is not set.
pub async fn delete(target: &Client, name: &str, with_topics: bool) -> Result<(), Error> {
    MirrorHandle::new(target, name).change(Change::Delete(with_topics)).await.map(drop)
}

/// Sends the requests for one mirror.
#[derive(Clone)]
struct MirrorHandle {
    client: Client,
    name: String,
    /// 0 unless this process copies.
    holder: u64,
    /// When the running round began, or last wrote to the standby. `None` between rounds.
    progressed_at: watch::Sender<Option<Instant>>,
}

impl MirrorHandle {
    fn new(client: &Client, name: &str) -> MirrorHandle {
        MirrorHandle {
            client: client.clone(),
            name: name.to_owned(),
            holder: 0,
            progressed_at: watch::Sender::default(),
        }
    }

    fn record_progress(&self) {
        self.progressed_at.send_replace(Some(Instant::now()));
    }

    async fn change(&self, change: Change) -> Result<ChangeMirrorResponse, Error> {
        let request = ChangeMirrorRequest { name: self.name.clone(), holder: self.holder, change: Some(change) };
        Ok(api::change_mirror(&self.client, request).await?)
    }

    async fn switch_id(&self, epoch: u64) -> Result<SwitchId, Error> {
        let standby_cluster_id = self.client.cluster().status().await?.cluster_id;
        Ok(SwitchId { standby_cluster_id, mirror: self.name.clone(), epoch })
    }

    /// Returns `None` if the mirror does not exist.
    async fn status(&self) -> Result<Option<MirrorStatus>, Error> {
        let request = ChangeMirrorRequest { name: self.name.clone(), ..ChangeMirrorRequest::default() };
        Ok(api::change_mirror(&self.client, request).await?.mirror)
    }
}
