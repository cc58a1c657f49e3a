//! Implements openraft's state machine trait on a Weft `StateMachine`.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{Mutex, oneshot, watch};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::NodeId;

use super::any::{AnyMachine, ErasedValue as Staged};
use super::convert::{log_id, position, stored_from_bytes, stored_to_bytes};
use super::types::{LogId, Response, SnapshotMeta, StoredMembership, TypeConfig};
use super::{EncodedManifest, Metrics, PinnedSnapshot};
use weft_host::{BoxFuture, Host, Stage, Tasks};

/// The snapshot data that is passed through openraft.
pub(super) struct Snapshot {
    /// The received snapshot. `None` if the state machine already has this state.
    staged: Option<Staged>,
}

impl Snapshot {
    /// An empty snapshot that only marks a position which the state machine has already reached.
    fn marker() -> Snapshot {
        Snapshot { staged: None }
    }
}

/// A write returned by `StateMachine::write`.
type Write = BoxFuture<'static, io::Result<()>>;

type OpenraftSnapshot = openraft::Snapshot<super::types::Committed, u64, super::types::ReplicaAddress, Snapshot>;

struct Shared {
    host: Arc<dyn Host>,
    tasks: Tasks,
    metrics: Metrics,
    machine: Mutex<Box<dyn AnyMachine>>,
    /// Held while applied data is being written. Lock it before `machine`.
    writing: Arc<Mutex<()>>,
    /// The term of the last entry applied.
    term: watch::Sender<u64>,
    /// Whether applying is paused because the disk is full.
    paused: watch::Sender<bool>,
    /// Cancelled when the replica stops.
    stopped: CancellationToken,
}

/// Adapts a Weft state machine to openraft. Clones share the state.
#[derive(Clone)]
pub(super) struct Machine(Arc<Shared>);

impl Machine {
    pub(super) fn new(
        host: Arc<dyn Host>,
        tasks: Tasks,
        metrics: Metrics,
        machine: Box<dyn AnyMachine>,
        stopped: CancellationToken,
    ) -> Machine {
        let term = machine.applied().map_or(0, |at| at.term);
        Machine(Arc::new(Shared {
            host,
            tasks,
            metrics,
            machine: Mutex::new(machine),
            writing: Arc::default(),
            term: watch::Sender::new(term),
            paused: watch::Sender::new(false),
            stopped,
        }))
    }

    /// Whether applying is paused because the disk is full.
    pub(super) fn paused(&self) -> &watch::Sender<bool> {
        &self.0.paused
    }

    /// Starts a write in the background, so that applying can continue. Waits for the previous write first, which
    /// applies backpressure if the disk is slower than the log.
    async fn write(&self, write: Write) {
        let exclusive = self.0.writing.clone().lock_owned().await;
        let shared = self.0.clone();
        self.0.tasks.spawn("raft apply write", async move {
            write_with_retries(&shared, write).await;
            drop(exclusive);
        });
    }

    /// Aborts the process, because a replica that cannot apply a committed entry must not continue. The abort runs in a
    /// `Host` task, because the simulated host does not control openraft's tasks.
    async fn abort<T>(&self, reason: String) -> T {
        let host = self.0.host.clone();
        self.0.tasks.spawn("abort", async move { host.abort(&reason) });
        std::future::pending().await
    }

    /// Captures the current state for a replica that is too far behind.
    ///
    /// # Errors
    /// Buffered data cannot be written, for example because the disk is full.
    pub(super) async fn take_snapshot(&self) -> io::Result<(SnapshotMeta, PinnedSnapshot)> {
        let exclusive = self.0.writing.clone().lock_owned().await;
        let (meta, taking) = {
            let machine = self.0.machine.lock().await;
            (meta_of(machine.as_ref())?, machine.snapshot())
        };
        // In a task, so that the lock covers the whole write even if this future is dropped.
        let (done, taken) = oneshot::channel();
        self.0.tasks.spawn("raft snapshot", async move {
            drop(done.send(taking.await));
            drop(exclusive);
        });
        Ok((meta, taken.await.map_err(io::Error::other)??))
    }

    /// Watches the term of the last applied entry.
    pub(super) fn term(&self) -> watch::Receiver<u64> {
        self.0.term.subscribe()
    }

