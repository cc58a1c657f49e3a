//! The types that all groups share, and the runtime that openraft runs on.

use parking_lot::Mutex;
use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use weft_cluster_base::ids::NodeId;

use bytes::{Buf, Bytes};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::any::ErasedValue;
use super::ticks;
use super::watch::WatchChannel;
use weft_host::{Host, Stage};

openraft::declare_raft_types!(
    /// One configuration for the registry and for every shard.
    pub(super) TypeConfig:
        D = Command,
        R = Response,
        Node = ReplicaAddress,
        // One leader per term, and log ids of 16 bytes.
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = NodeRuntime,
);

pub(super) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(super) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(super) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(super) type Append = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(super) type Payload = openraft::alias::PayloadOf<TypeConfig>;
pub(super) type Membership = openraft::Membership<u64, ReplicaAddress>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Committed = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub(super) type Raft = openraft::Raft<TypeConfig, super::machine::Machine>;

/// The location of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaAddress {
    pub(super) node: NodeId,
}

/// A proposed command in the format of the log and the wire: an encoded `EntryPayload { command }`. Its bytes are
/// therefore copied only once, when it is proposed.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(Bytes);

/// The key of `EntryPayload.command`: field 1, length-delimited.
const COMMAND_KEY: u8 = 0x0a;

impl Command {
    /// Encodes a state machine's command directly into the payload.
    pub fn of(command: &impl Message) -> Command {
        let mut encoded = Command::head(command.encoded_len());
        command.encode_raw(&mut encoded);
        Command(encoded.into())
    }

    /// Wraps an already encoded command.
    pub(super) fn wrap(body: &[u8]) -> Command {
        let mut encoded = Command::head(body.len());
        encoded.extend_from_slice(body);
        Command(encoded.into())
    }

    /// Returns a buffer with the field key and length of a command of `bytes` bytes, and capacity for the command.
    fn head(bytes: usize) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(1 + prost::length_delimiter_len(bytes) + bytes);
        encoded.push(COMMAND_KEY);
        prost::encoding::encode_varint(bytes as u64, &mut encoded);
        encoded
    }

    /// The command's size in the log.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Returns the command if `encoded` is exactly one complete command field.
    pub(super) fn parse(encoded: &Bytes) -> Option<Command> {
        let command = Command(encoded.clone());
        command.split().map(|_| command)
    }

    /// The encoded payload.
    pub(super) fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// The state machine's command.
    pub(super) fn body(&self) -> Bytes {
        self.split().expect("validated on construction")
    }

    fn split(&self) -> Option<Bytes> {
        let mut rest = self.0.clone();
        if !rest.has_remaining() || rest.get_u8() != COMMAND_KEY {
            return None;
        }
        let bytes = prost::encoding::decode_varint(&mut rest).ok()?;
        (bytes == rest.len() as u64).then_some(rest)
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The state machine's result, which is taken once. The lock exists only because openraft requires `Sync`.
pub(super) struct Response(Mutex<Option<ErasedValue>>);

impl Response {
    /// The result of a command.
    pub(super) fn new(applied: ErasedValue) -> Response {
        Response(Mutex::new(Some(applied)))
    }

    /// The result of a blank or membership entry.
    pub(super) fn none() -> Response {
        Response(Mutex::new(None))
    }

    /// Returns the result, if there is one of type `A`.
    pub(super) fn take<A: 'static>(self) -> Option<A> {
        self.0.into_inner().and_then(|made| made.downcast::<A>().ok()).map(|applied| *applied)
    }
}

/// Returns the total size of the commands in `entries`.
pub(super) fn command_bytes(entries: &[Entry]) -> usize {
    let bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => command.bytes(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    entries.iter().map(bytes).sum()
}

thread_local! { static RNG: RefCell<Option<SmallRng>> = const { RefCell::new(None) }; }
/// The seed for threads that `seed` was not called on, such as other worker threads in production.
static SEED: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);

/// Seeds the random numbers of this thread from the host. In simulation all nodes run on one thread and the host's entropy
/// is itself drawn from the scenario's seed, so election timeouts are the same in every run.
pub(super) fn seed(host: &dyn Host) {
    let drawn = host.random_id();
    RNG.with(|rng| *rng.borrow_mut() = Some(SmallRng::seed_from_u64(drawn)));
    SEED.fetch_xor(drawn, Ordering::Relaxed);
}

/// tokio for openraft, with seeded random numbers, shared ticks and a cheaper watch channel.
#[derive(Debug)]
pub(super) struct NodeRuntime(TokioRuntime);

impl AsyncRuntime for NodeRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = openraft_rt_tokio::TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = openraft_rt_tokio::TokioMpsc;
    type Watch = WatchChannel;
    type Oneshot = openraft_rt_tokio::TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = openraft_rt_tokio::TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(Stage::Raft.of(future))
    }
    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }
    /// openraft uses this for ticks, and for a pause of one microsecond in which it batches the storage's completions.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        ticks::sleep(deadline - <Self::Instant as openraft::Instant>::now())
    }
    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }
    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }
    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }
    fn thread_rng() -> SmallRng {
        let drawn = RNG.with(|rng| rng.borrow_mut().as_mut().map(Rng::next_u64));
        let drawn = drawn.unwrap_or_else(|| SEED.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed));
        SmallRng::seed_from_u64(drawn)
    }
    fn new(threads: usize) -> Self {
        NodeRuntime(TokioRuntime::new(threads))
    }
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
