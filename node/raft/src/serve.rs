//! Serves peers' requests on `Lane::Raft`.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, TransferLeaderRequest, TransferLeaderResponse};
use prost::Message;
use weft_cluster_base::ids::{LogPosition, NodeId, RaftGroup};
use weft_proto::internal::v1 as wire;
use weft_proto::internal::v1::raft_request::Request;
use weft_proto::internal::v1::raft_response::Response;

use super::types::{Append, LogId, TypeConfig, command_bytes};
use super::{EncodedManifest, RaftGroups, RaftReplica, convert, quiescence};
use weft_link::FrameParts;
use weft_storage::LogState;

/// How long a heartbeat's response waits for the disk.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_millis(20);

/// Serves one request. Returns `Err` only for a frame that cannot be decoded.
pub(super) async fn request(groups: &RaftGroups, from: NodeId, body: Bytes) -> Result<FrameParts, String> {
    let request = wire::RaftRequest::decode(body).map_err(|error| format!("invalid raft frame: {error}"))?;
    groups.0.lane.opened().await;
    let response = match serve(groups, from, request).await {
        Ok(response) => response,
        Err(reason) => Response::Refused(reason),
    };
    Ok(vec![wire::RaftResponse { response: Some(response) }.encode_to_vec().into()])
}

async fn serve(groups: &RaftGroups, from: NodeId, request: wire::RaftRequest) -> Result<Response, String> {
    if let Some(Request::Quiesce(quiet)) = &request.request {
        return Ok(Response::Quiesced(quiescence::serve(groups, from, quiet)));
    }
    groups.0.storage.require_level(request.level);
    groups.0.lane.raise_level(request.level);
    let id = RaftGroup(request.group);
    let group = groups.get(id).ok_or_else(|| format!("{id} has no replica on this node"))?;
    if group.replica().0 != request.to {
        return Err(format!("{id} is on this node as {}, not as r{}", group.replica(), request.to));
    }
    if let Some(reason) = groups.divergence(id) {
        return Err(format!("{id} must be rebuilt on this node: {reason}"));
    }
    // Hold the token until the response is ready, so that a stopping replica waits for this request.
    let _served = group.begin_request().ok_or_else(|| format!("{id} is stopping on this node"))?;
    let raft = &group.inner.raft;
    let text = |error: &dyn std::fmt::Display| error.to_string();
    match request.request.ok_or("an empty raft request")? {
        Request::Append(append) => {
            let append = convert::append_from_wire(append).map_err(|e| text(&e))?;
            let term = append.vote.leader_id.term;
            if let Some(commit) = &append.leader_commit {
                group.record_leader_commit(term, convert::position(commit));
            }
            check_disk_space(groups, &group, &append)?;
            if let Some(acked) = request.acked {
                check_acked_entries(groups, &group, term, acked)?;
            }
            let applied = group.applied();
            let leader_ids = append.prev_log_id.iter().chain(append.entries.iter().map(|entry| &entry.log_id));
            check_leader_consistency(groups, &group, applied, term, leader_ids)?;
            // A follower does not replicate its entries, so applied ones can leave the cache.
            if let Some(applied) = applied {
                group.inner.log.release(applied.index);
            }
            if !group.has_voted_after(term) {
                group.record_leader_contact(&append.vote);
            }
            let response = append_entries(&group, append, request.acked).await.map_err(|e| text(&e))?;
            if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                group.mark_active();
            }
            Ok(Response::Append(wire::AppendResponse {
                has_readers: group.has_readers(),
                ..convert::appended_to_wire(&response)
            }))
        }
        Request::Vote(vote) => {
            let mut vote = convert::vote_request_from_wire(vote).map_err(|e| text(&e))?;
            // A replica that reports having no leader must not reject candidates because of a lease. It may hold a
            // lease of a leader that it cannot identify, and so never sees die: one that became a voter in entries that
            // have not arrived here yet.
            vote.leadership_transfer |= group.is_leaderless();
            let response = match group.withheld_vote().filter(|_| !vote.leadership_transfer) {
                Some(refusal) => refusal,
                None => raft.vote(vote).await.map_err(|e| text(&e))?,
            };
            Ok(Response::Vote(convert::voted_to_wire(&response)))
        }
        Request::PreVote(vote) => {
            let vote = convert::vote_request_from_wire(vote).map_err(|e| text(&e))?;
            let response = match group.withheld_vote() {
                Some(refusal) => refusal,
                None => raft.pre_vote(vote).await.map_err(|e| text(&e))?,
            };
            Ok(Response::Vote(convert::voted_to_wire(&response)))
        }
        Request::Transfer(transfer) => {
            let transfer = convert::transfer_from_wire(transfer).map_err(|e| text(&e))?;
            let outcome = Box::pin(accept_transfer(&group, transfer)).await.map_err(|e| text(&e))?;
            let reason = outcome.as_ref().err().map(|e| text(e)).unwrap_or_default();
            Ok(Response::Transfer(wire::TransferResponse { accepted: outcome.is_ok(), reason }))
        }
        Request::Fsynced(entry) => {
            let nodes = group.witnesses_as_leader(&convert::log_id_from_wire(&entry));
            Ok(Response::Fsynced(wire::Fsynced { nodes: nodes.into_iter().map(|node| node.0).collect() }))
        }
        Request::Snapshot(snapshot) => {
            // Boxed, so that this rare path does not enlarge the future of every append.
            let installed = Box::pin(install(groups, &group, from, snapshot));
            // The sender has no timeout, and a stopped replica might never respond.
            let response = group.inner.stopped.run_until_cancelled(installed).await;
            let response = response.ok_or_else(|| format!("{id} is stopping on this node"))?;
            Ok(Response::Snapshot(response.map_err(|e| text(&e))?))
        }
        Request::Quiesce(_) => unreachable!("quiesce requests were handled above"),
    }
}