    /// Receives a peer's snapshot completely. The state is replaced only when openraft calls `install_snapshot`.
    pub(super) async fn stage(
        &self,
        from: NodeId,
        meta: &SnapshotMeta,
        manifest: EncodedManifest,
    ) -> io::Result<Snapshot> {
        let Some(at) = meta.last_log_id.as_ref().map(position) else { return Ok(Snapshot::marker()) };
        let staged = {
            let machine = self.0.machine.lock().await;
            if machine.applied() >= Some(at) {
                return Ok(Snapshot::marker());
            }
            machine.stage(from, at, stored_to_bytes(&meta.last_membership), manifest)
        };
        Ok(Snapshot { staged: Some(staged.await?) })
    }
}

/// Writes applied data, retrying for as long as the disk is full. The data stays buffered meanwhile, and applying stops
/// once the next write is due.
async fn write_with_retries(shared: &Shared, mut write: Write) {
    let mut pause = None;
    loop {
        match write.await {
            Ok(()) => return,
            // The replica's directory may already be deleted.
            Err(_) if shared.stopped.is_cancelled() => return,
            Err(error) if weft_storage::is_full(&error) => {
                pause.get_or_insert_with(|| Pause::begin(shared, &error));
            }
            Err(error) => shared.host.abort(&format!("cannot write applied entries: {error}")),
        }
        tokio::select! {
            biased;
            () = shared.stopped.cancelled() => return,
            () = tokio::time::sleep(weft_storage::FULL_PAUSE) => {}
        }
        let Some(again) = shared.machine.lock().await.write() else { return };
        write = again;
    }
}

/// Marks the replica as paused on a full disk until it is dropped.
struct Pause<'a>(&'a Shared);

