//! Fast failover: a leaderless group immediately elects the survivor with the longest log, without waiting for Raft's timeout. A group
//! is leaderless if its leader is declared dead or steps down, or if no replica has seen a leader since it started, as after a
//! cluster-wide power loss. `weft_cluster_membership::failover` and `weft_cluster_membership::election` decide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weft_cluster_base::ids::{Generation, LogPosition, NodeId, RaftGroup};
use weft_cluster_membership::election::Survivor;
use weft_cluster_membership::failover::{Change, Deaths, Elections, Input};
use weft_cluster_registry::view::MemberState;
use weft_common::rng::SeededRng;
use weft_link::{Verdict, Verdicts};
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{DeadNotice, LogEnd, LogEnds, LogEndsAnswer};
use weft_raft::RaftReplica;

use super::Context;
use super::scans::LeadershipChanges;

/// The timeout for a survivor's report of where its logs end.
const ENDS_TIMEOUT: Duration = Duration::from_millis(150);
/// The timeout for notifying a peer that a node is dead.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs for as long as the node does.
pub(super) async fn run(context: Arc<Context>) {
    let deaths = watch::Sender::new(());
    let elections = run_elections(&context, deaths.subscribe());
    tokio::join!(watch_deaths(&context, &deaths), elections);
}

/// Watches the peers' status, and waives the leases of dead leaders.
async fn watch_deaths(context: &Arc<Context>, deaths: &watch::Sender<()>) {
    let mut verdicts = context.links.verdicts();
    let mut leaderships = LeadershipChanges::new(&context.groups);
    let mut known = Deaths::default();
    loop {
        let groups = leaderships.begin_scan(&context.groups);
        let now = verdicts.borrow_and_update().clone();
        probe_suspects_that_are_down(context, &now);
        let state = context.registry.state();
        for change in known.follow(&now) {
            match change {
                // An edge node leads no groups.
                Change::Lost(node, _) if state.is_outside_gossip(node) => {}
                Change::Lost(node, generation) => {
                    on_node_dead(context, node, generation);
                    deaths.send_replace(());
                }
                Change::Back(node) => led_by(context, node).iter().for_each(RaftReplica::restore_lease),
            }
        }
        // A replica can process a leader's append after the leader was declared dead, and only then learn who leads.
        if waive_leases(&groups, |leader| is_dead(&now, leader)) > 0 {
            deaths.send_replace(());
        }
        drop(groups);
        let changed = tokio::select! {
            biased;
            changed = verdicts.changed() => changed,
            changed = leaderships.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Gossip starts a probe when it declares a peer down, but that probe has no result if the link closes first.
fn probe_suspects_that_are_down(context: &Context, verdicts: &Verdicts) {
    let members = context.members.borrow().clone();
    for member in members.values().filter(|member| member.state == MemberState::Down) {
        if verdicts.get(&member.id) == Some(&(member.generation, Verdict::Suspect)) {
            context.links.probe(member.id, member.generation);
        }
    }
}

fn is_dead(verdicts: &Verdicts, node: NodeId) -> bool {
    matches!(verdicts.get(&node), Some((_, Verdict::Dead)))
}

/// Waives the leases of the leaders that are lost. Returns the number of replicas that were still bound by one.
fn waive_leases(groups: &[RaftReplica], is_lost: impl Fn(NodeId) -> bool) -> usize {
    let mut waived = 0;
    for group in groups {
        let known = group.leadership().borrow().clone();
        if known.leader.is_some_and(&is_lost) && group.waive_lease(known.epoch) {
            waived += 1;
        }
    }
    waived
}

/// The groups here whose leader, as far as this replica knows, is `node`.
fn led_by(context: &Context, node: NodeId) -> Vec<RaftReplica> {
    context.groups.all().into_iter().filter(|group| group.leadership().borrow().leader == Some(node)).collect()
}

fn on_node_dead(context: &Arc<Context>, node: NodeId, generation: Generation) {
    let groups = waive_leases(&context.groups.all(), |leader| leader == node);
    tracing::info!(%node, groups, "a node is dead; starting elections in the Raft groups that it led");
    let name = context.name_of(node);
    context.decisions.record_for_node(node, format!("starts elections in the Raft groups that {name} led ({groups})"));
    for peer in context.links.peers() {
        if peer.id != node && !peer.edge {
            let context = context.clone();
            let request = Request::Dead(DeadNotice { node: node.0, generation: generation.0 });
            context.tasks.clone().spawn("dead notice", async move {
                // A peer that misses the notice has its own failure detector.
                let _ = context.request(peer.id, request, NOTICE_TIMEOUT).await;
            });
        }
    }
}

/// Elects leaders for the groups that have none.
async fn run_elections(context: &Arc<Context>, mut deaths: watch::Receiver<()>) {
    let mut leaderships = LeadershipChanges::new(&context.groups);
    let mut elections = Elections::new(context.me);
    let mut rng = SeededRng::new(context.host.random_id());
    loop {
        let mut groups = leaderships.begin_scan(&context.groups);
        groups.retain(|group| group.votes() && group.is_leaderless());
        let leaderless = groups.iter().map(|group| (group.id(), group.is_lease_waived())).collect();
        elections.handle(Instant::now().into_std(), Input::Leaderless(leaderless), &mut Vec::new());
        let due = elections.next_deadline().map(Instant::from_std);
        let death = if due.is_some_and(|due| due <= Instant::now()) {
            let paced_round = async {
                round(context, &groups, &mut elections, &mut rng).await;
                leaderships.pace.wait().await;
            };
            tokio::select! {
                biased;
                // A new death restarts the round, because it may affect more groups and leaves fewer peers to query.
                death = deaths.changed() => Some(death),
                () = paced_round => None,
            }
        } else {
            tokio::select! {
                biased;
                death = deaths.changed() => Some(death),
                changed = leaderships.changed() => if changed.is_err() { return } else { None },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => None,
            }
        };
        match death {
            Some(Ok(())) => elections.handle(Instant::now().into_std(), Input::Death, &mut Vec::new()),
            Some(Err(_)) => return,
            None => {}
        }
    }
}

/// Runs one election attempt for all of `groups`.
async fn round(context: &Arc<Context>, groups: &[RaftReplica], elections: &mut Elections, rng: &mut SeededRng) {
    // Before then a replica cannot request votes, and its increased terms would later depose leaders that the others
    // have elected.
    context.groups.wait_until_participating().await;
    let begun = Instant::now();
    let ends = query_voters(context, groups).await;
    let took = begun.elapsed();
    let view = context.registry.view().borrow().clone();
    for group in groups {
        let mine = Some((log_end(group), context.me)).filter(|(end, _)| !end.led);
        let others = ends.get(&group.id()).into_iter().flatten().copied();
        let survivors = others.chain(mine).map(|(end, node)| Survivor {
            may_campaign: end.voter,
            stays: context.may_lead(&view, node),
            // A last position of 0 means an empty log, except on a voter, which has the first membership at index 0 in
            // term 0.
            last: Some(LogPosition { term: end.term, index: end.index }).filter(|last| end.voter || last.index > 0),
            replica: end.replica_id,
            node,
        });
        let survivors: Vec<Survivor> = survivors.collect();
        let answered = survivors.len();
        let voters = group.voters().len();
        let input =
            Input::Polled { group: group.id(), survivors, voters: group.members().voters, took, roll: rng.roll() };
        let mut stands = Vec::new();
        elections.handle(Instant::now().into_std(), input, &mut stands);
        if !stands.is_empty() && group.is_leaderless() {
            let text = format!(
                "stands for election: it is next in line among the remaining replicas ({answered} of {voters})"
            );
            context.decisions.record_for_group(group.id(), text);
            group.elect().await;
        }
    }
}

/// Returns, by group, the log ends of the other voters that also have no leader. Sends one request per node. Voters are
/// taken from this replica's membership: a peer may not yet know that it is a voter, but still grants its vote.
async fn query_voters(context: &Arc<Context>, groups: &[RaftReplica]) -> BTreeMap<RaftGroup, Vec<(LogEnd, NodeId)>> {
    let mut wanted: BTreeMap<NodeId, LogEnds> = BTreeMap::new();
    for group in groups {
        let id = group.id().0;
        let term = group.not_leading_up_to();
        let nodes: BTreeSet<NodeId> = group.voters().into_values().collect();
        for node in nodes.into_iter().filter(|node| *node != context.me) {
            let request = wanted.entry(node).or_default();
            request.groups.push(id);
            request.terms.push(term);
        }
    }
    let verdicts = context.links.verdicts().borrow().clone();
    let requests =
        wanted.into_iter().filter(|(node, _)| !is_dead(&verdicts, *node)).map(|(node, request)| async move {
            (node, context.request(node, Request::LogEnds(request), ENDS_TIMEOUT).await)
        });
    let mut ends: BTreeMap<RaftGroup, Vec<(LogEnd, NodeId)>> = BTreeMap::new();
    for (node, answer) in futures::future::join_all(requests).await {
        let Ok(Response::LogEnds(answer)) = answer else { continue };
        for end in answer.ends.into_iter().filter(|end| !end.led) {
            ends.entry(RaftGroup(end.group)).or_default().push((end, node));
        }
    }
    ends
}

/// Reports where the requested groups' logs end, to a node that is looking for a new leader.
pub(super) fn log_ends(context: &Context, from: NodeId, request: &LogEnds) -> LogEndsAnswer {
    for (id, term) in request.groups.iter().zip(&request.terms) {
        // The requester leads in none of these terms, even if this replica still considers it the leader. That happens
        // when a leader has voted for a candidate that then failed to win.
        if let Some(group) = context.groups.get(RaftGroup(*id)) {
            group.record_not_leading(from, *term);
        }
    }
    if !context.groups.is_participating() {
        // Report nothing, so that the requester does not wait for a replica that cannot campaign yet.
        return LogEndsAnswer::default();
    }
    let groups = request.groups.iter().filter_map(|id| context.groups.get(RaftGroup(*id)));
    LogEndsAnswer { ends: groups.filter(|group| !group.is_stopped()).map(|group| log_end(&group)).collect() }
}

fn log_end(group: &RaftReplica) -> LogEnd {
    let LogPosition { term, index } = group.last().unwrap_or_default();
    let voter = group.votes();
    // A replica that is voting is left out of the next campaign, like one that has a leader.
    let led = !group.is_leaderless() || group.is_voting();
    LogEnd { group: group.id().0, term, index, replica_id: group.replica().0, voter, led }
}
