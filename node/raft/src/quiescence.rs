//! Quiescence of idle groups: one message between two nodes replaces the heartbeats of all their idle groups.
//! `weft_cluster_membership::quiescence` makes the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteResponse;
use prost::Message;
use tokio::time::{Instant, timeout};
use weft_cluster_base::ids::{Epoch, LogPosition, NodeId, RaftGroup};
use weft_cluster_membership::quiescence::{Quiescence, Role};
use weft_host::instants::interval;
use weft_link::Verdict;
use weft_proto::internal::v1 as wire;
use weft_proto::internal::v1::raft_request::Request;
use weft_proto::internal::v1::raft_response::Response;

use super::convert::position;
use super::types::TypeConfig;
use super::{RaftGroups, RaftReplica};

/// How long a leader that was quiescent waits for a majority to respond. After that the caller proposes anyway, and is
/// rejected.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks all replicas once per `heartbeat`, for as long as the node runs.
pub(super) async fn run(groups: RaftGroups, heartbeat: Duration) {
    let mut checks = interval(heartbeat);
    loop {
        checks.tick().await;
        check_groups(&groups, heartbeat / 2).await;
    }
}

/// Requests that the followers of each idle group led by this node become or stay quiescent. A group is quiescent only
/// if all agree.
async fn check_groups(groups: &RaftGroups, timeout: Duration) {
    let now = Instant::now().into_std();
    let level = |group: RaftReplica| {
        let role = group.role();
        group.quiescence(|it| it.check(now, role)).map(|end| (group, end))
    };
    let mut quiet: Vec<_> =
        groups.all().into_iter().filter(|group| group.inner.config.quiesces).filter_map(level).collect();
    let mut fit = join_all(quiet.iter().map(|(group, _)| may_quiesce(groups, group, timeout))).await.into_iter();
    quiet.extract_if(.., |_| fit.next() != Some(true)).for_each(|(group, _)| group.mark_active());
    let mut requests = BTreeMap::<NodeId, Vec<wire::QuietGroup>>::new();
    for (group, LogPosition { term, index }) in &quiet {
        for (to, node) in group.replicas().into_iter().filter(|(to, _)| *to != group.replica().0) {
            requests.entry(node).or_default().push(wire::QuietGroup {
                group: group.id().0,
                to,
                term: *term,
                index: *index,
            });
        }
    }
    let answers =
        join_all(requests.into_iter().map(|(node, quiet)| request_quiescence(groups, node, quiet, timeout))).await;
    let awake: BTreeSet<u64> = answers.into_iter().flatten().collect();
    for (group, end) in quiet {
        match awake.contains(&group.id().0) {
            true => group.mark_active(),
            false => group.quiescence(|it| it.agreed(now, end)),
        }
    }
}

/// Whether all followers are reachable and the leader's core task responds. A leader whose Raft thread is stuck could
/// not send heartbeats, so it must not keep its followers quiescent.
async fn may_quiesce(groups: &RaftGroups, group: &RaftReplica, within: Duration) -> bool {
    let verdicts = groups.0.lane.verdicts();
    let is_up = |node: NodeId| node == groups.0.me || matches!(verdicts.borrow().get(&node), Some((_, Verdict::Up)));
    group.replicas().into_values().all(is_up)
        && matches!(timeout(within, group.inner.raft.with_raft_state(|_| ())).await, Ok(Ok(())))
}

/// Requests that the followers on `node` become quiescent, and returns the groups that decline. If the request fails,
/// for example because the node's version lacks quiescence, all groups are returned.
async fn request_quiescence(
    groups: &RaftGroups,
    node: NodeId,
    quiet: Vec<wire::QuietGroup>,
    timeout: Duration,
) -> Vec<u64> {
    let all = quiet.iter().map(|it| it.group).collect();
    let request =
        wire::RaftRequest { request: Some(Request::Quiesce(wire::Quiesce { groups: quiet })), ..Default::default() };
    // This may overtake a heartbeat, which only wakes a follower until the next check.
    match groups.0.lane.request(node, RaftGroup::REGISTRY, vec![request.encode_to_vec().into()], timeout).await {
        Ok(Response::Quiesced(answer)) => answer.awake,
        _ => all,
    }
}

