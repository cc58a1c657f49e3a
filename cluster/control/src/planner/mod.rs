//! The registry leader's changes to the shard table. See docs/adr/032-placement.md.
//!
//! Each round starts from the table and the nodes' reports:
//!
//! 1. `layout` indexes them, and holds the rules for zones and disk space.
//! 2. `goal` lists all moves that are wanted: the required ones, and during a rebalance those of `balance`.
//! 3. `schedule` starts those that the limits allow, the most urgent first.
//! 4. When none is left, `leaders` balances the leaders, which ends the rebalance.
//!
//! A rebalance starts when the nodes change, on request, or after a lasting imbalance. Nothing moves for balance at other times.

mod balance;
mod goal;
mod layout;
mod leaders;
mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;
use weft_cluster_registry::placement;
use weft_cluster_registry::registry::State;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{PlanBalance, PlanShards, PlannedShard};
use weft_proto::v1::MoveProgress;

use crate::health::ClusterLoad;
use crate::reconcile::Absences;
use goal::Goal;
use layout::{Layout, Presence};
use schedule::Scheduler;

/// How long planning waits for the first report of a node that has come up. Its replicas would otherwise go to other nodes.
const REPORT_WAIT: Duration = Duration::from_secs(3);
/// The time between two checks for an imbalance, and how long one must last.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const IMBALANCE_DURATION: Duration = Duration::from_secs(120);

/// The cluster as the registry's leader sees it.
#[derive(Clone, Copy)]
pub struct PlannerInput<'a> {
    pub state: &'a State,
    pub load: &'a ClusterLoad,
    pub absences: &'a Absences,
    /// The nodes that have been down for longer than `raft.forget_after`.
    pub gone: &'a BTreeSet<NodeId>,
}

/// The sizes of the shards when a rebalance began. They keep changing, and each change would justify further moves.
#[derive(Debug)]
struct InitialSizes {
    /// The rebalance begins again if the nodes change, or if one comes up or goes down.
    fingerprint: u64,
    presences: Vec<Presence>,
    bytes: Vec<u64>,
}

/// Plans the shard table during one term of the registry's leader.
#[derive(Debug, Default)]
pub struct ShardPlanner {
    scheduler: Scheduler,
    progress: MoveProgress,
    initial_sizes: Option<InitialSizes>,
    /// Since when each live node has been without a report.
    unreported: BTreeMap<NodeId, Instant>,
    /// Whether replicas have moved since the leaders were balanced.
    has_moved: bool,
    checked_at: Option<Instant>,
    uneven_bytes_since: Option<Instant>,
    uneven_traffic_since: Option<Instant>,
}

impl ShardPlanner {
    /// Returns the progress as of the last round, or `None` if no replica has to move.
    pub fn progress(&self) -> Option<MoveProgress> {
        Some(self.progress).filter(|progress| *progress != MoveProgress::default())
    }

    /// Returns the next change of the shard table, or `None` if none is due.
    pub fn plan(&mut self, now: Instant, input: PlannerInput<'_>) -> Option<Command> {
        let PlannerInput { state, load, absences, gone } = input;
        let is_formed = state.shards().next().is_some();
        if is_formed && self.awaits_reports(now, input) {
            return None;
        }
        let mut layout = Layout::new(state, load, |node| match gone.contains(&node) {
            true => Presence::Lost,
            false if absences.is_down(node) || self.unreported.contains_key(&node) => Presence::Down,
            false => Presence::Up,
        });
        if !is_formed {
            return first_plan(&layout);
        }

        let is_rebalancing = state.balanced_for() != layout.fingerprint();
        if is_rebalancing {
            self.use_initial_sizes(&mut layout);
        } else {
            self.initial_sizes = None;
        }
        let mut goal = Goal::required(&layout);
        if is_rebalancing {
            goal.balance_bytes();
        }

        let (shards, progress) = self.scheduler.start(now, &layout, &goal);
        self.progress = progress;
        if progress.active + progress.waiting > 0 {
            self.has_moved = true;
            self.uneven_bytes_since = None;
            self.uneven_traffic_since = None;
            // The nodes may change back before this rebalance ends, as when a drain is undone.
            let balanced_for = (is_rebalancing && state.balanced_for() != 0).then_some(0);
            return command(state, shards, balanced_for);
        }

        let has_moved = std::mem::take(&mut self.has_moved);
        if is_rebalancing && layout.can_finish_rebalance() {
            return command(state, leaders::balance(&layout).shards, Some(layout.fingerprint()));
        }
        if is_rebalancing && has_moved {
            return command(state, leaders::balance(&layout).shards, None);
        }
        self.check_balance(now, &layout, goal)
    }

