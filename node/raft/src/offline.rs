//! Reads and modifies the log of a replica that is not running, for recovery from quorum loss on a stopped node's data
//! directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use tokio::sync::oneshot;
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_cluster_membership::quorum::Members;
use weft_storage::{GroupLog, LogEntry, StoredVote, WriteCallback};

use super::convert::{payload_from_bytes, payload_to_bytes, stored_from_bytes};
use super::types::{Command, Membership, Payload, ReplicaAddress};

/// The number of bytes of entries read at a time.
const READ_BYTES: usize = 4 << 20;

/// A decoded log entry.
pub enum LoggedEntry {
    /// A state machine command.
    Command(Bytes),
    /// A new membership.
    Members(Members),
    /// A blank entry, as written by a new leader.
    Blank,
}

/// Reads all entries that a log has, in order.
///
/// # Errors
/// Fails if the log is corrupt or `each` fails.
pub async fn read(log: &GroupLog, mut each: impl FnMut(LogPosition, LoggedEntry) -> io::Result<()>) -> io::Result<()> {
    let state = log.state();
    let end = state.last.map_or(0, |last| last.index + 1);
    let mut from = state.purged.map_or(0, |purged| purged.index + 1);
    while from < end {
        let entries = log.read(from..end, READ_BYTES).await?;
        let Some(last) = entries.last() else { break };
        from = last.at.index + 1;
        for entry in &entries {
            each(entry.at, decode(entry)?)?;
        }
    }
    Ok(())
}

/// Decodes a stored entry.
///
/// # Errors
/// Fails if the payload is not a valid entry.
pub fn decode(entry: &LogEntry) -> io::Result<LoggedEntry> {
    Ok(match payload_from_bytes(&entry.payload)? {
        EntryPayload::Blank => LoggedEntry::Blank,
        EntryPayload::Normal(command) => LoggedEntry::Command(command.body()),
        EntryPayload::Membership(membership) => LoggedEntry::Members(members(&membership)),
    })
}

/// Encodes a state machine command as an entry.
pub fn command_entry(at: LogPosition, command: &Bytes) -> LogEntry {
    LogEntry { at, payload: payload_to_bytes(&EntryPayload::Normal(Command::wrap(command))) }
}

/// Appends entries durably.
///
/// # Errors
/// A storage error, or the entries do not follow the log's end.
pub async fn append(log: &GroupLog, entries: Vec<LogEntry>) -> io::Result<()> {
    let Some(term) = entries.last().map(|last| last.at.term) else { return Ok(()) };
    // The vote of the entries' term may be among the lost records.
    if log.state().vote.is_none_or(|vote| vote.term < term || vote.voted_for.is_none()) {
        let term = log.state().vote.map_or(term, |vote| vote.term.max(term));
        let vote = StoredVote { term, voted_for: Some(log.replica()), committed: false };
        write(|done| log.save_vote(vote, done)).await?;
    }
    write(|done| log.append(entries, done)).await
}

async fn write(start: impl FnOnce(WriteCallback)) -> io::Result<()> {
    let (done, written) = oneshot::channel();
    start(Box::new(move |result| drop(done.send(result))));
    written.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
}

/// Decodes a checkpoint's membership: an encoded `internal.v1.StoredMembership`, as returned by
/// `StateMachine::membership`.
///
/// # Errors
/// Fails if the bytes are not a valid membership.
pub fn members_of(checkpoint: &Bytes) -> io::Result<Members> {
    Ok(members(stored_from_bytes(checkpoint)?.membership()))
}

pub(super) fn members(membership: &Membership) -> Members {
    Members {
        voters: membership.get_joint_config().clone(),
        replicas: membership.nodes().map(|(replica, address)| (*replica, address.node)).collect(),
    }
}

/// Appends a membership with this replica, on node `me`, as the only voter, followed by `commands`. When the replica
/// next runs, it elects itself and commits its whole log. The group's other replicas must never contact it again.
///
/// # Errors
/// A storage error.
pub async fn force_single_voter(log: &GroupLog, me: NodeId, commands: Vec<Bytes>) -> io::Result<()> {
    let addresses = BTreeMap::from([(log.replica(), ReplicaAddress { node: me })]);
    let alone = Membership::new(vec![BTreeSet::from([log.replica()])], addresses).map_err(io::Error::other)?;
    let alone = Payload::Membership(alone);
    let payloads = commands.iter().map(|command| EntryPayload::Normal(Command::wrap(command)));
    let last = log.state().last;
    let (term, next) = last.map_or((0, 0), |last| (last.term, last.index + 1));
    let entry = |(payload, index): (Payload, u64)| LogEntry {
        at: LogPosition { term, index },
        payload: payload_to_bytes(&payload),
    };
    append(log, std::iter::once(alone).chain(payloads).zip(next..).map(entry).collect()).await
}