/// Makes the listed replicas quiescent if they follow `from` and have applied its whole log. Returns the others.
pub(super) fn serve(groups: &RaftGroups, from: NodeId, request: &wire::Quiesce) -> wire::Quiesced {
    let now = Instant::now().into_std();
    let mut awake = Vec::new();
    for quiet in &request.groups {
        let end = LogPosition { term: quiet.term, index: quiet.index };
        let group = groups.get(RaftGroup(quiet.group));
        match group.filter(|group| group.replica().0 == quiet.to && group.can_quiesce_with(from, end)) {
            Some(group) => {
                group.record_leader_commit(end.term, end);
                group.quiescence(|it| it.quiesce(now, end));
            }
            None => awake.push(quiet.group),
        }
    }
    wire::Quiesced { awake }
}

impl RaftReplica {
    /// Call this on the leader before proposing. If the group was quiescent, waits until it accepts proposals again,
    /// which takes one heartbeat round trip and at most 1 s.
    pub async fn wake(&self) {
        self.mark_active();
        if !self.was_recently_quiescent() {
            return;
        }
        let mut metrics = self.inner.raft.data_metrics();
        // openraft accepts proposals for twice this long after a majority has responded.
        let recent = self.inner.config.election;
        let answered = |metrics: &openraft::metrics::RaftDataMetrics<TypeConfig>| {
            let is_deposed = metrics.replication.is_none();
            is_deposed || metrics.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < recent)
        };
        if answered(&metrics.borrow_watched()) || self.voters().len() == 1 {
            return;
        }
        let quorum_responded = async {
            let _ = self.inner.raft.trigger().heartbeat().await;
            while !answered(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
        };
        let _ = timeout(WAKE_TIMEOUT, quorum_responded).await;
    }

    /// At the leader: returns whether a majority has recently responded or agreed to stay quiescent. Sends nothing. This is not a read
    /// lease: it only bounds how long a deposed leader can fail to notice.
    pub fn has_recent_quorum(&self) -> bool {
        let acked = self.inner.raft.data_metrics().borrow_watched().last_quorum_acked;
        acked.is_some_and(|at| at.elapsed() < self.inner.config.election)
            || self.was_recently_quiescent()
            || self.voters().len() == 1
    }

    /// Records activity, which ends quiescence and restarts the replica's timers.
    pub(super) fn mark_active(&self) {
        self.quiescence(Quiescence::wake);
    }

    /// Returns a rejection for a candidate if the leader recently confirmed quiescence. openraft would grant the vote,
    /// because it has received no heartbeat for a long time.
    pub(super) fn withheld_vote(&self) -> Option<VoteResponse<TypeConfig>> {
        self.was_recently_quiescent().then(|| {
            let vote = self.inner.raft.server_metrics().borrow_watched().vote;
            VoteResponse::new(vote, self.inner.raft.data_metrics().borrow_watched().last_log, false)
        })
    }

    /// Whether the group is, or recently was, quiescent under its current leader.
    fn was_recently_quiescent(&self) -> bool {
        let epoch = self.inner.leadership.borrow().epoch;
        self.inner.quiescence.lock().is_led(Instant::now().into_std(), epoch)
    }

    /// Whether this replica follows `leader`, and has applied all of its log, which ends at `end`.
    fn can_quiesce_with(&self, leader: NodeId, end: LogPosition) -> bool {
        let now = self.inner.leadership.borrow().clone();
        let follows = (now.leader, now.epoch) == (Some(leader), Epoch(end.term)) && !self.is_lease_waived();
        self.inner.config.quiesces && follows && self.last() == Some(end) && self.applied() == Some(end)
    }

    fn role(&self) -> Role {
        let leadership = self.inner.leadership.borrow().clone();
        if !leadership.acting {
            return Role::Follower(leadership.epoch);
        }
        let level = {
            let metrics = self.inner.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let has_all = metrics.replication.iter().flat_map(|all| all.values()).all(|it| *it == metrics.last_log);
            metrics.last_log.filter(|last| has_all && metrics.last_applied == Some(*last))
        };
        level.filter(|_| self.settled()).map_or(Role::Leader, |last| Role::CaughtUp(position(&last)))
    }

    /// Applies `change` to the quiescence state, and stops or restarts openraft's timers to match.
    fn quiescence<T>(&self, change: impl FnOnce(&mut Quiescence) -> T) -> T {
        let mut quiescence = self.inner.quiescence.lock();
        let was_quiescent = quiescence.is_quiescent();
        let result = change(&mut quiescence);
        if quiescence.is_quiescent() && self.inner.stopped.is_cancelled() {
            // A stopped replica is never checked again, so it would be counted as quiescent forever.
            quiescence.wake();
        }
        if quiescence.is_quiescent() != was_quiescent {
            self.inner.raft.runtime_config().tick(was_quiescent);
            self.inner.metrics.quiescent_groups.inc_by(if was_quiescent { -1 } else { 1 });
        }
        result
    }
}
