//! Builds the `ClusterView` from the registry, members, peer statuses, shard leaders, health reports and token expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::{Millis, NodeId, ShardId};
use weft_cluster_control::edge;
use weft_cluster_registry::health::{ClusterHealth, HealthReports, ISOLATED_AFTER};
use weft_cluster_registry::operate::needs_migration;
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_host::Host;
use weft_link::{Verdict, Verdicts};

use super::RegistryHandle;

/// The longest wait for a credential's expiry, because the wall clock may be changed meanwhile.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// An edge node checks its idle links only twice a second, so it notices their silence up to this much later.
const EDGE_DETECTION_DELAY: Duration = Duration::from_millis(500);

type Members = Arc<BTreeMap<NodeId, Member>>;
type OwnerMap = Arc<BTreeMap<ShardId, Owner>>;

/// Rebuilds and publishes the view whenever one of its inputs changes, a credential expires, or the node becomes isolated.
pub async fn compose(
    registry: RegistryHandle,
    host: Arc<dyn Host>,
    mut members: watch::Receiver<Members>,
    mut owners: watch::Receiver<OwnerMap>,
) {
    let inner = registry.inner.clone();
    let (is_configured_to_enforce, audit_topic) = {
        let first = inner.view.borrow();
        (first.enforces_access, first.audit_topic.clone())
    };
    let mut verdicts = inner.links.verdicts();
    let mut states = registry.states();
    let mut group = inner.group.subscribe();
    let mut hint = inner.leader.subscribe();
    let mut placed = inner.cluster_verified.subscribe();
    let mut withdrawn = inner.withdrawn.subscribe();
    let mut ends = inner.credential_expiries.subscribe();
    let mut reported = inner.reported_members.subscribe();
    let mut health = inner.health.subscribe();
    let mut relayed = inner.relayed_health.subscribe();
    let mut stopping = inner.stopping.subscribe();
    let mut source = registry.source();
    let delay = if inner.links.me().edge { EDGE_DETECTION_DELAY } else { Duration::ZERO };
    let mut isolation = Isolation { grace_period: ISOLATED_AFTER.saturating_sub(delay), ..Isolation::default() };
    let mut enforces_access = is_configured_to_enforce;
    let mut has_started = false;
    loop {
        let mut leadership = group.borrow_and_update().as_ref().map(weft_raft::RaftReplica::leadership);
        hint.borrow_and_update();
        let led = leadership.as_mut().and_then(|leadership| leadership.borrow_and_update().leader);
        let state = states.borrow_and_update().clone();
        let all = edge::members(&members.borrow_and_update(), &reported.borrow_and_update(), &state);
        let (judged, cut_off) = apply_peer_statuses(all, &verdicts.borrow_and_update(), inner.me);
        let reports = merge_reports(&health.borrow_and_update(), &relayed.borrow_and_update());
        // A running node keeps its mode, because it has ignored the tokens of its open streams, and may lack an identity provider.
        let was_enforcing = enforces_access;
        if !has_started {
            enforces_access = is_configured_to_enforce || state.enforces_access();
        }
        let mut view = ClusterView {
            me: inner.me,
            registry: state,
            registry_leader: led.or(*inner.leader.borrow()),
            members: judged,
            owners: BTreeMap::clone(&owners.borrow_and_update()),
            cut_off,
            enforces_access,
            audit_topic: audit_topic.clone(),
            as_of: host.wall(),
            health: ClusterHealth { reports, is_isolated: false, stopping: stopping.borrow_and_update().clone() },
        };
        // An edge node has no links to most members, so it only knows their state while it follows a node.
        let is_uninformed =
            source.borrow_and_update().0.is_none() && inner.links.me().edge && view.registry.applied().is_some();
        let is_withdrawn = *withdrawn.borrow_and_update();
        let isolated_in = isolation.update(view.has_majority() && !is_uninformed && !is_withdrawn, &mut view);
        inner.credential_expiries.send_if_modified(|ends| {
            *ends = ends.split_off(&view.as_of);
            false
        });
        let ending = enforces_access.then(|| next_expiry(&view, &ends.borrow_and_update())).flatten();
        if enforces_access != was_enforcing {
            // A request that finds the node caught up must not be checked against the previous view.
            inner.view.send_replace(Arc::new(view.clone()));
        }
        if view.settled() && *placed.borrow_and_update() && !needs_migration(&view.registry) {
            has_started |= view.report_of(view.me).is_some_and(|report| !report.is_starting);
            inner.not_ready_reason.send_if_modified(|awaited| awaited.take_if(|_| !registry.is_withdrawn()).is_some());
        }
        inner.view.send_replace(Arc::new(view));
        let led = async {
            match &mut leadership {
                Some(leadership) => drop(leadership.changed().await),
                None => std::future::pending().await,
            }
        };
        let ended = async {
            match ending.into_iter().chain(isolated_in).min() {
                Some(left) => sleep(left).await,
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! {
            biased;
            changed = states.changed() => changed,
            changed = verdicts.changed() => changed,
            changed = members.changed() => changed,
            changed = reported.changed() => changed,
            changed = owners.changed() => changed,
            changed = health.changed() => changed,
            changed = relayed.changed() => changed,
            changed = stopping.changed() => changed,
            changed = source.changed() => changed,
            changed = group.changed() => changed,
            changed = hint.changed() => changed,
            changed = placed.changed() => changed,
            changed = withdrawn.changed() => changed,
            changed = ends.changed() => changed,
            () = led => Ok(()),
            () = ended => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Tracks how long this node has been without a majority.
#[derive(Default)]
struct Isolation {
    grace_period: Duration,
    majority_lost_at: Option<Instant>,
    is_isolated: bool,
}

impl Isolation {
    /// Marks `view` if the node is isolated. Otherwise returns the time until it will be, unless it has a majority.
    fn update(&mut self, has_majority: bool, view: &mut ClusterView) -> Option<Duration> {
        let now = Instant::now();
        self.majority_lost_at = (!has_majority).then(|| self.majority_lost_at.unwrap_or(now));
        let left = self.majority_lost_at.map(|lost_at| (lost_at + self.grace_period).saturating_duration_since(now));
        view.health.is_isolated = left == Some(Duration::ZERO) || view.is_registry_stale();
        match (std::mem::replace(&mut self.is_isolated, view.health.is_isolated), view.health.is_isolated) {
            (false, true) if view.is_registry_stale() => {
                tracing::warn!("this node receives no updates of the registry; rejecting event clients")
            }
            (false, true) => {
                tracing::warn!("this node cannot reach a majority of its cluster; rejecting event clients")
            }
            (true, false) => tracing::info!("this node reaches a majority of its cluster again"),
            _ => {}
        }
        left.filter(|left| !left.is_zero())
    }
}

/// Adds the reports that were relayed to an edge node to its own.
fn merge_reports(own: &Arc<HealthReports>, relayed: &HealthReports) -> Arc<HealthReports> {
    if relayed.is_empty() {
        return own.clone();
    }
    Arc::new(relayed.iter().chain(own.iter()).map(|(node, report)| (*node, report.clone())).collect())
}

/// Returns the time until the next token or other credential expires, capped at `CLOCK_CHECK_INTERVAL`.
fn next_expiry(view: &ClusterView, ends: &BTreeSet<Millis>) -> Option<Duration> {
    let other = ends.iter().copied().find(|end| *end > view.as_of);
    let Millis(next) = view.registry.next_token_expiry(view.as_of).into_iter().chain(other).min()?;
    let left = u64::try_from(next.saturating_sub(view.as_of.0)).unwrap_or_default();
    Some(Duration::from_millis(left).min(CLOCK_CHECK_INTERVAL))
}

/// Applies the links' peer statuses to the members, so that routing avoids a failed peer before gossip confirms the
/// failure. Also returns the peers that gossip reports alive although their link is not up.
fn apply_peer_statuses(
    mut judged: BTreeMap<NodeId, Member>,
    verdicts: &Verdicts,
    me: NodeId,
) -> (BTreeMap<NodeId, Member>, BTreeSet<NodeId>) {
    let mut cut_off = BTreeSet::new();
    for (id, member) in &mut judged {
        let Some((generation, verdict)) = verdicts.get(id).filter(|_| *id != me) else { continue };
        let present = *generation >= member.generation;
        if present && member.state == MemberState::Alive && *verdict != Verdict::Up {
            cut_off.insert(*id);
        }
        member.state = match (member.state, verdict) {
            (MemberState::Alive, Verdict::Suspect) if present => MemberState::Suspect,
            (MemberState::Alive | MemberState::Suspect, Verdict::Dead) if present => MemberState::Down,
            (state, _) => state,
        };
    }
    (judged, cut_off)
}
