//! Groups in which nothing happens sleep: one message between two nodes stands for the heartbeats of all of them.
//! `cluster::quiescence` decides.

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

/// How long a leader that has slept waits for a majority to answer it. Then it proposes all the same, and is refused.
const WAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Looks at all replicas once in each `heartbeat`, for as long as the node runs.
pub(super) async fn run(groups: RaftGroups, heartbeat: Duration) {
    let mut looks = interval(heartbeat);
    loop {
        looks.tick().await;
        look(&groups, heartbeat / 2).await;
    }
}

async fn look(groups: &RaftGroups, timeout: Duration) {
    let now = Instant::now().into_std();
    let level = |group: RaftReplica| {
        let role = group.role();
        group.quiescence(|it| it.look(now, role)).map(|end| (group, end))
    };
    let mut quiet: Vec<_> =
        groups.all().into_iter().filter(|group| group.inner.config.quiesces).filter_map(level).collect();
    let mut fit = join_all(quiet.iter().map(|(group, _)| may_sleep(groups, group, timeout))).await.into_iter();
    quiet.extract_if(.., |_| fit.next() != Some(true)).for_each(|(group, _)| group.stir());
    let mut asks = BTreeMap::<NodeId, Vec<wire::QuietGroup>>::new();
    for (group, LogPosition { term, index }) in &quiet {
        for (to, node) in group.replicas().into_iter().filter(|(to, _)| *to != group.replica().0) {
            asks.entry(node).or_default().push(wire::QuietGroup {
                group: group.id().0,
                to,
                term: *term,
                index: *index,
            });
        }
    }
    let answers = join_all(asks.into_iter().map(|(node, quiet)| ask(groups, node, quiet, timeout))).await;
    let awake: BTreeSet<u64> = answers.into_iter().flatten().collect();
    for (group, end) in quiet {
        match awake.contains(&group.id().0) {
            true => group.stir(),
            false => group.quiescence(|it| it.agreed(now, end)),
        }
    }
}

/// Whether all followers can be asked, and the leader could send heartbeats: one whose lane is stuck is not vouched for.
async fn may_sleep(groups: &RaftGroups, group: &RaftReplica, within: Duration) -> bool {
    let verdicts = groups.0.lane.verdicts();
    let is_up = |node: NodeId| node == groups.0.me || matches!(verdicts.borrow().get(&node), Some((_, Verdict::Up)));
    group.replicas().into_values().all(is_up)
        && matches!(timeout(within, group.inner.raft.with_raft_state(|_| ())).await, Ok(Ok(())))
}

/// Asks the followers on a node to sleep; returns the groups that do not. A node of a version without sleep refuses, and so all do.
async fn ask(groups: &RaftGroups, node: NodeId, quiet: Vec<wire::QuietGroup>, timeout: Duration) -> Vec<u64> {
    let all = quiet.iter().map(|it| it.group).collect();
    let request =
        wire::RaftRequest { request: Some(Request::Quiesce(wire::Quiesce { groups: quiet })), ..Default::default() };
    match groups.0.lane.request(node, vec![request.encode_to_vec().into()], timeout).await {
        Ok(Response::Quiesced(answer)) => answer.awake,
        _ => all,
    }
}

/// Has the replicas here sleep that follow `from`, and have applied all that it has.
pub(super) fn serve(groups: &RaftGroups, from: NodeId, request: &wire::Quiesce) -> wire::Quiesced {
    let now = Instant::now().into_std();
    let mut awake = Vec::new();
    for quiet in &request.groups {
        let end = LogPosition { term: quiet.term, index: quiet.index };
        let group = groups.get(RaftGroup(quiet.group));
        match group.filter(|group| group.replica().0 == quiet.to && group.rests_with(from, end)) {
            Some(group) => group.quiescence(|it| it.sleep(now, end)),
            None => awake.push(quiet.group),
        }
    }
    wire::Quiesced { awake }
}

