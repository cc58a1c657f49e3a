//! Implements openraft's network on the links, with one request per message on `Lane::Raft`. The link coalesces the
//! frames queued at one wake-up, so the messages of one thread's groups to one peer leave in one flush.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryFutureExt};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use prost::Message;
use tokio::sync::{SetOnce, watch};
use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_proto::internal::v1 as wire;
use weft_proto::internal::v1::raft_request::Request;
use weft_proto::internal::v1::raft_response::Response;

use super::Metrics;
use super::acked::AckedIndexes;
use super::commits::CommitCoalescer;
use super::confirmations::Confirmations;
use super::convert;
use super::machine::{Machine, Snapshot};
use super::pipeline::{PipelineDepth, pipeline};
use super::probe::{Probes, UNPROBED_BYTES_MAX};
use super::snapshots::{ResumeIndexes, SnapshotSender, SnapshotTransfers};
use super::types::{Append, Committed, LogId, ReplicaAddress, TypeConfig, Vote};
use super::voting::VotingSteps;
use weft_link::{FrameParts, Lane, LinkError, Links, Verdict, Verdicts};
use weft_storage::GroupLog;

/// The timeout for an append with entries. It is long because a link is reliable and reports its own failure. A resend
/// on the same link would only queue behind the original, and on a slow link every later append would time out too.
const ENTRIES_TIMEOUT: Duration = Duration::from_secs(60);
/// How long replication waits for a dead node before it reports a failure, after which openraft can purge the log.
const DEAD_PEER_WAIT: Duration = Duration::from_millis(500);

/// The Raft lane to all peers. No message passes in either direction until this node starts participating. Cheap to
/// clone.
#[derive(Clone)]
pub(super) struct RaftLane {
    links: Links,
    opened: Arc<SetOnce<()>>,
}

impl RaftLane {
    pub(super) fn new(links: Links) -> RaftLane {
        RaftLane { links, opened: Arc::default() }
    }

    pub(super) fn open(&self) {
        let _ = self.opened.set(());
    }

    pub(super) fn is_open(&self) -> bool {
        self.opened.initialized()
    }

    pub(super) async fn opened(&self) {
        self.opened.wait().await;
    }

    pub(super) fn raise_level(&self, level: u32) {
        self.links.raise_level(level);
    }

    pub(super) fn verdicts(&self) -> watch::Receiver<Arc<Verdicts>> {
        self.links.verdicts()
    }

    /// Sends an encoded `RaftRequest` with a snapshot. Errors are texts for operators.
    async fn request_snapshot(&self, to: NodeId, body: FrameParts) -> Result<Response, String> {
        self.opened().await;
        let answer = self.links.request_on_own_stream(to, Lane::Raft, body).await.map_err(|error| error.to_string())?;
        match decode(answer).map_err(|error| error.to_string())? {
            Response::Refused(reason) => Err(reason),
            response => Ok(response),
        }
    }

    /// Sends an encoded `RaftRequest`, after the earlier ones of `group`. A `Refused` response is returned as an error.
    pub(super) async fn request(
        &self,
        to: NodeId,
        group: RaftGroup,
        body: FrameParts,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        if !self.is_open() && tokio::time::timeout(timeout, self.opened()).await.is_err() {
            return Err(RPCError::Unreachable(Unreachable::from_string("this node is not participating in Raft yet")));
        }
        let answer = self.links.request_for_group(to, Lane::Raft, group, body, timeout).await;
        let answer = answer.map_err(|error| match error {
            LinkError::NotSent(_) | LinkError::Refused(..) => RPCError::Unreachable(Unreachable::new(&error)),
            error => RPCError::Network(NetworkError::new(&error)),
        })?;
        match decode(answer)? {
            Response::Refused(reason) => Err(RPCError::Unreachable(Unreachable::from_string(reason))),
            response => Ok(response),
        }
    }
}

/// Creates the clients through which one replica reaches its peers.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) lane: RaftLane,
    pub(super) metrics: Metrics,
    pub(super) group: u64,
    pub(super) from: u64,
    pub(super) log: GroupLog,
    pub(super) acked: AckedIndexes,
    pub(super) confirmations: Confirmations,
    pub(super) voting: VotingSteps,
    pub(super) machine: Machine,
    pub(super) snapshots: SnapshotTransfers,
    pub(super) resume_indexes: ResumeIndexes,
    /// The first index that the log must keep. Earlier entries are due to be purged.
    pub(super) kept_from: Arc<AtomicU64>,
    pub(super) commit_linger: Duration,
    pub(super) depth: Arc<PipelineDepth>,
}

