//! Reconciles this node's replicas with the shard table, moves replicas of the groups that it leads, and plans the table if it leads
//! the registry. `weft_cluster_control::reconcile` decides.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use weft_cluster_base::ids::{NodeId, RaftGroup, ShardId};
use weft_cluster_control::planner::{PlannerInput, ShardPlanner};
use weft_cluster_control::reconcile::{
    Absences, GroupBootstrap, RegistryMembership, Repair, Repairs, Successions, guards_zones, has_quorum_without,
    is_damaged_elsewhere, is_left_over, is_replacement_complete, plan_voters, replica_on, wanted, zones_of,
};
use weft_cluster_control::shrinking::awaits_verification;
use weft_cluster_membership::range_repair::RepairFailure;
use weft_cluster_registry::placement::{Membership, Move, next_move};
use weft_cluster_registry::registry::{self, State};
use weft_cluster_registry::view::ClusterView;

use tokio::time::{Instant, sleep, timeout};
use weft_host::instants::interval;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{PlanBalance, PlannedShard, ReplaceReplica, RewindLogTime, SeatsTaken, ShardMoved};
use weft_raft::RaftReplica;

use super::Context;
use super::scans::{LeadershipChanges, ScanPace};
use super::transfer::{balance, transfer_away};

/// The interval between rounds, which also run on every change of a leadership, the nodes or the table.
const ROUND_EVERY: Duration = Duration::from_millis(500);
/// The interval while moves wait for others, each of which takes several rounds.
const BUSY_ROUND_EVERY: Duration = Duration::from_millis(100);
/// How long a change of the registry may take.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader that must step down looks for a successor before it retries in the next round.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pseudo group IDs that mark a plan for the shard table, the registry's voters or its log time as in flight in `busy`.
const TABLE: RaftGroup = RaftGroup(u64::MAX);
const VOTERS: RaftGroup = RaftGroup(u64::MAX - 1);
const LOG_TIME: RaftGroup = RaftGroup(u64::MAX - 2);

/// The state kept between rounds.
#[derive(Default)]
struct ReconcileState {
    founding: GroupBootstrap,
    absences: Absences,
    planner: ShardPlanner,
    successions: Successions,
    repairs: Repairs,
    /// The highest replica ID that may have been in use before the journal lost frames. Read from the registry once per
    /// process.
    suspect_replica_id_max: Option<u64>,
    /// The groups that a background task is changing.
    busy: Arc<Mutex<BTreeSet<RaftGroup>>>,
}

/// Runs for as long as the node does.
pub(super) async fn run(context: Arc<Context>) {
    let mut memory = ReconcileState::default();
    let mut states = context.registry.states();
    let mut leaderships = LeadershipChanges::new(&context.groups);
    let mut every = interval(ROUND_EVERY);
    let mut seen = Arc::<State>::default();
    let mut pace = ScanPace::default();
    loop {
        let is_busy = context.registry.view().borrow().move_progress().is_some_and(|moves| moves.waiting > 0);
        let is_due = tokio::select! {
            biased;
            _ = every.tick() => true,
            changed = leaderships.changed() => if changed.is_err() { return } else { true },
            changed = states.changed() => if changed.is_err() { return } else { false },
            () = context.first_reports.notified() => context.registry.acting(),
            () = sleep(BUSY_ROUND_EVERY), if is_busy => true,
        };
        // Each completed move changes the table, and each round reads all of it.
        pace.wait().await;
        let state = states.borrow_and_update().clone();
        // Skip changes that move no replica, such as new topics, of which there may be thousands.
        if state.cluster_id() == 0 || !is_due && state.has_placement_of(&seen) {
            continue;
        }
        leaderships.begin_scan(&context.groups);
        seen = state.clone();
        pace.record(state.shards_total() as usize);
        if let Err(error) = round(&context, &state, &mut memory).await {
            tracing::warn!(%error, "this node's replicas do not match the shard table yet");
        }
    }
}

