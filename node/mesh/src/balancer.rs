//! The load-balancing pool of each service, and per-instance statistics.

use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use weft_cluster::ids::{InstanceId, NodeId};
use weft_cluster::registry::Service;
use weft_cluster::route::{self, Budget, Candidate, Latency};
use weft_cluster::view::ClusterView;
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::Error;

use super::callers::{CallerStats, Callers};
use super::config::CallsConfig;
use super::metrics::{MeshMetrics, Times};
use super::sampling::Turns;

/// What this node has seen of an instance. The parts are read and written one by one: a choice may be a sample behind.
#[derive(Debug, Default)]
pub(super) struct InstanceStats {
    in_flight: AtomicU32,
    latency_us: AtomicU64,
    latency_at_us: AtomicU64,
    /// Left out until then.
    out_until_us: AtomicU64,
}

/// What this node counts for a service.
pub(super) struct Tally {
    /// Calls, retries left out.
    pub(super) calls: AtomicU64,
    budget: Mutex<Budget>,
    pub(super) calls_metric: Counter,
    pub(super) retries_metric: Counter,
    pub(super) times: Times,
    pub(super) callers: Callers,
    /// Of calls of which it is noted where they go.
    pub(super) choices: Turns,
}

/// An instance in a rotation.
pub(super) struct Member {
    pub(super) instance: Arc<InstanceRecord>,
    pub(super) home: NodeId,
    hash: u64,
    pub(super) seen: Arc<InstanceStats>,
}

/// The instances of a service as of one view.
pub(super) struct Rotation {
    view: Arc<ClusterView>,
    pub(super) service: Service,
    pub(super) members: Vec<Member>,
    pub(super) tally: Arc<Tally>,
}

type ByName<T> = BTreeMap<String, BTreeMap<String, Arc<T>>>;

/// The rotations of all services that are called here; made again when the view has changed.
pub(super) struct Rotations {
    metrics: MeshMetrics,
    config: CallsConfig,
    /// By namespace and gRPC service.
    made: RwLock<ByName<Rotation>>,
    /// By namespace and service.
    tallies: Mutex<ByName<Tally>>,
    seen: Mutex<BTreeMap<InstanceId, Arc<InstanceStats>>>,
}

impl Rotations {
    pub(super) fn new(config: CallsConfig, metrics: MeshMetrics) -> Self {
        Rotations { metrics, config, made: RwLock::default(), tallies: Mutex::default(), seen: Mutex::default() }
    }

    /// The rotation of a gRPC service.
    ///
    /// # Errors
    /// `UNKNOWN_SERVICE`.
    pub(super) fn get(
        &self,
        view: &Arc<ClusterView>,
        namespace: &str,
        grpc_service: &str,
    ) -> Result<Arc<Rotation>, Error> {
        {
            let made = self.made.read();
            let found = made.get(namespace).and_then(|of| of.get(grpc_service));
            if let Some(rotation) = found.filter(|rotation| Arc::ptr_eq(&rotation.view, view)) {
                return Ok(rotation.clone());
            }
        }
        let rotation = Arc::new(self.make(view, route::service(view, namespace, grpc_service)?));
        let mut made = self.made.write();
        let of = made.entry(namespace.to_owned()).or_default();
        of.insert(grpc_service.to_owned(), rotation.clone());
        Ok(rotation)
    }

    fn make(&self, view: &Arc<ClusterView>, service: &Service) -> Rotation {
        let mut seen = self.seen.lock();
        let member = |instance: &Arc<InstanceRecord>| Member {
            instance: instance.clone(),
            home: NodeId(instance.home),
            hash: route::key_hash(instance.address.as_bytes()),
            seen: seen.entry(InstanceId(instance.id)).or_default().clone(),
        };
        let members = route::callable(view, service).map(member).collect();
        Rotation { view: view.clone(), service: service.clone(), members, tally: self.tally(service) }
    }

    fn tally(&self, service: &Service) -> Arc<Tally> {
        let record = service.record();
        let mut tallies = self.tallies.lock();
        let of = tallies.entry(record.namespace.clone()).or_default();
        let tally = of.entry(record.name.clone()).or_insert_with(|| {
            let label = self.metrics.label(&record.namespace, &record.name);
            let config = &self.config;
            Arc::new(Tally {
                calls: AtomicU64::new(0),
                budget: Mutex::new(Budget::new(config.retry_percent, config.retry_per_second_min, 0)),
                calls_metric: self.metrics.calls.get_or_create_owned(&label),
                retries_metric: self.metrics.retries.get_or_create_owned(&label),
                times: self.metrics.times(label),
                callers: Callers::default(),
                choices: Turns::default(),
            })
        });
        tally.clone()
    }

