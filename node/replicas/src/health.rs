//! Samples this node's replicas, and exchanges health reports with the other nodes. `weft_cluster_control::health` decides.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weft_cluster_base::ids::{Generation, Millis, NodeId, RaftGroup};
use weft_cluster_control::health::{
    HealthReporter, LoadMeter, NodeSample, REPEAT_INTERVAL, ReplicaSample, ReplicaUsage, recipients,
};
use weft_cluster_registry::operate::catch_up_progress;
use weft_cluster_registry::view::ClusterView;
use weft_host::instants::interval;
use weft_link::Verdict;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::{DamagedReplica, HealthNotice, NodeHealth, NodeLoad, RepairState};
use weft_raft::RaftReplica;
use weft_storage::DamagedSegment;

use super::Context;
use super::scans::ScanPace;

/// The time between samples while the node is starting or a replica lags, and the minimum otherwise.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The time between samples while the view does not change.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The number of lost ranges that a replica reports in addition to its worst damage.
const LOSSES_REPORTED_MAX: usize = 8;
/// The time between two measurements of the load.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two log lines about lagging replicas.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Reports this node's health.
pub(super) struct HealthTask {
    context: Arc<Context>,
    reporter: HealthReporter,
    /// The sequence number of the current notice.
    sequence: u64,
    /// The peers to which the current notice was sent, unless that failed.
    notified: Arc<Mutex<BTreeSet<(NodeId, Generation)>>>,
    /// While replicas lag: when that is logged next.
    log_at: Option<Instant>,
    /// Whether a jump of the clock has been logged, and still lasts.
    has_clock_jump: bool,
    pace: ScanPace,
    meter: LoadMeter,
    /// The last load, and when it was measured.
    load: Option<(Instant, NodeLoad)>,
}

impl HealthTask {
    /// Creates the task and publishes the first report, so that the node is known to be starting before it serves a probe.
    pub(super) fn new(context: Arc<Context>) -> HealthTask {
        let reporter = HealthReporter::new(Generation(context.record.generation));
        let pace = ScanPace::default();
        let mut task = HealthTask {
            context,
            reporter,
            sequence: 0,
            notified: Arc::default(),
            log_at: None,
            has_clock_jump: false,
            pace,
            meter: LoadMeter::default(),
            load: None,
        };
        task.round();
        task
    }

    /// Runs for as long as the node does.
    pub(super) async fn run(mut self) {
        let mut views = self.context.registry.view();
        let mut moves = self.context.moves.subscribe();
        let mut draining = self.context.draining.subscribe();
        let mut fast = interval(SAMPLE_INTERVAL_MIN);
        let mut slow = interval(SAMPLE_INTERVAL_MAX);
        loop {
            self.pace.wait().await;
            fast.tick().await;
            views.mark_unchanged();
            if self.round() {
                tokio::select! {
                    biased;
                    _ = slow.tick() => {}
                    _ = moves.changed() => {}
                    _ = draining.changed() => {}
                    changed = views.changed() => if changed.is_err() { return },
                }
            }
        }
    }

    /// Takes a sample, and publishes the report if it is new. Returns whether the node has caught up.
    fn round(&mut self) -> bool {
        let context = self.context.clone();
        let now = Instant::now();
        let view = context.registry.view().borrow().clone();
        if *context.draining.borrow() && !view.is_stopping(context.me) {
            context.registry.mark_stopping(context.me);
        }
        let shards_log_time = context.machines.shards().and_then(|shards| shards.log_time_max());
        let log_time = view.registry.log_time().max(shards_log_time.unwrap_or_default());
        if view.report_of(context.me).is_some_and(|report| !report.is_starting) {
            context.links.check_clock(log_time);
        }
        let sample = sample(&context, now, log_time, self.measure_load(now, &view));
        self.pace.record(sample.replicas.len());
        let knows_cluster = sample.knows_cluster;
        let notice = self.reporter.observe(now.into_std(), &view, sample).clone();
        let Some(health) = &notice.health else { return false };

        if std::mem::replace(&mut self.sequence, notice.sequence) != notice.sequence {
            self.notified.lock().clear();
            receive(&context, context.me, notice.clone());
        }
        {
            let mut inbox = context.health.lock();
            if inbox.expire(now.into_std(), &view) {
                context.registry.publish_health(inbox.reports());
            }
        }
        // Until then the report may omit replicas that the node does not know it should have.
        if knows_cluster {
            self.send(&view, health, &notice);
        }
        self.log(now, health);
        !health.is_starting && health.lagging.is_empty()
    }

    fn measure_load(&mut self, now: Instant, view: &ClusterView) -> Option<NodeLoad> {
        if self.load.as_ref().is_none_or(|(at, _)| now >= *at + LOAD_INTERVAL) {
            let replicas = self.context.machines.shards()?.sample_bytes().into_iter().map(|replica| {
                let is_incoming = view.replicas_of(replica.shard).all(|node| node != view.me);
                let bytes = if is_incoming { replica.stored.max(replica.fetched) } else { replica.stored };
                (replica.shard, ReplicaUsage { bytes, proposed_bytes: replica.proposed, is_incoming })
            });
            self.load =
                Some((now, self.meter.observe(now.into_std(), self.context.storage.spare_bytes(), replicas.collect())));
        }
        self.load.as_ref().map(|(_, load)| load.clone())
    }