async fn round(context: &Arc<Context>, state: &Arc<State>, memory: &mut ReconcileState) -> io::Result<()> {
    let view = context.registry.view().borrow().clone();
    let draining = *context.draining.borrow();
    context.sync_starts(state);
    context.groups.fence_diverged().await;
    fence_corrupt(context, state, &view, memory).await;
    rebuild_fenced(context, state, &view, memory).await?;
    create(context, state, memory).await?;
    initialize(context, state, memory).await;
    change_memberships(context, state, memory);
    if !draining {
        balance(context, state, &view, &mut memory.successions);
    }
    if context.registry.acting() {
        replan(context, state, &view, memory);
        rewind_log_time(context, state, memory);
    } else {
        memory.absences = Absences::default();
        memory.planner = ShardPlanner::default();
    }
    let progress = memory.planner.progress();
    context.moves.send_if_modified(|known| std::mem::replace(known, progress) != progress);
    release_retired(context, &view);
    delete(context, state).await
}

/// Deletes the files of failed replicas once their successors vote.
fn release_retired(context: &Context, view: &ClusterView) {
    for id in context.storage.retired_groups() {
        let running = context.groups.get(id).map(|group| group.replica().0);
        let is_intact = context.storage.segments(id).damaged().is_empty();
        if is_intact && context.registry.check_caught_up().is_ok() && is_replacement_complete(view, id, running) {
            context.storage.release_retired(id);
        }
    }
}

/// Fences replicas whose damaged segments cannot be repaired by range, after transferring their leadership, but only if the other
/// replicas can continue and rebuild this one.
///
/// The registry must agree first, and replaces one replica of a group at a time, so that two replicas that rely on each
/// other are not both fenced.
async fn fence_corrupt(context: &Arc<Context>, state: &State, view: &ClusterView, memory: &mut ReconcileState) {
    for group in context.groups.all() {
        let id = group.id();
        let now = Instant::now();
        let damaged = context.storage.segments(id).damaged();
        let unrepairable = damaged.into_iter().find(|it| it.failure.as_ref().is_some_and(RepairFailure::needs_rebuild));
        let Some(reason) = unrepairable.map(|segment| segment.reason) else { continue };
        let Some(given) = replica_on(state, id, context.me) else { continue };
        let is_settled = state.is_settled(id);
        let may_go = is_settled
            && !is_damaged_elsewhere(view, id)
            && has_quorum_without(context.me, &group.members(), |node| view.usable(node));
        let leave =
            || transfer_away(context, group.clone(), now + LEAVE_TIMEOUT, "the data of this replica is corrupt");
        match memory.repairs.next(now.into_std(), id, given, Some(group.replica().0), may_go) {
            Repair::RequestReplacement(failed) => request_replacement(context, id, failed),
            Repair::Renew(_) => {
                leave().await;
                context.groups.fence(id, reason).await;
            }
            // A corrupt leader cannot rebuild other replicas. The next leader's data may be corrupt too, so transfers
            // are rate-limited.
            Repair::Wait if !is_settled && group.leadership().borrow().acting && memory.successions.may(id) => {
                memory.successions.handed(now.into_std(), id);
                leave().await;
            }
            Repair::Wait => {}
        }
    }
}

/// Requests that the registry replace a failed replica of this node. The new replica ID arrives with the shard table.
fn request_replacement(context: &Arc<Context>, id: RaftGroup, failed: u64) {
    let context = context.clone();
    context.tasks.clone().spawn("replica replacement", async move {
        propose(&context, Command::ReplaceReplica(ReplaceReplica { group: id.0, replica_id: failed })).await;
    });
}

/// Replaces fenced replicas with empty ones under new IDs, which their leaders then rebuild.
async fn rebuild_fenced(
    context: &Arc<Context>,
    state: &State,
    view: &ClusterView,
    memory: &mut ReconcileState,
) -> io::Result<()> {
    for id in context.groups.all_fenced().into_keys() {
        let Some(given) = replica_on(state, id, context.me) else { continue };
        // The ID is 0 if the record that held it was in a corrupt part of the journal.
        let had = context.storage.log(id).map(|log| log.replica()).filter(|replica| *replica != 0);
        let leader = match id.shard() {
            None => context.registry.leader(),
            Some(shard) => view.owners.get(&shard).map(|owner| owner.node),
        };
        let is_led = leader.is_some_and(|leader| leader != context.me && view.usable(leader));
        match memory.repairs.next(Instant::now().into_std(), id, given, had, is_led) {
            Repair::Wait => {}
            Repair::RequestReplacement(failed) => request_replacement(context, id, failed),
            Repair::Renew(replica) => {
                tracing::info!(group = %id, replica, "replacing a failed replica");
                context
                    .decisions
                    .record_for_group(id, "rebuilds its replica: the previous one failed an integrity check");
                context.groups.retire(id).await?;
                memory.repairs.renewed(id);
            }
        }
    }
    Ok(())
}

