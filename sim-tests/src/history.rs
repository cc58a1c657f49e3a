//! The ordered record of everything that clients and the harness observed in a run.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

use crate::guarantees::p16_transactions::TransactionHistory;
use crate::mix::Activity;
use crate::plan::Expectation;
use crate::trace;
use crate::workload::kafka::history::KafkaHistory;
use crate::workload::progress::Operation;

/// One observation in the history.
#[derive(Clone, Debug, Serialize)]
pub struct Entry {
    /// Simulated microseconds since the start.
    pub at_us: u64,
    /// The observer: a client, an instance or the harness.
    pub who: String,
    /// The observation.
    #[serde(flatten)]
    pub what: HistoryEvent,
}

/// A partition of the workload's topic, and an offset in it.
pub type LogPosition = (u32, u64);

/// Identifies a delivery of an event within an epoch as (dispatch, attempt). Greater values were dispatched later.
pub type DeliveryOrder = (u32, u32);

/// The kinds of history entries. `id` is an event's number, which is unique in the history.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub enum HistoryEvent {
    /// A fault began or ended, or a process started or exited.
    Fault { text: String },
    /// The plan's expectation applies from here on.
    Expecting { expects: Expectation },
    /// The client of one node began, or completed, a round of an operation.
    Progress { node: usize, operation: Operation },
    /// An operator completed an action.
    Operated { action: Activity, subject: String },
    /// An operator is about to add partitions to a topic, which moves its keys.
    AddingPartitions { topic: String },
    /// A client got an error that no other entry records, and that it did not provoke.
    ClientError { error: String },
    /// The history of the Kafka producers and their group.
    KafkaGroups {
        #[serde(skip)]
        history: Arc<KafkaHistory>,
    },
    /// The history of the Kafka transactions.
    Transactions {
        #[serde(skip)]
        history: Arc<TransactionHistory>,
    },
    /// A backup that began at `began_us` was restored. `contents` describes the copy as other entries describe the cluster at the end,
    /// with an `AckOk` for each event that the group has passed.
    Restored { backup: usize, began_us: u64, warnings: Vec<String>, contents: Vec<HistoryEvent> },
    /// A publish was sent for the first time.
    PublishInvoke { id: u64, key: String, idempotent: bool },
    /// The publish has a receipt.
    PublishOk { id: u64, partition: u32, offset: u64, epoch: u64, fsynced: Vec<String>, duplicate: bool },
    /// The publish certainly had no effect.
    PublishFail { id: u64, error: String },
    /// The publish may or may not have taken effect.
    PublishUnknown { id: u64, error: String },
    /// An observer saw an event.
    Observed { partition: u32, offset: u64, epoch: u64, id: u64, intact: bool },
    /// A consumer of the group received an event.
    Delivered { partition: u32, offset: u64, epoch: u64, given: DeliveryOrder, id: u64, key: String, intact: bool },
    /// A shard leader sent a consumer of the group an attempt other than the first.
    Redispatched { partition: u32, offset: u64, epoch: u64, given: DeliveryOrder },
    /// A consumer left the group gracefully, so its unacked events go to other consumers.
    Left,
    /// A consumer sent an ack.
    AckInvoke { partition: u32, offset: u64, epoch: u64 },
    /// A consumer dead-lettered an event, or sent a nack that may do so.
    GivenUp { partition: u32, offset: u64, epoch: u64 },
    /// An event found in the dead-letter topic at the end, with its original position.
    Parked { partition: u32, offset: u64, id: u64, intact: bool },
    /// An event that need not have reached a consumer, because of the filter, its TTL or its failures.
    Spared { partition: u32, offset: u64 },
    /// A delayed event's ticket resolved to this offset.
    Fired { id: u64, partition: u32, offset: u64 },
    /// The number of events that the group counts as expired at the end.
    Expired { events: u64 },
    /// A publisher's receipt reported that the group acked or dead-lettered its event.
    Handled { id: u64, partition: u32, offset: u64, parked: bool },
    /// The ack is committed.
    AckOk { partition: u32, offset: u64, epoch: u64 },
    /// The ack was rejected, or its outcome is unknown.
    AckFail { partition: u32, offset: u64, epoch: u64, error: String },
    /// A worker began a slow job.
    JobBegan { partition: u32, offset: u64, key: String, attempt: u32 },
    /// The job ended, and is acked next.
    JobEnded { partition: u32, offset: u64 },
    /// A registry write was sent: create or delete the topic `name`.
    RegistryInvoke { call: u64, name: String, create: bool },
    /// The registry write took effect. `topic` is the ID of the created topic.
    RegistryOk { call: u64, topic: u32 },
    /// The registry write was rejected: it created an existing topic or deleted a missing one.
    RegistryRefused { call: u64 },
    /// The registry write may or may not have taken effect.
    RegistryUnknown { call: u64, error: String },
    /// A call was sent, which the instance is to work on for `work_ms`. A `timeout_ms` of 0 means no deadline.
    CallInvoke { call: u64, idempotent: bool, work_ms: u64, timeout_ms: u64 },
    /// An instance began to run the call.
    CallRan { call: u64, instance: String },
    /// The instance saw the call's cancellation.
    CallCancelled { call: u64 },
    /// The client received an instance's response.
    CallOk { call: u64 },
    /// The call certainly did not run.
    CallFail { call: u64, error: String },
    /// The call may or may not have run.
    CallUnknown { call: u64, error: String },
    /// A Thrift client has written a oneway call, which ends after `bytes` bytes of its connection.
    OnewayWritten { call: u64, client: SocketAddr, bytes: u64 },
    /// A node has closed a Thrift client's socket in both directions, after reading `bytes` bytes from it.
    ThriftClosed { client: SocketAddr, bytes: u64 },
    /// An instance of the owned service began one run of a call or an event, with these `weft-slot` and `weft-epoch` headers.
    KeyBegan { run: u64, call: u64, key: String, slot: u32, epoch: u64 },
    /// The run ended. `written` is the key's new count, or `None` if the store rejected a stale epoch.
    KeyEnded { run: u64, key: String, written: Option<u64> },
    /// An ack of one event with `outputs` outputs was sent. `ack` numbers the attempts to process any event.
    OutputsInvoke { ack: u64, topic: String, partition: u32, offset: u64, outputs: u32 },
    /// The ack with outputs took effect.
    OutputsOk { ack: u64 },
    /// The ack with outputs certainly had no effect.
    OutputsFail { ack: u64, error: String },
    /// An event that its group has acked at the end.
    InputAcked { topic: String, partition: u32, offset: u64 },
    /// An output in the final log, which is recorded in order. `index` is its position among the ack's outputs.
    OutputStored { ack: u64, index: u32, topic: String, partition: u32, key: String },
    /// A value with a time to live, which was sent at `sent_us`, has a receipt.
    ValueWritten { key: String, offset: u64, ttl_us: u64, sent_us: u64 },
    /// A lookup that began at `began_us` returned the value with this offset, or none. No client deletes the key.
    ValueRead { key: String, offset: Option<u64>, began_us: u64 },
    /// A watch of all keys received a value or a tombstone. It runs until all values have expired.
    ValueWatched { key: String, offset: u64, is_deleted: bool },
    /// A client has just checked that it holds the lock.
    LockHeld { token: u64 },
    /// A request with the idempotency key `key` was sent.
    KeyedInvoke { request: u64, key: u64, idempotent: bool },
    /// The request got the response of a run, or `OUTCOME_UNKNOWN`.
    KeyedOutcome { request: u64, run: Option<u64> },
    /// An instance began a run of the keyed or queued call with this idempotency key.
    DurableBegan { key: u64, run: u64 },
    /// The run ended.
    DurableEnded { key: u64, run: u64 },
    /// A node accepted a queued call whose `weft-key` is `order`.
    QueuedAccepted { key: u64, order: u64, idempotent: bool },
    /// The state of a queued call at the end, and the run that its response comes from.
    QueuedEnded { key: u64, state: String, run: Option<u64> },
    /// A node reported that the cluster tolerates a failure, so the harness kills `victim`.
    Challenged { claimed_by: String, victim: String },
    /// The registry committed a write that was sent after the challenge.
    RegistryResumed,
    /// The number of members that a node reports.
    Members { node: String, known: u32 },
    /// A shard's leader and epoch, as one node reports them.
    Owner { node: String, shard: u32, owner: String, epoch: u64 },
    /// A node's copy of the registry at an index: the ids of all topics.
    Copy { node: String, index: u64, topics: Vec<u32> },
    /// A sample of one of a node's gauges or counters.
    Gauge { node: String, name: String, value: i64 },
    /// An event of the final log, as an observer reads it from the shard leaders.
    Final { partition: u32, offset: u64, epoch: u64, id: u64, key: String, intact: bool },
    /// An event of the final log, as stored on one node's disk.
    OnDisk { node: String, partition: u32, offset: u64, id: u64, digest: u64 },
}

