//! Starts the wanted moves that the limits allow, and reports the progress of all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weft_proto::internal::v1::PlannedShard;
use weft_proto::v1::MoveProgress;

use super::goal::{Goal, Purpose, WantedMove};
use super::layout::{Layout, Presence, Row, SMALL_SHARD_BYTES, changed, without};

/// The move of a small shard takes one slot, and any other this many.
const SLOTS_PER_MOVE: u32 = 8;

/// Limits the moves of each node.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// By node ID, the bytes of started moves that the rate limit has not covered yet. Nodes throttle only the files that they
    /// fetch, so this paces the replicas that are built from the log.
    backlogs: BTreeMap<u64, f64>,
    /// The new replicas in the table, which have been added to the backlogs.
    charged: BTreeSet<u64>,
    updated_at: Option<Instant>,
}

impl Scheduler {
    /// Returns the rows that change now, and the progress with them.
    pub(super) fn start(
        &mut self,
        now: Instant,
        layout: &Layout<'_>,
        goal: &Goal<'_>,
    ) -> (Vec<PlannedShard>, MoveProgress) {
        self.update_backlogs(now, layout);
        let backlogs = layout.nodes.iter().map(|node| self.backlogs.get(&node.id).copied().unwrap_or(0.0)).collect();
        let mut round = Round { layout, slots: vec![0; layout.nodes.len()], backlogs, changes: BTreeMap::new() };
        for (index, row) in layout.rows.iter().enumerate().filter(|(_, row)| row.is_moving()) {
            if goal.obsolete.contains(&index) {
                round.cancel(index);
            } else if can_progress(layout, row) {
                round.occupy(row, &row.wanted);
            }
        }

        let waiting = round.start_moves(goal);
        round
            .changes
            .retain(|row, nodes| !nodes.is_empty() && changed(&layout.rows[*row].wanted, nodes).next().is_some());
        let shards = round.changes.iter().map(|(row, nodes)| layout.planned(&layout.rows[*row], nodes)).collect();
        (shards, MoveProgress { blocked: goal.blocked, ..round.progress(&waiting) })
    }

    fn update_backlogs(&mut self, now: Instant, layout: &Layout<'_>) {
        let rate = layout.state.placement_settings().move_bytes_per_second() as f64;
        let elapsed = self.updated_at.replace(now).map_or(0.0, |last| (now - last).as_secs_f64());
        for backlog in self.backlogs.values_mut() {
            *backlog -= rate * elapsed;
        }
        self.backlogs.retain(|_, backlog| *backlog > 0.0 && rate > 0.0);

        let charged = std::mem::take(&mut self.charged);
        for row in &layout.rows {
            for replica in &row.record.abandoned {
                self.backlogs.remove(&replica.node);
            }
            for replica in row.record.target.iter().filter(|replica| !row.record.replicas.contains(replica)) {
                self.charged.insert(replica.replica_id);
                if !charged.contains(&replica.replica_id) {
                    *self.backlogs.entry(replica.node).or_default() += bytes_missing(layout, row, replica.node);
                }
            }
        }
    }
}

/// A move that waits for a node must not hold up the others.
fn can_progress(layout: &Layout<'_>, row: &Row<'_>) -> bool {
    layout.count_up(&row.current) * 2 > row.current.len()
        && without(&row.wanted, &row.current).all(|node| layout.nodes[node].is_up())
}

fn slots_of(row: &Row<'_>) -> u32 {
    if row.bytes < SMALL_SHARD_BYTES { 1 } else { SLOTS_PER_MOVE }
}

/// Returns the bytes of a shard that the node with this ID has yet to copy.
fn bytes_missing(layout: &Layout<'_>, row: &Row<'_>, id: u64) -> f64 {
    let load = layout.index_of(id).and_then(|node| layout.nodes[node].load);
    let replica = load.and_then(|load| load.shards.iter().find(|replica| replica.shard == row.record.shard));
    row.bytes.saturating_sub(replica.map_or(0, |replica| replica.bytes)) as f64
}

struct Round<'a> {
    layout: &'a Layout<'a>,
    /// By node, the slots in use.
    slots: Vec<u32>,
    backlogs: Vec<f64>,
    /// The new nodes of rows.
    changes: BTreeMap<usize, Vec<usize>>,
}