    /// Who has called the services of a namespace, by service and name.
    pub(super) fn callers(&self, namespace: &str) -> Vec<CallerStats> {
        let tallies = self.tallies.lock();
        let of = tallies.get(namespace).into_iter().flatten();
        of.flat_map(|(service, tally)| tally.callers.of(service)).collect()
    }

    /// Forgets what is not registered any more.
    pub(super) fn sweep(&self, view: &ClusterView) {
        let keep = |namespace: &String, grpc_service: &String| {
            view.registry.service_of_grpc(namespace, grpc_service).is_some()
        };
        let mut made = self.made.write();
        retain(&mut made, keep);
        drop(made);
        let known = |namespace: &String, service: &String| view.registry.service(namespace, service).is_some();
        let mut tallies = self.tallies.lock();
        for (namespace, of) in tallies.iter() {
            for (service, tally) in of.iter().filter(|(service, _)| !known(namespace, service)) {
                self.metrics.forget(namespace, service, &tally.times);
            }
        }
        retain(&mut tallies, known);
        drop(tallies);
        self.seen.lock().retain(|id, _| view.registry.instance(*id).is_some());
    }
}

fn retain<T>(by_name: &mut ByName<T>, keep: impl Fn(&String, &String) -> bool) {
    by_name.retain(|namespace, of| {
        of.retain(|name, _| keep(namespace, name));
        !of.is_empty()
    });
}

impl Rotation {
    /// Chooses an instance that is not among `tried`, if there is one, for a call with this key: its place among the members.
    ///
    /// # Errors
    /// `NO_INSTANCE`.
    pub(super) fn choose(&self, key: Option<u64>, tried: &[InstanceId], rng: u64, now_us: u64) -> Result<usize, Error> {
        let look = |index: usize| {
            let member = &self.members[index];
            let fresh = !tried.contains(&member.id());
            let (open, hash) = (fresh && !member.seen.is_out(now_us), member.hash);
            Candidate { open, hash, ..member.seen.look(&member.instance, now_us) }
        };
        let turn = self.tally.calls.load(Ordering::Relaxed);
        let chosen = route::choose(self.service.record().balance(), key, self.members.len(), look, turn, rng);
        chosen.ok_or_else(|| route::no_instance(&self.view, &self.service))
    }

    /// Whether all of its instances are among `tried`.
    pub(super) fn is_tried(&self, tried: &[InstanceId]) -> bool {
        self.members.iter().all(|member| tried.contains(&member.id()))
    }
}

impl Member {
    pub(super) fn id(&self) -> InstanceId {
        InstanceId(self.instance.id)
    }
}

impl Tally {
    /// Takes one retry from the budget, if one is left.
    pub(super) fn may_retry(&self, now_us: u64) -> bool {
        self.budget.lock().take(now_us / 1_000, self.calls.load(Ordering::Relaxed))
    }
}

impl InstanceStats {
    fn look(&self, instance: &InstanceRecord, now_us: u64) -> Candidate {
        let in_flight = self.in_flight.load(Ordering::Relaxed);
        Candidate { open: true, weight: instance.weight, in_flight, latency_us: self.latency().at(now_us), hash: 0 }
    }

    fn latency(&self) -> Latency {
        let (average, at) = (self.latency_us.load(Ordering::Relaxed), self.latency_at_us.load(Ordering::Relaxed));
        Latency { average_us: average, at_us: at }
    }

    fn is_out(&self, now_us: u64) -> bool {
        now_us < self.out_until_us.load(Ordering::Relaxed)
    }

    /// Its answer has begun after so long.
    pub(super) fn answered(&self, now_us: u64, took_us: u64) {
        let latency = self.latency().with(now_us, took_us);
        self.latency_us.store(latency.average_us, Ordering::Relaxed);
        self.latency_at_us.store(latency.at_us, Ordering::Relaxed);
        self.out_until_us.store(0, Ordering::Relaxed);
    }

    /// It could not be reached. Answers whether that is news.
    pub(super) fn leave_out(&self, now_us: u64, until_us: u64) -> bool {
        self.out_until_us.swap(until_us, Ordering::Relaxed) <= now_us
    }

    /// Counts a call on its way.
    pub(super) fn enter(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(self)
    }
}

/// A call on its way to an instance.
pub(super) struct InFlight<'a>(&'a InstanceStats);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}