impl RaftReplica {
    /// At the leader, before it proposes: returns when a group that has slept takes proposals again. That needs a heartbeat's round
    /// trip, at most 1 s.
    pub async fn wake(&self) {
        self.stir();
        if !self.has_slept() {
            return;
        }
        let mut figures = self.inner.raft.data_metrics();
        // openraft takes proposals for twice as long after a majority has answered.
        let lately = self.inner.config.election;
        let answered = |figures: &openraft::metrics::RaftDataMetrics<TypeConfig>| {
            let is_deposed = figures.replication.is_none();
            is_deposed || figures.last_quorum_acked.as_ref().is_some_and(|at| at.elapsed() < lately)
        };
        if answered(&figures.borrow_watched()) || self.voters().len() == 1 {
            return;
        }
        let heard = async {
            let _ = self.inner.raft.trigger().heartbeat().await;
            while !answered(&figures.borrow_watched()) && figures.changed().await.is_ok() {}
        };
        let _ = timeout(WAKE_TIMEOUT, heard).await;
    }

    /// At the leader: returns whether a majority has recently responded or agreed to stay quiescent. Sends nothing. This is not a read
    /// lease: it only bounds how long a deposed leader can fail to notice.
    pub fn has_recent_quorum(&self) -> bool {
        let acked = self.inner.raft.data_metrics().borrow_watched().last_quorum_acked;
        acked.is_some_and(|at| at.elapsed() < self.inner.config.election)
            || self.has_slept()
            || self.voters().len() == 1
    }

    /// Something happens in the group: its timers run.
    pub(super) fn stir(&self) {
        self.quiescence(Quiescence::stir);
    }

    /// The refusal for a candidate, while this replica has its leader's word. openraft would grant the vote: it has had no
    /// heartbeat for long.
    pub(super) fn withheld_vote(&self) -> Option<VoteResponse<TypeConfig>> {
        self.has_slept().then(|| {
            let vote = self.inner.raft.server_metrics().borrow_watched().vote;
            VoteResponse::new(vote, self.inner.raft.data_metrics().borrow_watched().last_log, false)
        })
    }

    /// Whether the group was asleep under its present leader, not long ago.
    fn has_slept(&self) -> bool {
        let epoch = self.inner.leadership.borrow().epoch;
        self.inner.quiescence.lock().is_led(Instant::now().into_std(), epoch)
    }

    /// Whether this replica follows `leader`, and has applied all of its log, which ends at `end`.
    fn rests_with(&self, leader: NodeId, end: LogPosition) -> bool {
        let now = self.inner.leadership.borrow().clone();
        let follows = (now.leader, now.epoch) == (Some(leader), Epoch(end.term)) && !self.waived();
        self.inner.config.quiesces && follows && self.last() == Some(end) && self.applied() == Some(end)
    }

    fn role(&self) -> Role {
        let leadership = self.inner.leadership.borrow().clone();
        if !leadership.acting {
            return Role::Follower(leadership.epoch);
        }
        let level = {
            let figures = self.inner.raft.data_metrics();
            let figures = figures.borrow_watched();
            let has_all = figures.replication.iter().flat_map(|all| all.values()).all(|it| *it == figures.last_log);
            figures.last_log.filter(|last| has_all && figures.last_applied == Some(*last))
        };
        level.filter(|_| self.settled()).map_or(Role::Leader, |last| Role::Level(position(&last)))
    }

    /// Changes what is known of the replica's sleep, and its timers with it.
    fn quiescence<T>(&self, change: impl FnOnce(&mut Quiescence) -> T) -> T {
        let mut quiescence = self.inner.quiescence.lock();
        let slept = quiescence.is_asleep();
        let result = change(&mut quiescence);
        if quiescence.is_asleep() && self.inner.stopped.is_cancelled() {
            // Nobody would look at it again.
            quiescence.stir();
        }
        if quiescence.is_asleep() != slept {
            self.inner.raft.runtime_config().tick(slept);
            self.inner.metrics.quiescent_groups.inc_by(if slept { -1 } else { 1 });
        }
        result
    }
}