impl Round<'_> {
    /// Returns the moves that have to wait.
    fn start_moves<'g>(&mut self, goal: &'g Goal<'_>) -> Vec<&'g WantedMove> {
        let mut moves: Vec<&WantedMove> = goal.moves.iter().collect();
        moves.sort_by_key(|wanted| wanted.purpose);
        let mut waiting = Vec::new();
        // The purpose of the most urgent move that waits for each node.
        let mut awaited = BTreeMap::new();
        for wanted in moves {
            let row = &self.layout.rows[wanted.row];
            let replaces_move = goal.obsolete.contains(&wanted.row) && wanted.purpose != Purpose::Balance;
            if wanted.before != row.current || (row.is_moving() && !replaces_move) {
                waiting.push(wanted);
                continue;
            }

            let live = || changed(&wanted.before, &wanted.after).filter(|node| self.layout.nodes[*node].is_up());
            let must_yield = live().any(|node| awaited.get(&node).is_some_and(|purpose| *purpose < wanted.purpose));
            // Neither an empty shard nor a move that is already running adds any work.
            let is_free = row.current.is_empty() || changed(&row.wanted, &wanted.after).next().is_none();
            if !is_free && (must_yield || !live().all(|node| self.has_capacity(row, node))) {
                for node in live() {
                    awaited.entry(node).or_insert(wanted.purpose);
                }
                waiting.push(wanted);
                continue;
            }

            self.occupy(row, &wanted.after);
            for node in without(&wanted.after, &row.wanted) {
                self.backlogs[node] += row.bytes as f64;
            }
            self.changes.insert(wanted.row, wanted.after.clone());
        }
        self.preempt(&awaited);
        waiting
    }

    /// Cancels the balancing moves that repairs are waiting for. Small shards finish soon anyway.
    fn preempt(&mut self, awaited: &BTreeMap<usize, Purpose>) {
        for (index, row) in self.layout.rows.iter().enumerate().filter(|(_, row)| row.bytes >= SMALL_SHARD_BYTES) {
            if changed(&row.current, &row.wanted).any(|node| awaited.get(&node) == Some(&Purpose::Repair))
                && Purpose::of(self.layout, row, &row.wanted) == Purpose::Balance
                && !self.changes.contains_key(&index)
            {
                self.cancel(index);
            }
        }
    }

    fn has_capacity(&self, row: &Row<'_>, node: usize) -> bool {
        let settings = self.layout.state.placement_settings();
        let rate = settings.move_bytes_per_second() as f64;
        // Up to a second's worth may be outstanding, so that the next move is ready in time.
        let is_throttled = rate > 0.0 && self.backlogs[node] > rate && !row.current.contains(&node);
        !is_throttled
            && self.slots[node] + slots_of(row) <= settings.moves_per_node_max().saturating_mul(SLOTS_PER_MOVE)
    }

    fn occupy(&mut self, row: &Row<'_>, after: &[usize]) {
        for node in changed(&row.current, after) {
            self.slots[node] += slots_of(row);
        }
    }

    fn cancel(&mut self, row: usize) {
        let mut nodes = self.layout.rows[row].current.clone();
        nodes.retain(|node| self.layout.nodes[*node].presence != Presence::Removed);
        self.changes.insert(row, nodes);
    }

    fn progress(&self, waiting: &[&WantedMove]) -> MoveProgress {
        let layout = self.layout;
        let mut active = 0;
        let mut bytes_left = vec![0.0; layout.nodes.len()];
        for (index, row) in layout.rows.iter().enumerate() {
            let change = self.changes.get(&index);
            active += u32::from(change.is_some() || row.is_moving());
            for node in without(change.unwrap_or(&row.wanted), &row.current) {
                bytes_left[node] += bytes_missing(layout, row, layout.nodes[node].id);
            }
        }
        for wanted in waiting {
            for node in without(&wanted.after, &wanted.before) {
                bytes_left[node] += layout.rows[wanted.row].bytes as f64;
            }
        }
        MoveProgress {
            active,
            waiting: u32::try_from(waiting.len()).unwrap_or(u32::MAX),
            blocked: 0,
            bytes_left: bytes_left.iter().sum::<f64>() as u64,
            seconds_left: seconds_left(layout, &bytes_left).ceil() as u64,
        }
    }
}

/// Estimates the time from the measured rate and the rate limit, whichever is slower. Returns 0 if there is neither.
fn seconds_left(layout: &Layout<'_>, bytes_left: &[f64]) -> f64 {
    let time = |bytes: f64, rate: f64| if rate > 0.0 { bytes / rate } else { 0.0 };
    let measured =
        layout.nodes.iter().filter_map(|node| node.load).map(|load| load.copied_bytes_per_second as f64).sum();
    let limit = layout.state.placement_settings().move_bytes_per_second() as f64;
    bytes_left.iter().map(|bytes| time(*bytes, limit)).fold(time(bytes_left.iter().sum(), measured), f64::max)
}
