//! Reads on a follower. Applied events are committed, so a follower needs no lease to serve them. It rejects everything else with
//! `NOT_OWNER`, and the reader's node then turns to the leader.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_cluster_events::read_replica::is_readable;
use weft_cluster_events::rejections::elsewhere;
use weft_proto::v1::Error;

use super::replica::ShardReplica;

/// How long a new observer waits for the follower to reach the leader's position.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);
const CATCH_UP_POLL: Duration = Duration::from_millis(2);
/// How long a follower's disk may take for a read. Health reports cover only its writes.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The permission to read from a follower. It ends with the next snapshot, which replaces the files before the state: a read
/// between the two could mistake missing events for a gap, or aborted ones for committed.
#[derive(Clone, Copy)]
pub(super) struct FollowerRead {
    snapshots: u64,
}

impl FollowerRead {
    pub(super) fn begin(replica: &ShardReplica) -> Result<FollowerRead, Error> {
        let read = FollowerRead { snapshots: replica.segments.snapshots() };
        read.check(replica).map(|()| read)
    }

    /// Begins once the entry at `index` is applied, so that the reader sees every deletion that the leader had confirmed.
    pub(super) async fn begin_at(replica: &ShardReplica, index: u64) -> Result<FollowerRead, Error> {
        let read = FollowerRead::begin(replica)?;
        let caught_up = async {
            while replica.applied_index() < index {
                sleep(CATCH_UP_POLL).await;
            }
        };
        timeout(CATCH_UP_TIMEOUT, caught_up).await.map(|()| read).map_err(|_| elsewhere(None))
    }

    /// Runs a read, and discards its result unless the permission has lasted throughout.
    pub(super) async fn run<T>(
        self,
        replica: &ShardReplica,
        read: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let result = timeout(READ_TIMEOUT, read).await;
        self.check(replica)?;
        result.ok().and_then(Result::ok).ok_or_else(|| elsewhere(None))
    }

    pub(super) fn check(self, replica: &ShardReplica) -> Result<(), Error> {
        let view = replica.shared.view();
        let is_installing = replica.state().installing;
        let is_replaced =
            is_installing || replica.segments.snapshots() != self.snapshots || replica.gone.is_cancelled();
        let group = replica.group().filter(|_| !is_replaced && is_readable(&view, replica.shard, view.me));
        group.ok_or_else(|| elsewhere(None))?.record_reader();
        Ok(())
    }
}

impl ShardReplica {
    pub(super) fn applied_index(&self) -> u64 {
        self.state().shard.applied().map_or(0, |at| at.index)
    }

    /// Resolves when this replica may no longer serve readers as a follower.
    pub(super) async fn until_unreadable(&self) {
        let _waiting = self.group().map(|group| group.hold_reader());
        let mut views = self.shared.view.clone();
        let unreadable = async { views.wait_for(|view| !is_readable(view, self.shard, view.me)).await.is_ok() };
        self.gone.run_until_cancelled(unreadable).await;
    }
}
