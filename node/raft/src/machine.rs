//! openraft's state machine over one of ours.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use weft_cluster_base::ids::NodeId;

use super::any::{AnyMachine, Made as Staged};
use super::convert::{log_id, position, stored_from_bytes, stored_to_bytes};
use super::types::{LogId, Response, SnapshotMeta, StoredMembership, TypeConfig};
use super::{Manifest, Metrics};
use weft_host::{BoxFuture, Host, Stage, Tasks};

/// A snapshot as openraft hands it around.
pub(super) struct Snapshot {
    /// At its sender.
    pub(super) manifest: Manifest,
    /// Keeps the sender's files.
    pin: Option<Box<dyn Send + Sync>>,
    /// At its receiver, if it has arrived; nothing stands for a state that the machine already has.
    staged: Option<Staged>,
}

impl Snapshot {
    /// Stands for a state that the machine already has.
    fn marker() -> Snapshot {
        Snapshot { manifest: Manifest { bytes: bytes::Bytes::new() }, pin: None, staged: None }
    }

    /// Whether there is nothing to send.
    pub(super) fn is_marker(&self) -> bool {
        self.pin.is_none() && self.staged.is_none()
    }
}

/// A write that a state machine has asked for.
type Write = BoxFuture<'static, io::Result<()>>;

type Made = openraft::Snapshot<super::types::Committed, u64, super::types::ReplicaAddress, Snapshot>;

struct Shared {
    host: Arc<dyn Host>,
    tasks: Tasks,
    metrics: Metrics,
    machine: Mutex<Box<dyn AnyMachine>>,
    /// Held while what is applied is written; taken before `machine`.
    writing: Arc<Mutex<()>>,
    /// The term of the last entry applied.
    term: watch::Sender<u64>,
    started: AtomicBool,
    /// What is committed waits for room on the disk.
    paused: watch::Sender<bool>,
    /// The replica stops.
    stopped: CancellationToken,
}

/// One of our state machines, as openraft sees it. Clones share it.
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
            started: AtomicBool::new(false),
            paused: watch::Sender::new(false),
            stopped,
        }))
    }

    /// Whether what is committed waits for room on the disk.
    pub(super) fn paused(&self) -> &watch::Sender<bool> {
        &self.0.paused
    }

    /// Has what is applied written while more is applied. There is one write at a time, so that a disk that is slower than
    /// the log holds the log up here.
    async fn write(&self, write: Write) {
        let alone = self.0.writing.clone().lock_owned().await;
        let shared = self.0.clone();
        self.0.tasks.spawn("cannot write applied entries", async move {
            written(&shared, write).await;
            drop(alone);
        });
    }

    /// Ends the process, and never returns: a replica that cannot apply what is committed must not go on as if it
    /// had. A task of the Host does it, since openraft's own are out of the simulated Host's reach.
    async fn end<T>(&self, reason: String) -> T {
        let host = self.0.host.clone();
        self.0.tasks.spawn("abort", async move { host.abort(&reason) });
        std::future::pending().await
    }

    /// From now on a snapshot is asked for by a replica that lags, not by the recovery.
    pub(super) fn started(&self) {
        self.0.started.store(true, Ordering::Release);
    }

    /// The term of the last entry applied, published when it grows.
    pub(super) fn term(&self) -> watch::Receiver<u64> {
        self.0.term.subscribe()
    }

    /// Brings a peer's snapshot here whole. The state is replaced only when openraft says so.
    pub(super) async fn stage(&self, from: NodeId, meta: &SnapshotMeta, manifest: Manifest) -> io::Result<Snapshot> {
        let Some(at) = meta.last_log_id.as_ref().map(position) else { return Ok(Snapshot::marker()) };
        let staged = {
            let machine = self.0.machine.lock().await;
            if machine.applied() >= Some(at) {
                return Ok(Snapshot::marker());
            }
            machine.stage(from, at, stored_to_bytes(&meta.last_membership), manifest)
        };
        Ok(Snapshot { staged: Some(staged.await?), ..Snapshot::marker() })
    }
}