/// The history of one run. Clones share it.
#[derive(Clone, Default)]
pub struct History {
    entries: Arc<Mutex<Vec<Entry>>>,
}

impl History {
    /// Records an observation of `who` at the current simulated time. Call it on a simulated host.
    pub fn add(&self, who: &str, what: HistoryEvent) {
        let at_us = turmoil::sim_elapsed().unwrap_or_default().as_micros() as u64;
        trace::note(&format!("{who} {what:?}"));
        self.add_at(at_us, who, what);
    }

    /// Records an observation with an explicit time, for the harness, which runs outside the simulated hosts.
    pub fn add_at(&self, at_us: u64, who: &str, what: HistoryEvent) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.push(Entry { at_us, who: who.to_owned(), what });
    }

    /// Returns a copy of all entries so far.
    pub fn entries(&self) -> Vec<Entry> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether a matching observation was recorded at or after `since_us`.
    pub(crate) fn has_since(&self, since_us: u64, is_wanted: impl Fn(&HistoryEvent) -> bool) -> bool {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.iter().any(|entry| entry.at_us >= since_us && is_wanted(&entry.what))
    }

    /// Writes all entries as JSON lines.
    pub fn write(&self, path: &Path) -> std::io::Result<()> {
        let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
        for entry in self.entries() {
            serde_json::to_writer(&mut file, &entry)?;
            file.write_all(b"\n")?;
        }
        file.flush()
    }
}

/// Returns the event ID at each position of the final log, as the shard leaders serve it.
pub fn final_log(entries: &[Entry]) -> BTreeMap<LogPosition, u64> {
    let finals = entries.iter().filter_map(|entry| match entry.what {
        HistoryEvent::Final { partition, offset, id, .. } => Some(((partition, offset), id)),
        _ => None,
    });
    finals.collect()
}

/// Returns the topics whose keys may have moved. A key has no order between its old and its new partition.
pub fn grown_topics(entries: &[Entry]) -> Vec<&str> {
    let topics = entries.iter().filter_map(|entry| match &entry.what {
        HistoryEvent::AddingPartitions { topic } => Some(topic.as_str()),
        _ => None,
    });
    topics.collect()
}
