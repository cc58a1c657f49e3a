//! The log of a replica that does not run: read, and ended so that the replica goes on alone. For data folders of nodes that
//! are stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use tokio::sync::oneshot;
use weft_cluster_base::ids::{LogPosition, NodeId};
use weft_cluster_membership::quorum::Members;
use weft_storage::{GroupLog, LogEntry};

use super::convert::{payload_from_bytes, payload_to_bytes, stored_from_bytes};
use super::types::{Command, Membership, Payload, ReplicaAddress};

/// Bytes of entries read at a time.
const READ_BYTES: usize = 4 << 20;

/// What an entry of a log is.
pub enum Logged {
    /// A command of its state machine.
    Command(Bytes),
    /// Who is in the group from there on.
    Members(Members),
    /// Nothing.
    Blank,
}

/// Reads all entries that a log has, in order.
///
/// # Errors
/// The log is damaged.
pub async fn read(log: &GroupLog, mut each: impl FnMut(LogPosition, Logged) -> io::Result<()>) -> io::Result<()> {
    let state = log.state();
    let end = state.last.map_or(0, |last| last.index + 1);
    let mut from = state.purged.map_or(0, |purged| purged.index + 1);
    while from < end {
        let entries = log.read(from..end, READ_BYTES).await?;
        let Some(last) = entries.last() else { break };
        from = last.at.index + 1;
        for entry in &entries {
            let logged = match payload_from_bytes(&entry.payload)? {
                EntryPayload::Blank => Logged::Blank,
                EntryPayload::Normal(command) => Logged::Command(command.body()),
                EntryPayload::Membership(membership) => Logged::Members(members(&membership)),
            };
            each(entry.at, logged)?;
        }
    }
    Ok(())
}

/// The members that a checkpoint names: an encoded `internal.v1.StoredMembership`, as `StateMachine::membership` gives it.
///
/// # Errors
/// It is none.
pub fn members_of(checkpoint: &Bytes) -> io::Result<Members> {
    Ok(members(stored_from_bytes(checkpoint)?.membership()))
}

pub(super) fn members(membership: &Membership) -> Members {
    Members {
        voters: membership.get_joint_config().clone(),
        replicas: membership.nodes().map(|(replica, place)| (*replica, place.node)).collect(),
    }
}

/// Ends a log with a membership of this replica alone, on node `me`, and then these commands. When the replica runs, it elects
/// itself and commits all that it has. The other replicas of its group must never be heard again.
///
/// # Errors
/// The disk's.
pub async fn go_on_alone(log: &GroupLog, me: NodeId, commands: Vec<Bytes>) -> io::Result<()> {
    let places = BTreeMap::from([(log.replica(), ReplicaAddress { node: me })]);
    let alone = Membership::new(vec![BTreeSet::from([log.replica()])], places).map_err(io::Error::other)?;
    let alone = Payload::Membership(alone);
    let payloads = commands.iter().map(|command| EntryPayload::Normal(Command::wrap(command)));
    let last = log.state().last;
    let (term, next) = last.map_or((0, 0), |last| (last.term, last.index + 1));
    let entry = |(payload, index): (Payload, u64)| LogEntry {
        at: LogPosition { term, index },
        payload: payload_to_bytes(&payload),
    };
    let entries = std::iter::once(alone).chain(payloads).zip(next..).map(entry).collect();
    let (done, written) = oneshot::channel();
    log.append(entries, Box::new(move |result| drop(done.send(result))));
    written.await.unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))
}