/// Passes an append to openraft. `acked` is the last index that this replica has acknowledged to the leader.
///
/// openraft responds to an append only when all earlier ones are durable, so stalled disks would cost the leader its quorum for
/// reads too. A heartbeat that refers only to acknowledged entries confirms nothing but the absence of a later vote, which needs no
/// disk: every vote is in the log's state before it is granted.
async fn append_entries(
    group: &RaftReplica,
    append: Append,
    acked: Option<u64>,
) -> Result<AppendEntriesResponse<TypeConfig>, RaftError<TypeConfig>> {
    let term = append.vote.leader_id.term;
    let is_heartbeat = append.entries.is_empty() && append.prev_log_id.map(|id| id.index) <= acked;
    let mut response = std::pin::pin!(group.inner.raft.append_entries(append));
    if is_heartbeat {
        if let Ok(response) = tokio::time::timeout(HEARTBEAT_WAIT_MAX, &mut response).await {
            return response;
        }
        if !group.has_voted_after(term) {
            return Ok(AppendEntriesResponse::Success);
        }
    }
    response.await
}

/// Rejects entries that could fill the disk with journal files. The leader retries after a backoff.
fn check_disk_space(groups: &RaftGroups, group: &RaftReplica, append: &Append) -> Result<(), String> {
    let Some(last) = append.entries.last() else { return Ok(()) };
    let id = group.id();
    let storage = &groups.0.storage;
    // Entries that cannot be applied cannot be purged either, and would starve the other groups.
    if group.paused() && storage.is_critically_full() {
        return Err(format!("{id} cannot accept entries on this node: the disk is full"));
    }
    // A majority already has these entries. The registry is exempt: it is small, and routing depends on it.
    let is_catch_up = id != RaftGroup::REGISTRY && Some(last.log_id) <= append.leader_commit;
    if is_catch_up && !storage.admit_catch_up(command_bytes(&append.entries) as u64) {
        return Err(format!("{id} cannot catch up on this node until the next checkpoint: disk space is low"));
    }
    Ok(())
}

/// Checks that the log still has the entries that this replica acknowledged to its current leader. If not, it has lost
/// entries that count as stored. It is then fenced and rebuilt under a new ID, because its acknowledgements must not
/// count twice and its votes may be lost too.
///
/// The check is skipped for a leader of an earlier term, because a later leader may have truncated uncommitted entries.
///
/// # Errors
/// Fails if acknowledged entries are missing.
fn check_acked_entries(groups: &RaftGroups, group: &RaftReplica, term: u64, acked: u64) -> Result<(), String> {
    let id = group.id();
    let log = group.inner.log.state();
    let last = log.last.map(|last| last.index);
    if last >= Some(acked) || log.vote.is_some_and(|vote| vote.term > term) {
        return Ok(());
    }
    let ends = last.map_or_else(|| "is empty".to_owned(), |last| format!("ends at {last}"));
    let reason =
        format!("its log {ends}, but it has acknowledged entries up to {acked}: part of its data directory is lost");
    groups.mark_diverged(id, reason.clone());
    Err(format!("{id} is missing entries on this node: {reason}"))
}