    fn use_initial_sizes(&mut self, layout: &mut Layout<'_>) {
        let fingerprint = layout.fingerprint();
        let presences: Vec<Presence> = layout.nodes.iter().map(|node| node.presence).collect();
        self.initial_sizes.take_if(|sizes| sizes.fingerprint != fingerprint || sizes.presences != presences);
        let sizes = self.initial_sizes.get_or_insert_with(|| InitialSizes {
            fingerprint,
            presences,
            bytes: layout.rows.iter().map(|row| row.bytes).collect(),
        });
        for (row, bytes) in layout.rows.iter_mut().zip(&sizes.bytes) {
            row.balanced_bytes = *bytes;
        }
    }

    fn awaits_reports(&mut self, now: Instant, input: PlannerInput<'_>) -> bool {
        let live = input.state.nodes().map(|node| NodeId(node.id)).filter(|id| !input.absences.is_down(*id));
        let unreported = live.filter(|id| !input.state.is_outside_gossip(*id) && !input.load.0.contains_key(id));
        self.unreported = unreported.map(|id| (id, self.unreported.get(&id).copied().unwrap_or(now))).collect();
        self.unreported.values().any(|since| now < *since + REPORT_WAIT)
    }

    /// Starts a rebalance, or moves leaders, if that would have helped at every check for `IMBALANCE_DURATION`.
    fn check_balance(&mut self, now: Instant, layout: &Layout<'_>, mut goal: Goal<'_>) -> Option<Command> {
        if self.checked_at.is_some_and(|at| now < at + CHECK_INTERVAL) {
            return None;
        }
        self.checked_at = Some(now);

        if has_lasted(&mut self.uneven_bytes_since, now, goal.balance_bytes()) {
            return command(layout.state, Vec::new(), Some(0));
        }
        let leaders = leaders::balance(layout);
        match has_lasted(&mut self.uneven_traffic_since, now, leaders.is_worthwhile) {
            true => command(layout.state, leaders.shards, None),
            false => None,
        }
    }
}

/// Returns the command for an operator's rebalance, if one is needed, and the number of leaders that it changes at once.
pub fn rebalance(view: &ClusterView, load: &ClusterLoad) -> (Option<Command>, usize) {
    let mut layout =
        Layout::new(&view.registry, load, |node| if view.usable(node) { Presence::Up } else { Presence::Down });
    for row in &mut layout.rows {
        row.is_leader_pinned = false;
    }
    let shards = leaders::balance(&layout).shards;
    let changed = shards.len();

    let mut command = command(&view.registry, shards, Some(0));
    if let Some(Command::PlanBalance(balance)) = &mut command {
        balance.clears_pins = true;
    }
    (command, changed)
}

/// Waits for all initial nodes, because every group needs a quorum from the start.
fn first_plan(layout: &Layout<'_>) -> Option<Command> {
    if layout.nodes.iter().any(|node| node.presence == Presence::Down) {
        return None;
    }
    let shards = placement::first_plan(&layout.candidates(), layout.state.shards_total(), layout.state.replication());
    let balanced_for = (!shards.is_empty()).then(|| layout.fingerprint());
    command(layout.state, shards, balanced_for)
}

fn command(state: &State, shards: Vec<PlannedShard>, balanced_for: Option<u64>) -> Option<Command> {
    let plan = PlanShards { base_version: state.shards_version(), shards };
    match balanced_for {
        Some(balanced_for) => {
            Some(Command::PlanBalance(PlanBalance { plan: Some(plan), balanced_for, clears_pins: false }))
        }
        None => (!plan.shards.is_empty()).then_some(Command::PlanShards(plan)),
    }
}

fn has_lasted(since: &mut Option<Instant>, now: Instant, is_uneven: bool) -> bool {
    *since = is_uneven.then(|| since.unwrap_or(now));
    since.take_if(|since| now >= *since + IMBALANCE_DURATION).is_some()
}
