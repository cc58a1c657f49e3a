//! Runs a service's outlier detector, and publishes its decisions to balancing and to operators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::policy::Outcome;
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::{
    self, BrokenRoutes, EjectionChange, InstanceFailure, OutlierDetector, OutlierSettings,
};

use super::balancer::{BalancerPool, Member};
use super::instance_stats::InstanceStats;
use crate::call::CallSpec;

/// The outlier detection of a service. Successful calls other than probes never wait for its lock.
#[derive(Default)]
pub(crate) struct Ejections {
    detector: Mutex<OutlierDetector>,
    ejected: AtomicUsize,
    has_suspect: AtomicBool,
    routes: Mutex<BrokenRoutes>,
    has_broken_route: AtomicBool,
}

fn settings(view: &ClusterView, service: &Service) -> OutlierSettings {
    let policy = service.outlier_detection();
    OutlierSettings::new(policy, !service.is_owned()).with_expendable(policy, route::fallback_instances(view, service))
}

impl Ejections {
    pub(crate) fn is_any_ejected(&self) -> bool {
        self.ejected.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the calls of this call's client or key only fail, while others succeed.
    pub(crate) fn fails_alone(&self, call: &CallSpec<'_>) -> bool {
        self.has_suspect.load(Ordering::Relaxed) && self.detector.lock().fails_alone(call.origin())
    }

    /// Records an error response, and returns whether its route is at fault instead of the instance.
    pub(crate) fn blames_route(&self, member: &Member, route: u64, now_us: u64) -> bool {
        let is_repeated = self.routes.lock().record_failure(member.id(), route, now_us);
        self.has_broken_route.store(true, Ordering::Relaxed);
        is_repeated && ![0, route].contains(&member.stats.working_route.load(Ordering::Relaxed))
    }

    pub(crate) fn record_success(&self, member: &Member, call: &CallSpec<'_>, route: u64) {
        member.stats.working_route.store(route, Ordering::Relaxed);
        if self.has_broken_route.load(Ordering::Relaxed)
            && let Some(mut routes) = self.routes.try_lock()
        {
            routes.record_success(member.id(), route);
        }
        if self.has_suspect.load(Ordering::Relaxed)
            && let Some(mut detector) = self.detector.try_lock()
        {
            detector.record_success(member.id(), call.origin());
            self.has_suspect.store(detector.has_suspect(), Ordering::Relaxed);
        }
    }

    /// See [`InstanceFailure`] for `is_inconclusive`.
    pub(crate) fn record_failure(
        &self,
        rotation: &BalancerPool,
        member: &Member,
        call: &CallSpec<'_>,
        is_inconclusive: bool,
        now_us: u64,
    ) {
        let settings = settings(&rotation.view, &rotation.service);
        let mut detector = self.detector.lock();
        let instance = member.id();
        let failure = InstanceFailure {
            instance,
            earlier_successes: member.stats.take_successes(),
            is_inconclusive,
            origin: call.origin(),
        };
        let change = detector.record_failure(&settings, rotation.active(), failure, now_us);
        self.has_suspect.store(true, Ordering::Relaxed);
        if change.is_some() {
            self.publish(&detector, instance, &member.stats, change, now_us);
        }
    }

    /// Makes a call the member's only probe, if one is due.
    pub(crate) fn start_probe(&self, member: &Member, now_us: u64) -> bool {
        if !member.stats.is_probe_due(now_us) {
            return false;
        }
        let mut detector = self.detector.lock();
        let started = detector.start_probe(member.id(), now_us);
        self.publish(&detector, member.id(), &member.stats, None, now_us);
        started
    }

    pub(crate) fn probe_responded(&self, member: &Member, now_us: u64) {
        self.detector.lock().probe_responded(member.id(), now_us);
    }

    pub(crate) fn finish_probe(&self, rotation: &BalancerPool, member: &Member, outcome: Outcome, now_us: u64) {
        let mut detector = self.detector.lock();
        let change = detector.finish_probe(&settings(&rotation.view, &rotation.service), member.id(), outcome, now_us);
        self.publish(&detector, member.id(), &member.stats, change, now_us);
    }

    /// Compares the failure rates of the service's instances, about once per second.
    pub(crate) fn evaluate(
        &self,
        view: &ClusterView,
        service: &Service,
        stats: &BTreeMap<InstanceId, Arc<InstanceStats>>,
        now_us: u64,
    ) {
        let mut detector = self.detector.lock();
        if !detector.is_evaluation_due(now_us) {
            return;
        }
        self.has_broken_route.store(self.routes.lock().expire(now_us), Ordering::Relaxed);
        let instances = route::callable(view, service).map(|instance| InstanceId(instance.id));
        let pool: Vec<_> = instances.map(|id| (id, stats.get(&id).map_or(0, |stats| stats.take_successes()))).collect();
        for change in detector.evaluate(&settings(view, service), &pool, now_us) {
            if let Some(stats) = stats.get(&change.instance) {
                self.publish(&detector, change.instance, stats, Some(change), now_us);
            }
        }
    }

    /// Must be called under the detector's lock, so that changes are published in order.
    fn publish(
        &self,
        detector: &OutlierDetector,
        instance: InstanceId,
        stats: &InstanceStats,
        change: Option<EjectionChange>,
        now_us: u64,
    ) {
        match change {
            Some(EjectionChange { ejected_for_us: Some(duration_us), reason, .. }) => {
                stats.meter.ejected(Duration::from_micros(duration_us), &reason.to_string());
            }
            Some(EjectionChange { ejected_for_us: None, reason, .. }) => {
                stats.begin_slow_start(now_us);
                stats.meter.readmitted(&reason.to_string());
            }
            None => {}
        }
        stats.set_probe_at(detector.probe_at_us(instance));
        self.ejected.store(detector.ejected().count(), Ordering::Relaxed);
    }
}