/// Writes what is applied, however long the disk is full: nothing of it is forgotten, and the replica does not go far
/// without it.
async fn written(shared: &Shared, mut write: Write) {
    let mut pause = None;
    loop {
        match write.await {
            Ok(()) => return,
            // Its folder may be gone already.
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

/// A replica that waits for room on the disk, until it drops.
struct Pause<'a>(&'a Shared);

impl<'a> Pause<'a> {
    fn begin(shared: &'a Shared, error: &io::Error) -> Pause<'a> {
        let lack = weft_storage::lack(error);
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

    /// A marker only: the log may be purged as far as checkpoints reach, and a peer gets a manifest when it asks.
    async fn build_snapshot(&mut self) -> io::Result<Made> {
        let machine = self.0.machine.lock().await;
        Ok(Made { meta: meta_of(machine.as_ref())?, snapshot: Snapshot::marker() })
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
            // The state has it already.
            if machine.applied().is_some_and(|applied| at.index <= applied.index) {
                continue;
            }
            assert!(at.term >= term, "the terms of a log never go back");
            let response = match entry.payload {
                EntryPayload::Blank => {
                    machine.note(at, None);
                    Response::none()
                }
                EntryPayload::Membership(membership) => {
                    let stored = StoredMembership::new(Some(entry.log_id), membership);
                    machine.note(at, Some(stored_to_bytes(&stored)));
                    Response::none()
                }
                EntryPayload::Normal(command) => match Stage::Apply.run(|| machine.apply(at, command.body())) {
                    Ok(applied) => Response::new(applied),
                    Err(error) => return self.end(format!("apply committed entry {at}: {error}")).await,
                },
            };
            (term, last) = (at.term, Some(at));
            if let Some(responder) = responder {
                answers.push((responder, response));
            }
        }
        assert!(last.is_none() || machine.applied() == last, "a state knows what it has applied");
        // Proposers are answered only after readers can see what they proposed, and do not wait for the disk.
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

    /// openraft has accepted the snapshot: the vote was not stale, and what is committed here is older. It purges
    /// the log and appends only after this.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Snapshot) -> io::Result<()> {
        let Some(at) = meta.last_log_id.as_ref().map(position) else { return Ok(()) };
        // What is being written belongs to the state that goes.
        let _alone = self.0.writing.lock().await;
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

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Made>> {
        let (mut meta, taking) = {
            let machine = self.0.machine.lock().await;
            if machine.applied().is_none() {
                return Ok(None);
            }
            let started = self.0.started.load(Ordering::Acquire);
            (meta_of(machine.as_ref())?, started.then(|| machine.snapshot()))
        };
        let taken = match taking {
            Some(taking) => taking.await,
            None => return Ok(Some(Made { meta, snapshot: Snapshot::marker() })),
        };
        let (at, manifest, pin) = match taken {
            // To openraft any error is the replica's end. The sender makes nothing of a marker, and asks again.
            Err(error) if weft_storage::is_full(&error) => {
                return Ok(Some(Made { meta, snapshot: Snapshot::marker() }));
            }
            taken => taken?,
        };
        meta.last_log_id = Some(log_id(at));
        Ok(Some(Made { meta, snapshot: Snapshot { manifest, pin: Some(pin), staged: None } }))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use weft_cluster_base::ids::LogPosition;

    use super::*;
    use crate::{PinnedSnapshot, StateMachine};
    use weft_host::testing::{MemoryDisk, TestHost};

    /// Has something to write after each run of applies, and a disk that is full while it is told so.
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
        fn note(&mut self, _at: LogPosition, _membership: Option<Bytes>) {}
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
        fn stage(&self, _: NodeId, _: LogPosition, _: Bytes, _: Manifest) -> BoxFuture<'static, io::Result<()>> {
            unreachable!("nobody sends a snapshot")
        }
        fn install(&mut self, _: LogPosition, (): ()) -> BoxFuture<'_, io::Result<()>> {
            unreachable!("nobody sends a snapshot")
        }
    }

    fn machine(full: &Arc<AtomicBool>) -> (Machine, CancellationToken) {
        let host: Arc<dyn Host> = TestHost::new(MemoryDisk::default(), 1);
        let stopped = CancellationToken::new();
        let machine = Box::new(Full(full.clone()));
        (Machine::new(host.clone(), Tasks::new(host), Metrics::default(), machine, stopped.clone()), stopped)
    }

    #[tokio::test]
    async fn a_replica_goes_on_while_it_writes_and_waits_for_room_before_it_writes_more() {
        let full = Arc::new(AtomicBool::new(true));
        let (mut machine, _stopped) = machine(&full);
        let shared = machine.0.clone();
        machine.apply(futures::stream::empty()).await.expect("it is answered before it is written");
        {
            let mut more = std::pin::pin!(machine.apply(futures::stream::empty()));
            assert!(futures::poll!(more.as_mut()).is_pending(), "one write at a time");
            while !*shared.paused.borrow() {
                tokio::task::yield_now().await;
            }
            assert_eq!(shared.metrics.paused_groups.get(), 1);
            full.store(false, Ordering::Relaxed);
            more.await.expect("there is room in the end");
        }
        drop(shared.writing.lock().await);
        assert!(!*machine.paused().borrow());
        assert_eq!(shared.metrics.paused_groups.get(), 0);
    }

    #[tokio::test]
    async fn a_snapshot_that_a_full_disk_does_not_take_is_no_ones_end() {
        let (mut machine, _stopped) = machine(&Arc::default());
        machine.started();
        let made = machine.get_current_snapshot().await.expect("no error").expect("a marker");
        assert!(made.snapshot.is_marker());
    }

    #[tokio::test]
    async fn a_replica_that_stops_waits_no_longer() {
        let (mut machine, stopped) = machine(&Arc::new(AtomicBool::new(true)));
        machine.apply(futures::stream::empty()).await.expect("it is answered before it is written");
        let mut more = std::pin::pin!(machine.apply(futures::stream::empty()));
        assert!(futures::poll!(more.as_mut()).is_pending());
        stopped.cancel();
        more.await.expect("nobody waits for room any more");
    }
}