/// Sends one group's messages to one replica.
pub(super) struct Client {
    network: Network,
    to: u64,
    node: NodeId,
    probes: Probes,
    /// From the follower's last response.
    has_readers: Arc<AtomicBool>,
    /// Set once this client has tried to send a snapshot.
    snapshot_sender: Option<SnapshotSender>,
}

impl Network {
    pub(super) fn client(&self, to: u64, node: NodeId) -> Client {
        Client {
            network: self.clone(),
            to,
            node,
            probes: Probes::new(),
            has_readers: Arc::default(),
            snapshot_sender: None,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, to: u64, address: &ReplicaAddress) -> Client {
        self.client(to, address.node)
    }
}

pub(super) type Failure = RPCError<TypeConfig>;

pub(super) fn unexpected(problem: &str) -> Failure {
    RPCError::Network(NetworkError::from_string(problem))
}

impl Client {
    fn envelope(&self) -> wire::RaftRequest {
        let Network { group, from, .. } = self.network;
        wire::RaftRequest {
            group,
            from,
            to: self.to,
            request: None,
            acked: None,
            level: self.network.lane.links.level(),
        }
    }

    fn send(&self, body: FrameParts, timeout: Duration) -> impl Future<Output = Result<Response, Failure>> {
        self.network.lane.request(self.node, RaftGroup(self.network.group), body, timeout)
    }

    async fn call(&self, request: Request, timeout: Duration) -> Result<Response, Failure> {
        let request = wire::RaftRequest { request: Some(request), ..self.envelope() };
        self.send(vec![request.encode_to_vec().into()], timeout).await
    }

    async fn append(&self, request: Append, timeout: Duration) -> Result<AppendEntriesResponse<TypeConfig>, Failure> {
        // openraft does not purge entries that it is sending to a follower, however far that follower lags. Failing the
        // append lets it purge them and send a snapshot instead.
        if request
            .entries
            .first()
            .is_some_and(|first| first.log_id.index < self.network.kept_from.load(Ordering::Relaxed))
        {
            return Err(unexpected("the follower lags by more than the log keeps"));
        }
        if request.entries.is_empty()
            && self.network.log.is_unreadable_from(request.prev_log_id.map_or(0, |id| id.index + 1))
        {
            return Err(unexpected("the follower needs a damaged log entry"));
        }
        let term = request.vote.leader_id.term;
        let envelope = wire::RaftRequest { acked: self.network.acked.of(self.to, term), ..self.envelope() };
        let parts = convert::append_to_parts(&envelope, &request);
        let number = self.network.confirmations.next_number();
        let response = match self.send(parts, timeout).await? {
            Response::Append(response) => {
                self.has_readers.store(response.has_readers, Ordering::Relaxed);
                convert::appended_from_wire(response).map_err(invalid)?
            }
            _ => return Err(unexpected("unexpected response to an append request")),
        };
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            self.network.confirmations.record(self.to, term, number);
        }
        let sent = request.entries.last().map(|entry| &entry.log_id).or(request.prev_log_id.as_ref());
        let matched = match &response {
            AppendEntriesResponse::Success => sent,
            AppendEntriesResponse::PartialSuccess(matched) => matched.as_ref(),
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => None,
        };
        if let Some(matched) = matched {
            self.network.acked.record(self.to, term, matched.index);
        }
        Ok(response)
    }