/// Creates the replicas that the table assigns to this node. Fenced ones must not vote, and are left to
/// `rebuild_fenced`.
async fn create(context: &Arc<Context>, state: &State, memory: &mut ReconcileState) -> io::Result<()> {
    let shards = state.shards().map(|row| RaftGroup::of(ShardId(row.shard)));
    for id in std::iter::once(RaftGroup::REGISTRY).chain(shards) {
        let Some(replica) = replica_on(state, id, context.me) else { continue };
        if context.groups.get(id).is_some() || context.groups.fenced(id).is_some() {
            continue;
        }
        if context.storage.has_lost_frames() && replica <= suspect_replica_id_max(context, memory).await? {
            let reason = "it may have been created, and have voted, in a part of the journal that is damaged";
            context.groups.fence(id, reason.to_owned()).await;
            continue;
        }
        context.groups.create(id, replica).await?;
    }
    Ok(())
}

/// Returns the highest replica ID that this node may have had before it lost part of its journal: the highest that the
/// registry's leader has assigned so far.
async fn suspect_replica_id_max(context: &Arc<Context>, memory: &mut ReconcileState) -> io::Result<u64> {
    if let Some(newest) = memory.suspect_replica_id_max {
        return Ok(newest);
    }
    let state = context.registry.read(PROPOSE_TIMEOUT).await.map_err(|error| io::Error::other(error.message))?;
    Ok(*memory.suspect_replica_id_max.insert(state.replica_id_max()))
}

/// Gives new groups their first membership.
async fn initialize(context: &Arc<Context>, state: &State, memory: &mut ReconcileState) {
    for row in state.shards() {
        let id = RaftGroup::of(ShardId(row.shard));
        let Some(group) = context.groups.get(id) else { continue };
        // Only a shard's initial replicas do this. Later ones receive the membership from the leader.
        if !row.replicas.iter().any(|replica| replica.replica_id == group.replica().0) {
            continue;
        }
        if !group.replicas().is_empty() || group.initialized().await {
            memory.founding.bootstrapped(id);
            continue;
        }
        if !memory.founding.writes(Instant::now().into_std(), id, row.preferred == context.me.0) {
            continue;
        }
        let voters: BTreeMap<u64, NodeId> =
            row.replicas.iter().map(|replica| (replica.replica_id, NodeId(replica.node))).collect();
        if let Err(error) = group.initialize(&voters).await {
            tracing::warn!(group = %id, %error, "cannot initialize the Raft group's membership");
        }
    }
}

/// Moves the memberships of the groups that this node leads towards the table, a step at a time.
fn change_memberships(context: &Arc<Context>, state: &Arc<State>, memory: &ReconcileState) {
    for group in context.groups.all() {
        if !group.leadership().borrow().acting {
            continue;
        }
        let Some(wanted) = wanted(state, group.id()) else { continue };
        let is_settled = state.is_settled(group.id());
        let present: BTreeMap<u64, NodeId> = group.replicas();
        if wanted.is_empty() || (present == wanted && group.voters() == wanted && is_settled) {
            continue;
        }
        let id = group.id();
        let view = context.registry.view().borrow().clone();
        if group.settled() && id.shard().is_some_and(|shard| awaits_verification(state, &view, shard)) {
            continue;
        }
        if !memory.busy.lock().insert(id) {
            continue;
        }
        let context = context.clone();
        let busy = memory.busy.clone();
        context.tasks.clone().spawn("replica move", async move {
            if let Err(error) = step(&context, &group, &wanted, is_settled).await {
                tracing::warn!(group = %id, %error, "a step of a replica move failed; retrying");
            }
            busy.lock().remove(&id);
        });
    }
}

