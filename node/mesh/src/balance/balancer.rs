//! The load-balancing pool of each service.

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route::{self, Budget, Subsets};

use prometheus_client::metrics::counter::Counter;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::Error;

use super::direct::Reach;
use super::ejection::Ejections;
use super::instance_stats::InstanceStats;
use super::overload::{OverloadState, ServiceLimits};
use super::sampling::IntervalSampler;
use crate::call::CallSpec;
use crate::config::CallsConfig;
use crate::metrics::{CallDurations, MeshMetrics};
use crate::stats::{CallStats, ServiceMeter};

/// This node's state for a service, which outlives views.
pub(crate) struct ServiceState {
    /// The number of calls, without retries.
    pub(crate) calls: AtomicU64,
    /// The number of Thrift sessions that have been opened.
    pub(crate) sessions: AtomicU64,
    budget: Mutex<Budget>,
    pub(crate) calls_metric: Counter,
    pub(crate) retries_metric: Counter,
    pub(crate) times: CallDurations,
    /// Samples choices for `weft why`.
    pub(crate) choices: IntervalSampler,
    pub(crate) ejections: Ejections,
    pub(crate) overload: OverloadState,
    pub(crate) meter: Arc<ServiceMeter>,
}

/// An instance in a load-balancing pool.
pub(crate) struct Member {
    pub(crate) instance: Arc<InstanceRecord>,
    pub(crate) home: NodeId,
    pub(crate) reach: Reach,
    pub(crate) hash: u64,
    pub(crate) stats: Arc<InstanceStats>,
}

/// The instances of a service as of one view.
pub(crate) struct BalancerPool {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) service: Service,
    /// The callable instances, followed by the last resorts, and then by those that are not ready.
    pub(crate) members: Vec<Member>,
    /// The number of callable instances.
    pub(crate) callable: usize,
    /// The number of callable instances and last resorts.
    pub(crate) ready: usize,
    /// The subsets of the callable instances.
    pub(crate) subsets: Subsets,
    /// The subsets of all ready members, if some are last resorts.
    pub(crate) fallback_subsets: Option<Subsets>,
    /// `None` if the service has neither limits nor a circuit breaker.
    pub(crate) limits: Option<ServiceLimits>,
    /// Whether an instance, healthy or not, is registered for Thrift sessions.
    pub(crate) uses_sessions: bool,
    pub(crate) state: Arc<ServiceState>,
}

type ByName<T> = BTreeMap<String, BTreeMap<String, Arc<T>>>;

/// The load-balancing pools of all services that are called through this node. Each is rebuilt when the view changes.
pub(crate) struct BalancerPools {
    metrics: MeshMetrics,
    config: CallsConfig,
    stats: CallStats,
    /// By namespace and gRPC service.
    pools: RwLock<ByName<BalancerPool>>,
    /// By namespace and service.
    services: Mutex<ByName<ServiceState>>,
    instance_stats: Mutex<BTreeMap<InstanceId, Arc<InstanceStats>>>,
}

impl BalancerPools {
    pub(crate) fn new(config: CallsConfig, metrics: MeshMetrics, stats: CallStats) -> Self {
        BalancerPools {
            metrics,
            config,
            stats,
            pools: RwLock::default(),
            services: Mutex::default(),
            instance_stats: Mutex::default(),
        }
    }

    /// Returns the load-balancing pool of a service, by the name that clients call.
    ///
    /// # Errors
    /// `UNKNOWN_SERVICE`.
    pub(crate) fn get(
        &self,
        view: &Arc<ClusterView>,
        namespace: &str,
        grpc_service: &str,
    ) -> Result<Arc<BalancerPool>, Error> {
        {
            let pools = self.pools.read();
            let found = pools.get(namespace).and_then(|of| of.get(grpc_service));
            if let Some(rotation) = found.filter(|rotation| Arc::ptr_eq(&rotation.view, view)) {
                return Ok(rotation.clone());
            }
        }
        let rotation = Arc::new(self.build(view, route::service(view, namespace, grpc_service)?));
        let mut pools = self.pools.write();
        let of = pools.entry(namespace.to_owned()).or_default();
        of.insert(grpc_service.to_owned(), rotation.clone());
        Ok(rotation)
    }