    fn send(&self, view: &ClusterView, health: &NodeHealth, notice: &HealthNotice) {
        let verdicts = self.context.links.verdicts().borrow().clone();
        let linked = verdicts.iter().filter(|(_, (_, verdict))| *verdict == Verdict::Up);
        let linked = linked.map(|(node, (generation, _))| (*node, *generation));
        let recipients: BTreeSet<_> = recipients(view, linked, health).into_iter().collect();
        // A peer drops the report when it loses contact with this node, so it needs it again when it is back.
        let notified = std::mem::replace(&mut *self.notified.lock(), recipients.clone());
        for &(peer, generation) in recipients.difference(&notified) {
            let context = self.context.clone();
            let notified = self.notified.clone();
            let request = Request::Health(notice.clone());
            self.context.tasks.spawn("health notice", async move {
                if let Err(error) = context.request(peer, request, REPEAT_INTERVAL).await {
                    tracing::debug!(%peer, error = error.message, "cannot send the health report to a peer");
                    notified.lock().remove(&(peer, generation));
                }
            });
        }
    }

    fn log(&mut self, now: Instant, health: &NodeHealth) {
        if health.clock_jump_ms != 0 && !self.has_clock_jump {
            tracing::error!(
                jump_ms = health.clock_jump_ms,
                "this node's clock has jumped; correct it, or restart the node to accept it"
            );
        }
        self.has_clock_jump = health.clock_jump_ms != 0;

        if health.lagging.is_empty() {
            self.log_at = None;
        } else if now >= *self.log_at.get_or_insert(now + LOG_INTERVAL) {
            self.log_at = Some(now + LOG_INTERVAL);
            tracing::warn!("this node is not in sync: {}", catch_up_progress(health));
        }
    }
}

fn sample(context: &Context, now: Instant, log_time: Millis, load: Option<NodeLoad>) -> NodeSample {
    let peers_registry_index = context.health.lock().registry_index_max();
    // Read before the damage, so that a report never has the end of a scrub without its findings.
    let verified_replicas = context.verified.lock().values().copied().collect();
    let replica = |group: RaftReplica| {
        let leader = group.leadership().borrow().leader;
        (group.id(), ReplicaSample { replica_id: group.replica().0, leader, progress: group.progress() })
    };
    NodeSample {
        clock_jump_ms: context.links.local_time().jump_ms,
        log_time_lead_ms: context.links.lead_ms(log_time),
        is_certificate_expired: context.links.certificate_expired().is_some(),
        detoured: context.links.detoured_peers(),
        replicas: context.groups.all().into_iter().filter(|group| !group.is_stopped()).map(replica).collect(),
        knows_cluster: context.registry.check_caught_up().is_ok(),
        write_duration: context.storage.write_duration(),
        fetched_bytes: context.storage.metrics().fetched_bytes.get(),
        load,
        moves: *context.moves.borrow(),
        peers_registry_index,
        verified_replicas,
        limits: context.tasks.capacity().recent(now),
        damaged: context.storage.damaged_groups().into_iter().flat_map(|group| damage_of(context, group)).collect(),
    }
}

/// Describes a replica's worst damage, with the number of its damaged segments, and its other lost ranges.
fn damage_of(context: &Context, group: RaftGroup) -> Vec<DamagedReplica> {
    let mut damaged = context.storage.segments(group).damaged();
    damaged.sort_by_key(|segment| std::cmp::Reverse(repair_state(segment)));
    let Some((worst, others)) = damaged.split_first() else { return Vec::new() };
    let mut reported = vec![describe(group, worst, u32::try_from(damaged.len()).unwrap_or(u32::MAX))];
    let lost = others.iter().filter(|segment| repair_state(segment) == RepairState::Lost);
    reported.extend(lost.take(LOSSES_REPORTED_MAX).map(|segment| describe(group, segment, 0)));
    // The status names the last of a node's worst entries.
    reported.reverse();
    reported
}

fn describe(group: RaftGroup, segment: &DamagedSegment, segments: u32) -> DamagedReplica {
    let offsets = segment.failure.as_ref().map_or(&segment.offsets, |failure| &failure.missing.offsets);
    DamagedReplica {
        group: group.0,
        segments,
        topic: segment.partition.topic.0,
        partition: segment.partition.index,
        first_offset: offsets.start,
        last_offset: offsets.end.saturating_sub(1),
        state: repair_state(segment).into(),
    }
}

fn repair_state(segment: &DamagedSegment) -> RepairState {
    match &segment.failure {
        None => RepairState::Pending,
        Some(failure) if failure.missing.is_lost() => RepairState::Lost,
        Some(_) => RepairState::Blocked,
    }
}

/// Records a node's notice, and puts its report into the view.
pub(super) fn receive(context: &Context, from: NodeId, notice: HealthNotice) {
    let mut inbox = context.health.lock();
    if !inbox.has_report(from) {
        context.first_reports.notify_one();
    }
    if inbox.receive(Instant::now().into_std(), from, notice) {
        context.registry.publish_health(inbox.reports());
    }
}