/// Checks `leader_ids`, the log IDs sent by the leader of term `epoch` in log order, against this replica's committed
/// entries.
///
/// A leader that contradicts them was elected by replicas that lost acknowledged entries. The two logs cannot be
/// merged, so this replica is fenced, which the cluster's status reports, and rebuilt from the leader.
///
/// # Errors
/// Fails if the leader contradicts this replica.
fn check_leader_consistency<'a>(
    groups: &RaftGroups,
    group: &RaftReplica,
    applied: Option<LogPosition>,
    epoch: u64,
    leader_ids: impl Iterator<Item = &'a LogId>,
) -> Result<(), String> {
    let log = &group.inner.log;
    let LogState { committed, vote, .. } = log.state();
    let Some(committed) = committed.max(applied) else { return Ok(()) };
    if vote.is_some_and(|vote| vote.term > epoch) {
        // The leader is stale, and will learn that from the response.
        return Ok(());
    }
    for at in leader_ids.map(convert::position).take_while(|at| at.index <= committed.index) {
        let here = log.term_at(at.index);
        if at.term > committed.term || here.is_some_and(|term| term != at.term) {
            let id = group.id();
            tracing::error!(
                group = %id, epoch, %at, %committed,
                "the leader contradicts entries committed on this node, so acknowledged writes are lost; rebuilding the replica"
            );
            let reason =
                format!("the leader's entry {at} contradicts the log committed on this node up to {committed}");
            groups.mark_diverged(id, reason.clone());
            return Err(format!("{id}: {reason}"));
        }
    }
    Ok(())
}

/// Handles a leadership transfer request. openraft waits until the leader's last entry is flushed under the leader's
/// vote, and after a restart it knows of no flush until an append arrives, even if the entry is on disk. A transferring
/// leader sends no heartbeat, so one is synthesized from the vote and last log ID in its request.
async fn accept_transfer(
    group: &RaftReplica,
    transfer: TransferLeaderRequest<TypeConfig>,
) -> Result<TransferLeaderResponse<TypeConfig>, Fatal<TypeConfig>> {
    let raft = &group.inner.raft;
    let last = transfer.last_log_id();
    // If entries are still missing, the append that delivers them has the same effect.
    if *transfer.to_node_id() == group.replica().0 && group.last() >= last.map(convert::position) {
        let vote = *transfer.from_leader();
        let heartbeat =
            AppendEntriesRequest { vote, prev_log_id: last.copied(), entries: Vec::new(), leader_commit: None };
        match raft.append_entries(heartbeat).await {
            Ok(AppendEntriesResponse::HigherVote(_)) | Err(RaftError::APIError(_)) => {}
            Ok(_) => group.record_leader_contact(&vote),
            Err(RaftError::Fatal(error)) => return Err(error),
        }
    }
    raft.handle_transfer_leader(transfer).await
}

/// Receives a snapshot completely before passing it to openraft, because a transfer can fail and be retried, whereas an
/// error inside openraft stops the replica. Votes and appends continue meanwhile. openraft decides on the state at the
/// end of the transfer, and a snapshot that it rejects has changed nothing.
async fn install(
    groups: &RaftGroups,
    group: &RaftReplica,
    from: NodeId,
    request: wire::SnapshotRequest,
) -> io::Result<wire::SnapshotResponse> {
    // A previous leader's snapshot may still be arriving. This one can then reuse its files.
    let _receiving = group.inner.receiving.lock().await;
    let vote = convert::vote_from_wire(request.vote)?;
    let meta = request.meta.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no snapshot metadata"))?;
    let meta = convert::meta_from_wire(meta)?;
    check_leader_consistency(groups, group, group.applied(), vote.leader_id.term, meta.last_log_id.iter())
        .map_err(io::Error::other)?;

    let applied = group.applied();
    let snapshot = group.inner.machine.stage(from, &meta, EncodedManifest { bytes: request.manifest }).await?;
    // The received files continue a shard's segments from where they ended before the transfer.
    if group.id() != RaftGroup::REGISTRY && group.inner.log.state().committed > applied {
        return Err(io::Error::other("the replica was still applying its log during the transfer"));
    }

    let snapshot = openraft::Snapshot { meta, snapshot };
    let response = group.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
    if response.vote == vote {
        group.record_leader_contact(&vote);
    }
    Ok(wire::SnapshotResponse { vote: Some(convert::vote_to_wire(&response.vote)) })
}