impl<'a> Pause<'a> {
    fn begin(shared: &'a Shared, error: &io::Error) -> Pause<'a> {
        let lack = weft_storage::describe_shortage(error);
        tracing::error!(%error, lack, "a replica has paused applying entries");
        shared.paused.send_replace(true);
        shared.metrics.paused_groups.inc();
        Pause(shared)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.paused.send_replace(false);
        self.0.metrics.paused_groups.dec();
    }
}

fn meta_of(machine: &dyn AnyMachine) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: machine.applied().map(log_id),
        last_membership: stored_from_bytes(&machine.membership())?,
    })
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = Snapshot;

    /// Builds only a marker, which lets openraft purge the log. A real snapshot is taken when a peer needs one.
    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        let machine = self.0.machine.lock().await;
        Ok(OpenraftSnapshot { meta: meta_of(machine.as_ref())?, snapshot: Snapshot::marker() })
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let machine = self.0.machine.lock().await;
        Ok((machine.applied().map(log_id), stored_from_bytes(&machine.membership())?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut machine = self.0.machine.lock().await;
        let mut answers = Vec::new();
        let mut last = None;
        let mut term = *self.0.term.borrow();
        while let Some((entry, responder)) = entries.try_next().await? {
            let at = position(&entry.log_id);
            // The checkpoint or snapshot already includes this entry.
            if machine.applied().is_some_and(|applied| at.index <= applied.index) {
                continue;
            }
            assert!(at.term >= term, "terms in a log must not decrease");
            let response = match entry.payload {
                EntryPayload::Blank => {
                    machine.apply_raft_entry(at, None);
                    Response::none()
                }
                EntryPayload::Membership(membership) => {
                    let stored = StoredMembership::new(Some(entry.log_id), membership);
                    machine.apply_raft_entry(at, Some(stored_to_bytes(&stored)));
                    Response::none()
                }
                EntryPayload::Normal(command) => match Stage::Apply.run(|| machine.apply(at, command.body())) {
                    Ok(applied) => Response::new(applied),
                    Err(error) => return self.abort(format!("apply committed entry {at}: {error}")).await,
                },
            };
            (term, last) = (at.term, Some(at));
            if let Some(responder) = responder {
                answers.push((responder, response));
            }
        }
        assert!(last.is_none() || machine.applied() == last, "the state machine must report the last applied position");
        // Respond to proposers only after readers can see their entries, but without waiting for the segment write.
        machine.publish();
        let write = machine.write();
        drop(machine);
        for (responder, response) in answers {
            responder.send(response);
        }
        self.0.term.send_if_modified(|last| std::mem::replace(last, term) != term);
        if let Some(write) = write {
            self.write(write).await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    /// Called once openraft has accepted the snapshot: the vote is current and the local commit position is older.
    /// openraft purges the log and resumes appending only after this returns.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Snapshot) -> io::Result<()> {
        let Some(at) = meta.last_log_id.as_ref().map(position) else { return Ok(()) };
        // Wait for the write in progress, which belongs to the state that is being replaced.
        let _exclusive = self.0.writing.lock().await;
        let mut machine = self.0.machine.lock().await;
        if machine.applied() >= Some(at) {
            return Ok(());
        }
        let staged = snapshot.staged.ok_or_else(|| io::Error::other("a snapshot without its state"))?;
        machine.install(at, staged).await?;
        machine.publish();
        if machine.applied() != Some(at) {
            return Err(io::Error::other("the state machine is not at the snapshot it installed"));
        }
        self.0.metrics.snapshots_installed.inc();
        self.0.term.send_if_modified(|term| std::mem::replace(term, at.term) != at.term);
        Ok(())
    }

    /// Returns a marker. openraft calls this on the task that applies entries, so `snapshots` takes the real snapshot.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        let marker = self.build_snapshot().await?;
        Ok(marker.meta.last_log_id.is_some().then_some(marker))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use bytes::Bytes;
    use weft_cluster_base::ids::LogPosition;

    use super::*;
    use crate::StateMachine;
    use weft_host::testing::{MemoryDisk, TestHost};

    /// A state machine that always has a write due, which fails with a full disk while the flag is set.
    struct Full(Arc<AtomicBool>);

    impl StateMachine for Full {
        type Applied = ();
        type Staged = ();

        fn applied(&self) -> Option<LogPosition> {
            Some(LogPosition { term: 1, index: 1 })
        }
        fn membership(&self) -> Bytes {
            Bytes::new()
        }
        fn apply(&mut self, _at: LogPosition, _command: Bytes) -> io::Result<()> {
            unreachable!("nothing is applied here")
        }
        fn apply_raft_entry(&mut self, _at: LogPosition, _membership: Option<Bytes>) {}
        fn publish(&mut self) {}
        fn write(&self) -> Option<Write> {
            let full = self.0.clone();
            Some(Box::pin(async move {
                if full.load(Ordering::Relaxed) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
            }))
        }
        fn snapshot(&self) -> BoxFuture<'static, io::Result<PinnedSnapshot>> {
            Box::pin(async { Err(io::ErrorKind::StorageFull.into()) })
        }
        fn stage(&self, _: NodeId, _: LogPosition, _: Bytes, _: EncodedManifest) -> BoxFuture<'static, io::Result<()>> {
            unreachable!("the tests send no snapshot")
        }
        fn install(&mut self, _: LogPosition, (): ()) -> BoxFuture<'_, io::Result<()>> {
            unreachable!("the tests send no snapshot")
        }
    }

    fn machine(full: &Arc<AtomicBool>) -> (Machine, CancellationToken) {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let stopped = CancellationToken::new();
        let machine = Box::new(Full(full.clone()));
        (Machine::new(host.clone(), Tasks::new(host), Metrics::default(), machine, stopped.clone()), stopped)
    }

    #[tokio::test]
    async fn full_disk_pauses_apply_at_second_write() {
        let full = Arc::new(AtomicBool::new(true));
        let (mut machine, _stopped) = machine(&full);
        let shared = machine.0.clone();
        machine.apply(futures::stream::empty()).await.expect("apply returns before the write finishes");
        {
            let mut more = std::pin::pin!(machine.apply(futures::stream::empty()));
            assert!(futures::poll!(more.as_mut()).is_pending(), "one write at a time");
            while !*shared.paused.borrow() {
                tokio::task::yield_now().await;
            }
            assert_eq!(shared.metrics.paused_groups.get(), 1);
            full.store(false, Ordering::Relaxed);
            more.await.expect("apply resumes once there is space");
        }
        drop(shared.writing.lock().await);
        assert!(!*machine.paused().borrow());
        assert_eq!(shared.metrics.paused_groups.get(), 0);
    }

    #[tokio::test]
    async fn a_full_disk_fails_the_snapshot_but_not_the_replica() {
        let (mut machine, _stopped) = machine(&Arc::default());
        machine.get_current_snapshot().await.expect("an error would stop the replica").expect("a marker");
        assert!(machine.take_snapshot().await.is_err_and(|error| weft_storage::is_full(&error)));
    }

    #[tokio::test]
    async fn a_replica_that_stops_waits_no_longer() {
        let (mut machine, stopped) = machine(&Arc::new(AtomicBool::new(true)));
        machine.apply(futures::stream::empty()).await.expect("apply returns before the write finishes");
        let mut more = std::pin::pin!(machine.apply(futures::stream::empty()));
        assert!(futures::poll!(more.as_mut()).is_pending());
        stopped.cancel();
        more.await.expect("stopping ends the wait for space");
    }
}