/// Takes one step, as the group's leader, towards the membership in the table.
async fn step(
    context: &Arc<Context>,
    group: &RaftReplica,
    wanted: &BTreeMap<u64, NodeId>,
    is_settled: bool,
) -> io::Result<()> {
    if !group.settled() {
        return group.finish_change().await;
    }
    let voters: BTreeSet<u64> = group.voters().into_keys().collect();
    let view = context.registry.view().borrow().clone();
    let now = Membership {
        leader: (group.replica().0, context.me),
        replicas: group.replicas(),
        voters,
        zones: zones_of(&view.registry, &group.replicas()),
        guards_zones: guards_zones(&view.registry, group.id()),
        is_reported: is_settled,
    };
    let node = |replica: u64| wanted.get(&replica).or(now.replicas.get(&replica)).copied();
    let answers = |replica: u64| node(replica).is_some_and(|node| view.usable(node));
    match next_move(&now, wanted, |replica| answers(replica) && group.caught_up(replica)) {
        None => Ok(()),
        Some(Move::TransferLeadership) => {
            transfer_away(
                context,
                group.clone(),
                Instant::now() + LEAVE_TIMEOUT,
                "this node's replica is being removed",
            )
            .await;
            Ok(())
        }
        Some(Move::AddLearner(replica, node)) => {
            tracing::info!(group = %group.id(), replica, %node, "adding a replica");
            context.decisions.record_for_group(group.id(), format!("builds a new replica on {}", view.name_of(node)));
            group.add_learner(replica, node).await
        }
        Some(Move::ChangeVoters(_) | Move::ReportMoved) if !is_still_wanted(context, group, wanted).await => Ok(()),
        Some(Move::ChangeVoters(voters)) => {
            tracing::info!(group = %group.id(), from = ?now.voters, to = ?voters, "changing the voters");
            let names: Vec<String> = voters.iter().filter_map(|id| node(*id)).map(|node| view.name_of(node)).collect();
            context
                .decisions
                .record_for_group(group.id(), format!("makes the replicas on {} the voters", names.join(", ")));
            group.change_voters(voters).await
        }
        Some(Move::DropLearners(idle)) => group.drop_learners(idle).await,
        Some(Move::ReportMoved) => {
            let replica_ids = wanted.keys().copied().collect();
            let completed = match group.id().shard() {
                None => Command::SeatsTaken(SeatsTaken { replica_ids }),
                Some(shard) => Command::ShardMoved(ShardMoved { shard: shard.0, replica_ids }),
            };
            propose(context, completed).await;
            Ok(())
        }
    }
}

/// Confirms that a shard's move has not been cancelled, and that this node still leads it. Otherwise a replica could become a voter
/// after the registry has marked it for deletion.
async fn is_still_wanted(context: &Context, group: &RaftReplica, replicas: &BTreeMap<u64, NodeId>) -> bool {
    if group.id() == RaftGroup::REGISTRY {
        return true;
    }
    let state = context.registry.read(PROPOSE_TIMEOUT).await;
    state.is_ok_and(|state| wanted(&state, group.id()).as_ref() == Some(replicas))
        && matches!(timeout(PROPOSE_TIMEOUT, group.read_index()).await, Ok(Ok(_)))
}

async fn propose(context: &Context, command: Command) {
    let caller = context.registry.node_caller();
    if let Err(refused) = context.registry.propose(&caller, registry::command(command), PROPOSE_TIMEOUT).await {
        tracing::info!(reason = refused.message, "the registry did not commit a change to the shard table");
    }
}

/// On the registry's leader, plans changes to the registry's voters and the shard table. At most one plan of each kind
/// is in flight.
fn replan(context: &Arc<Context>, state: &Arc<State>, view: &ClusterView, memory: &mut ReconcileState) {
    let now = Instant::now().into_std();
    memory.absences.observe(now, state, view);
    let gone = memory.absences.gone(now, context.config.forget_after);
    if let Some(group) = context.groups.get(RaftGroup::REGISTRY).filter(RaftReplica::settled) {
        let group = RegistryMembership { replicas: group.replicas(), voters: group.voters() };
        let voters_max = context.config.registry_voters_max as usize;
        if let Some(plan) = plan_voters(state, &group, &memory.absences, &gone, voters_max) {
            propose_plan(context, memory, VOTERS, "the registry's voters", Command::PlanSeats(plan));
        }
    }
    if memory.busy.lock().contains(&TABLE) {
        return;
    }
    let load = context.health.lock().loads();
    if let Some(plan) =
        memory.planner.plan(now, PlannerInput { state, load: &load, absences: &memory.absences, gone: &gone })
    {
        propose_plan(context, memory, TABLE, "the shard table", plan);
    }
}