    fn build(&self, view: &Arc<ClusterView>, service: &Service) -> BalancerPool {
        let state = self.service_state(service);
        let mut seen = self.instance_stats.lock();
        let new_stats = |instance: &InstanceRecord| Arc::new(InstanceStats::new(self.stats.instance(instance)));
        let mut member = |instance: &Arc<InstanceRecord>| Member {
            instance: instance.clone(),
            home: NodeId(instance.home),
            reach: Reach::of(view, instance, self.config.direct),
            hash: route::key_hash(instance.address.as_bytes()),
            stats: seen.entry(InstanceId(instance.id)).or_insert_with(|| new_stats(instance)).clone(),
        };
        let mut members: Vec<Member> = route::callable(view, service).map(&mut member).collect();
        let callable = members.len();
        members.extend(route::last_resorts(view, service).map(&mut member));
        let ready = members.len();
        members.extend(route::unready(view, service).map(member));
        drop(seen);

        let subsets_of =
            |members: &[Member]| Subsets::new(view, service, members.iter().map(|member| &*member.instance));
        let subsets = subsets_of(&members[..callable]);
        let fallback_subsets = (callable < ready).then(|| subsets_of(&members[..ready]));
        let limits = ServiceLimits::new(service, &state.overload, &state.meter);
        let uses_sessions = view.registry.uses_thrift_sessions(service);
        BalancerPool {
            view: view.clone(),
            service: service.clone(),
            members,
            callable,
            ready,
            subsets,
            fallback_subsets,
            limits,
            uses_sessions,
            state,
        }
    }

    fn service_state(&self, service: &Service) -> Arc<ServiceState> {
        let record = service.record();
        let mut tallies = self.services.lock();
        let of = tallies.entry(record.namespace.clone()).or_default();
        let tally = of.entry(record.name.clone()).or_insert_with(|| {
            let label = self.metrics.label(&record.namespace, &record.name);
            let config = &self.config;
            Arc::new(ServiceState {
                calls: AtomicU64::new(0),
                sessions: AtomicU64::new(0),
                budget: Mutex::new(Budget::new(config.retry_percent, config.retry_per_second_min, 0)),
                calls_metric: self.metrics.calls.get_or_create_owned(&label),
                retries_metric: self.metrics.retries.get_or_create_owned(&label),
                times: self.metrics.times(label),
                choices: IntervalSampler::default(),
                ejections: Ejections::default(),
                overload: OverloadState::default(),
                meter: self.stats.service(record),
            })
        });
        tally.clone()
    }

    /// Evaluates outlier detection, and drops the state of deregistered services and instances.
    pub(crate) fn sweep(&self, view: &ClusterView, now_us: u64) {
        let keep = |namespace: &String, grpc_service: &String| {
            view.registry.service_of_grpc(namespace, grpc_service).is_some()
        };
        let mut pools = self.pools.write();
        retain(&mut pools, keep);
        drop(pools);
        let known = |namespace: &String, service: &String| view.registry.service(namespace, service).is_some();
        let mut tallies = self.services.lock();
        for (namespace, of) in tallies.iter() {
            for (service, tally) in of.iter().filter(|(service, _)| !known(namespace, service)) {
                self.metrics.forget(namespace, service, &tally.times);
            }
        }
        retain(&mut tallies, known);
        let mut seen = self.instance_stats.lock();
        for (namespace, of) in tallies.iter() {
            for (name, tally) in of {
                if let Some(service) = view.registry.service(namespace, name) {
                    tally.ejections.evaluate(view, service, &seen, now_us);
                }
            }
        }
        seen.retain(|id, _| view.registry.instance(*id).is_some());
    }
}

fn retain<T>(by_name: &mut ByName<T>, keep: impl Fn(&String, &String) -> bool) {
    by_name.retain(|namespace, of| {
        of.retain(|name, _| keep(namespace, name));
        !of.is_empty()
    });
}

impl BalancerPool {
    /// Returns the number of members, from the first, that share the calls: the callable ones, or else the last resorts.
    pub(crate) fn active(&self) -> usize {
        if self.callable > 0 { self.callable } else { self.ready }
    }

    /// Returns the mean latency of the other members that are not ejected, or 0 if it is unknown.
    pub(crate) fn peers_latency_us(&self, member: &Member) -> u64 {
        let peers =
            self.members[..self.active()].iter().filter(|peer| peer.id() != member.id() && !peer.stats.is_ejected());
        let known = peers.map(|peer| peer.stats.latency().average_us).filter(|latency_us| *latency_us > 0);
        let (count, sum_us) = known.fold((0, 0), |(count, sum_us), latency_us| (count + 1, sum_us + latency_us));
        u64::checked_div(sum_us, count).unwrap_or(0)
    }
}

impl Member {
    pub(crate) fn id(&self) -> InstanceId {
        InstanceId(self.instance.id)
    }
}

impl ServiceState {
    /// Takes one retry from the budget, if one is left. A client whose calls fail at any instance cannot take all of them.
    pub(crate) fn may_retry(&self, call: &CallSpec<'_>, now_us: u64) -> bool {
        let take = if self.ejections.fails_alone(call) { Budget::take_spare } else { Budget::take };
        take(&mut self.budget.lock(), now_us / 1_000, self.calls.load(Ordering::Relaxed))
    }
}