    /// Requests that the replica start an election, authorized by the current leader.
    pub(super) async fn transfer(
        &self,
        request: &TransferLeaderRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<(), Failure> {
        match self.call(Request::Transfer(convert::transfer_to_wire(request)), timeout).await? {
            Response::Transfer(response) if response.accepted => Ok(()),
            Response::Transfer(response) => Err(unexpected(&response.reason)),
            _ => Err(unexpected("unexpected response to a transfer request")),
        }
    }

    pub(super) fn network(&self) -> &Network {
        &self.network
    }

    /// Takes a snapshot and sends it. Returns the receiver's vote, or a text for operators.
    pub(super) async fn send_snapshot(&self, vote: Vote) -> Result<Vote, String> {
        // Keep the pin until the response arrives, because the receiver fetches the files meanwhile.
        let (meta, (_, manifest, _pin)) =
            self.network.machine.take_snapshot().await.map_err(|error| format!("cannot take a snapshot: {error}"))?;
        let parts = convert::snapshot_to_parts(&self.envelope(), &vote, &meta, manifest.bytes);
        match self.network.lane.request_snapshot(self.node, parts).await? {
            Response::Snapshot(response) => convert::vote_from_wire(response.vote).map_err(|error| error.to_string()),
            _ => Err("unexpected response to a snapshot request".into()),
        }
    }

    /// Queries a leader for the nodes that have fsynced a committed entry.
    pub(super) async fn fsynced(&self, entry: &LogId, timeout: Duration) -> Result<Vec<NodeId>, Failure> {
        match self.call(Request::Fsynced(convert::log_id_to_wire(entry)), timeout).await? {
            Response::Fsynced(answer) => Ok(answer.nodes.into_iter().map(NodeId).collect()),
            _ => Err(unexpected("unexpected response to an fsync query")),
        }
    }

    /// Waits until the replica's node is not known to be dead.
    async fn wait_while_dead(&self) -> Result<(), Failure> {
        let mut verdicts = self.network.lane.verdicts();
        let not_dead = verdicts.wait_for(|verdicts| !matches!(verdicts.get(&self.node), Some((_, Verdict::Dead))));
        // If this node is stopping, the request fails instead.
        let waited = tokio::time::timeout(DEAD_PEER_WAIT, not_dead).await;
        waited.map(drop).map_err(|_| RPCError::Unreachable(Unreachable::from_string("the node is dead")))
    }

    /// Waits until the link to the replica's node is suspect or lost.
    pub(super) async fn lost(&self) {
        // An error means that this node is stopping.
        let _ = self.network.lane.verdicts().wait_for(|verdicts| !self.is_up_in(verdicts)).await;
    }

    /// Waits until the link to the replica's node is up.
    pub(super) async fn up(&self) {
        // An error means that this node is stopping.
        let _ = self.network.lane.verdicts().wait_for(|verdicts| self.is_up_in(verdicts)).await;
    }

    /// Whether the link to the replica's node is up.
    pub(super) fn is_up(&self) -> bool {
        self.is_up_in(&self.network.lane.verdicts().borrow())
    }

    fn is_up_in(&self, verdicts: &Verdicts) -> bool {
        matches!(verdicts.get(&self.node), Some((_, Verdict::Up)))
    }
}

fn decode(answer: Bytes) -> Result<Response, Failure> {
    let response = wire::RaftResponse::decode(answer).map_err(|error| unexpected(&error.to_string()))?;
    response.response.ok_or_else(|| unexpected("empty response"))
}

fn invalid(error: std::io::Error) -> Failure {
    unexpected(&error.to_string())
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: Append,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Failure> {
        self.append(request, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, Failure>>, Failure>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let appends = CommitCoalescer::new(input, self.network.commit_linger, self.has_readers.clone());
        let client = &*self;
        let timeout = option.soft_ttl();
        let send = move |append: Append| {
            let timeout = if append.entries.is_empty() { timeout } else { ENTRIES_TIMEOUT };
            let log = &client.network.log;
            let term = append.vote.leader_id.term;
            // After a later vote, another leader may have replaced the entries.
            let is_current = move || log.state().vote.is_some_and(|vote| vote.term == term);
            let term_at = move |index| log.term_at(index).filter(|_| is_current());
            // A probe is valid without these entries, so errors are left to the read that needs them.
            let read = move |range| async move {
                let entries = log.read(range, UNPROBED_BYTES_MAX).await.ok().filter(|_| is_current());
                entries.iter().flatten().map_while(|entry| convert::entry_from_log(entry).ok()).collect()
            };
            client.probes.append(append, term_at, read, move |append| client.append(append, timeout))
        };
        let depth = move || client.network.depth.for_follower(client.network.lane.links.round_trip(client.node));
        // Polling `input` reads entries, possibly from disk, so it must not begin for a node that cannot receive them.
        let results = self
            .wait_while_dead()
            .map_ok(move |()| pipeline(appends, depth(), client.has_readers.clone(), send))
            .try_flatten_stream();
        Box::pin(std::future::ready(Ok(results.boxed())))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        let _step = self.network.voting.begin();
        match self.call(Request::Vote(convert::vote_request_to_wire(&request)), option.soft_ttl()).await? {
            Response::Vote(response) => convert::voted_from_wire(response).map_err(invalid),
            _ => Err(unexpected("unexpected response to a vote request")),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        match self.call(Request::PreVote(convert::vote_request_to_wire(&request)), option.soft_ttl()).await? {
            Response::Vote(response) => convert::voted_from_wire(response).map_err(invalid),
            _ => Err(unexpected("unexpected response to a pre-vote request")),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::Snapshot<Committed, u64, ReplicaAddress, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let new_sender =
            || SnapshotSender::new(self.network.snapshots.clone(), RaftGroup(self.network.group), self.node);
        let mut sender = self.snapshot_sender.take().unwrap_or_else(new_sender);
        let marker_index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            sent = sender.send(self, vote, marker_index) => sent,
        };
        self.snapshot_sender = Some(sender);
        sent.map(SnapshotResponse::new).map_err(|reason| StreamingError::Unreachable(Unreachable::from_string(reason)))
    }
}