/// On the registry's leader, sets log time back once a jump of the clocks is corrected.
fn rewind_log_time(context: &Arc<Context>, state: &State, memory: &ReconcileState) {
    if context.links.log_time(state.log_time(), || state.registry_voters().collect()) < state.log_time() {
        propose_plan(context, memory, LOG_TIME, "log time", Command::RewindLogTime(RewindLogTime {}));
    }
}

/// Proposes a plan, unless one of the same kind is in flight.
fn propose_plan(context: &Arc<Context>, memory: &ReconcileState, mark: RaftGroup, of: &'static str, plan: Command) {
    if !memory.busy.lock().insert(mark) {
        return;
    }
    match &plan {
        Command::PlanSeats(plan) => tracing::info!(from = ?plan.present, to = ?plan.nodes, "planning {of}"),
        Command::PlanShards(plan) | Command::PlanBalance(PlanBalance { plan: Some(plan), .. }) => {
            tracing::info!(rows = plan.shards.len(), "planning {of}");
            plan.shards.iter().for_each(|planned| record_plan(context, planned));
        }
        _ => {}
    }
    let context = context.clone();
    let busy = memory.busy.clone();
    context.tasks.clone().spawn("plan", async move {
        propose(&context, plan).await;
        busy.lock().remove(&mark);
    });
}

/// Records a shard's planned placement in the decision log, with the reason for each node that loses its replica.
fn record_plan(context: &Context, planned: &PlannedShard) {
    let view = context.registry.view().borrow().clone();
    let name = |node: &u64| view.name_of(NodeId(*node));
    let names: Vec<String> = planned.nodes.iter().map(name).collect();
    let mut text = format!("places it on {}, led by {}", names.join(", "), name(&planned.preferred));
    let replicas = view.replicas_of(ShardId(planned.shard)).filter(|node| !planned.nodes.contains(&node.0));
    for left in replicas {
        let why = if view.registry.drains(left) {
            "is drained"
        } else if view.usable(left) {
            "has its share of replicas"
        } else {
            "is down"
        };
        text.push_str(&format!("; {} {why}", view.name_of(left)));
    }
    context.decisions.record_for_group(RaftGroup::of(ShardId(planned.shard)), text);
}

/// Deletes the replicas that the table does not assign to this node. The local copy of the table may be stale, so a
/// linearizable read confirms it first.
async fn delete(context: &Arc<Context>, state: &State) -> io::Result<()> {
    let stale = |state: &State, group: &RaftReplica| is_left_over(state, group.id(), context.me, group.replica().0);
    let candidates: Vec<RaftReplica> = context.groups.all().into_iter().filter(|group| stale(state, group)).collect();
    if candidates.is_empty() {
        return Ok(());
    }
    let Ok(state) = context.registry.read(PROPOSE_TIMEOUT).await else { return Ok(()) };
    for group in candidates.into_iter().filter(|group| stale(&state, group)) {
        // Keep a replica that is still a voter and the leader, because its move is not complete.
        if group.voters().get(&group.replica().0) == Some(&context.me) && still_leads(context, &group) {
            continue;
        }
        tracing::info!(group = %group.id(), replica = %group.replica(), "removing a replica that has moved to another node");
        context.decisions.record_for_group(group.id(), "removes its replica: other nodes have replaced it");
        let awaits_successor = replica_on(&state, group.id(), context.me).is_some();
        // A file that could not be read during the move may have events that the new replica lacks.
        let is_damaged = !context.storage.segments(group.id()).damaged().is_empty();
        if awaits_successor || is_damaged {
            context.groups.retire(group.id()).await?;
        } else {
            context.groups.delete(group.id()).await?;
        }
    }
    Ok(())
}

/// A leader whose followers were all replaced during its absence gets no response with a later term, so only the view shows its successor.
fn still_leads(context: &Context, group: &RaftReplica) -> bool {
    let leadership = group.leadership().borrow().clone();
    let owner = group.id().shard().and_then(|shard| context.registry.view().borrow().owners.get(&shard).copied());
    leadership.acting && owner.is_none_or(|owner| owner.epoch <= leadership.epoch)
}
