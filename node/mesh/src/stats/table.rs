//! The meters of this node, with the windows and metrics that their counters are drained into.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::registry::names::ALL_NAMESPACES;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::call_stats::{
    BypassTable, CallWindow, HostNames, SilenceTimer, TAPS_MAX, WindowClock, WindowSpan, subset_of,
};
use weft_proto::internal::v1::{InstanceCounts, InstanceRecord, ServiceCounts, StatsQuery, TapPoll, TrafficResponse};
use weft_proto::v1::{Bypass, Error, ErrorCode, OpenCircuit};

use super::StatsContext;
use super::meters::{InstanceMeter, ServiceMeter};
use super::metrics::InstanceLabel;
use super::metrics::ServiceLabel;

/// Metadata values can be kilobytes long, and a label is repeated in every series of its instance.
const SUBSET_LABEL_BYTES_MAX: usize = 128;

struct ServiceEntry {
    meter: Arc<ServiceMeter>,
    window: CallWindow,
}

struct InstanceEntry {
    meter: Arc<InstanceMeter>,
    window: CallWindow,
    silence: SilenceTimer,
    /// The labels of its latest attempts.
    label: Option<InstanceLabel>,
}

/// One entry for each registered service and instance that this node has had calls or taps for.
pub(super) struct MeterTable {
    context: Arc<StatsContext>,
    started: Instant,
    clock: WindowClock,
    services: BTreeMap<ServiceLabel, ServiceEntry>,
    instances: BTreeMap<InstanceId, InstanceEntry>,
    /// Whether some instance labels may have fallen out of use.
    has_stale_labels: bool,
    hosts: Arc<HostNames>,
    bypasses: BypassTable,
    /// The registry index from which `hosts` and the configured routes were taken.
    configured_at: Option<u64>,
}

impl MeterTable {
    pub(super) fn new(context: Arc<StatsContext>) -> MeterTable {
        MeterTable {
            context,
            started: Instant::now(),
            clock: WindowClock::default(),
            services: BTreeMap::new(),
            instances: BTreeMap::new(),
            has_stale_labels: false,
            hosts: Arc::default(),
            bypasses: BypassTable::default(),
            configured_at: None,
        }
    }

    pub(super) fn service(&mut self, namespace: &str, service: &str) -> Arc<ServiceMeter> {
        let name = ServiceLabel { namespace: namespace.to_owned(), service: service.to_owned() };
        let now_ms = self.elapsed_ms(Instant::now());
        let entry = self.services.entry(name).or_insert_with_key(|name| {
            let mut meter = ServiceMeter::new(self.context.clone(), name.clone());
            let breakdown = meter.breakdown.get_mut();
            breakdown.set_hosts(self.hosts.clone());
            breakdown.callers.drain(&self.clock, now_ms);
            ServiceEntry { meter: Arc::new(meter), window: CallWindow::default() }
        });
        entry.meter.clone()
    }

    pub(super) fn instance(&mut self, instance: &InstanceRecord) -> Arc<InstanceMeter> {
        let entry = self.instances.entry(InstanceId(instance.id)).or_insert_with(|| InstanceEntry {
            meter: Arc::new(InstanceMeter::new(self.context.clone(), instance)),
            window: CallWindow::default(),
            silence: SilenceTimer::default(),
            label: None,
        });
        entry.meter.clone()
    }

    /// Adds an agent's validated report.
    pub(super) fn add_bypasses(&mut self, caller: &Caller, bypasses: Vec<Bypass>, now: Instant) {
        let now_ms = self.elapsed_ms(now);
        let workload = self.hosts.workload(caller);
        for bypass in bypasses {
            let bypass = Bypass { workload: workload.to_owned(), ..bypass };
            let is_listed = self.bypasses.record(now_ms, bypass.clone());
            self.context.edge_metrics.add_bypass(bypass, is_listed);
        }
    }

    /// Drains the counters, advances the windows, drops the meters of deregistered services and instances, and updates
    /// the gauges.
    pub(super) fn tick(&mut self, view: &ClusterView, now: Instant) {
        self.drain(view, now);
        self.clock.advance(self.elapsed_ms(now));
        self.remove_unused(view);
        self.expire(view, now);
    }

    /// Returns this node's statistics.
    pub(super) fn query(&mut self, view: &ClusterView, now: Instant, query: &StatsQuery) -> TrafficResponse {
        self.drain(view, now);
        let span = self.clock.span(self.elapsed_ms(now), query.window_ms);
        let node = view.name_of(view.me);
        let is_selected = |name: &ServiceLabel| {
            (query.namespace == ALL_NAMESPACES || query.namespace == name.namespace)
                && (query.service.is_empty() || query.service == name.service)
        };

        let mut response = TrafficResponse { nodes: 1, ..TrafficResponse::default() };
        if query.details {
            response.bypasses = self.bypasses.list(self.elapsed_ms(now), query);
        }
        for (name, entry) in self.services.iter().filter(|(name, _)| is_selected(name)) {
            let mut counts = service_counts(entry, span, query);
            let methods = entry.meter.open_circuits(view.registry.service(&name.namespace, &name.service), now);
            let circuit = |method| OpenCircuit { method, nodes: vec![node.clone()] };
            counts.open_circuits = methods.into_iter().map(circuit).collect();
            if counts != ServiceCounts::default() {
                let ServiceLabel { namespace, service } = name.clone();
                response.services.push(ServiceCounts { namespace, service, ..counts });
            }
        }
        if query.details {
            for (ServiceLabel { namespace, service }, callers) in
                self.workloads(view).into_iter().filter(|it| is_selected(&it.0))
            {
                let served_by = callers.into_iter().collect();
                response.services.push(ServiceCounts { namespace, service, served_by, ..ServiceCounts::default() });
            }
        }
        for (id, entry) in self.instances.iter().filter(|(_, entry)| is_selected(&entry.meter.service)) {
            let counts = entry.window.counts(span, query.details);
            let reason = entry.meter.ejection_reason(now);
            let silence = entry.silence.report(self.elapsed_ms(now));
            if counts.is_some() || reason.is_some() || silence.is_some() {
                let ejected_by = reason.iter().map(|_| node.clone()).collect();
                let ejection_reason = reason.unwrap_or_default();
                response.instances.push(InstanceCounts {
                    instance: id.0,
                    counts,
                    ejected_by,
                    ejection_reason,
                    silence,
                });
            }
        }
        response
    }

    /// Starts, renews or ends a tap, and returns the calls that it has collected on this node.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the tap is new and this node already serves the maximum number.
    pub(super) fn poll_tap(&mut self, now: Instant, poll: &TapPoll) -> Result<TrafficResponse, Error> {
        let filter = poll.filter.clone().unwrap_or_default();
        let meter = self.service(&filter.namespace, &filter.service);
        if poll.close {
            meter.with_taps(|taps| taps.close(poll.id));
            return Ok(TrafficResponse::default());
        }
        if !meter.with_taps(|taps| taps.contains(poll.id)) && self.tap_count() >= TAPS_MAX {
            let message = format!("{TAPS_MAX} taps are already active, which is the maximum: stop one of them");
            weft_host::capacity::reached("taps_max", &message);
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        let now_ms = self.elapsed_ms(now);
        let (calls, dropped) = meter.with_taps(|taps| taps.poll(now_ms, poll.id, &filter));
        Ok(TrafficResponse { nodes: 1, calls, dropped, ..TrafficResponse::default() })
    }

    /// Returns the names under which the instances of each service make their own calls.
    fn workloads(&self, view: &ClusterView) -> BTreeMap<ServiceLabel, BTreeSet<String>> {
        let hosts = view.registry.instances().filter(|instance| instance.home == view.me.0).filter_map(|instance| {
            let name = self.hosts.of_instance(&instance.address)?;
            Some((instance.namespace.clone(), instance.service.clone(), name.to_owned()))
        });
        let mut workloads: BTreeMap<ServiceLabel, BTreeSet<String>> = BTreeMap::new();
        for (namespace, service, name) in hosts.chain(self.context.ledger.leases()) {
            workloads.entry(ServiceLabel { namespace, service }).or_default().insert(name);
        }
        workloads
    }

    /// Passes a changed registry on to the meters, so that calls need not read it.
    fn configure(&mut self, view: &ClusterView) {
        let index = view.registry.applied().map(|position| position.index);
        if std::mem::replace(&mut self.configured_at, index) == index {
            return;
        }
        self.hosts = Arc::new(HostNames::new(&view.registry));
        for (name, entry) in &self.services {
            let mut breakdown = entry.meter.breakdown.lock();
            breakdown.set_hosts(self.hosts.clone());
            if let Some(service) = view.registry.service(&name.namespace, &name.service) {
                breakdown.routes.configure(service.record());
            }
        }
    }

    fn sweep_route_metrics(&self) {
        self.context.metrics.retain_routes(&|service, route| {
            self.services.get(service).is_some_and(|entry| entry.meter.breakdown.lock().routes.contains(route))
        });
    }

    fn tap_count(&self) -> usize {
        let tapped = self.services.values().filter(|entry| entry.meter.is_tapped());
        tapped.map(|entry| entry.meter.with_taps(|taps| taps.count())).sum()
    }

    fn elapsed_ms(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_millis() as u64
    }

    fn drain(&mut self, view: &ClusterView, now: Instant) {
        let now_ms = self.elapsed_ms(now);
        self.configure(view);
        let metrics = &self.context.metrics;
        let mut has_removals = false;
        for (name, entry) in &mut self.services {
            let mut breakdown = entry.meter.breakdown.lock();
            breakdown.callers.drain(&self.clock, now_ms);
            let routes = breakdown.routes.drain(&self.clock, now_ms);
            drop(breakdown);
            has_removals |= routes.has_removals;
            for (route, sample) in routes.samples {
                metrics.add_route_calls(name, route, &sample);
            }
            if let Some(sample) = entry.meter.counters.drain() {
                metrics.add_calls(name, &sample);
                entry.window.add(&self.clock, sample);
            }
        }
        if has_removals {
            self.sweep_route_metrics();
        }

        for (id, entry) in &mut self.instances {
            entry.silence.observe(now_ms, entry.meter.responses.drain());
            let Some(sample) = entry.meter.counters.drain() else { continue };
            if let Some(label) = instance_label(view, *id) {
                self.has_stale_labels |= entry.label.as_ref().is_some_and(|previous| *previous != label);
                entry.label = Some(label);
            }
            if let Some(label) = &entry.label {
                metrics.add_attempts(label, &sample);
            }
            entry.window.add(&self.clock, sample);
        }
    }

    /// Keeps a meter that the load balancer still holds: its service may be registered again before the balancer notices.
    fn remove_unused(&mut self, view: &ClusterView) {
        let metrics = &self.context.metrics;
        let services = self.services.len();
        self.services.retain(|name, entry| {
            let is_used = Arc::strong_count(&entry.meter) > 1 || entry.meter.is_tapped();
            is_used || view.registry.service(&name.namespace, &name.service).is_some()
        });
        if self.services.len() < services {
            metrics.retain_services(&|name| self.services.contains_key(name));
            self.context.edge_metrics.retain_services(&|name| self.services.contains_key(name));
            self.sweep_route_metrics();
        }

        let instances = self.instances.len();
        self.instances.retain(|id, entry| Arc::strong_count(&entry.meter) > 1 || view.registry.instance(*id).is_some());
        if std::mem::take(&mut self.has_stale_labels) || self.instances.len() < instances {
            let used: BTreeSet<&InstanceLabel> = self.instances.values().flat_map(|entry| &entry.label).collect();
            metrics.retain_instances(&|label| used.contains(label));
        }
    }

    fn expire(&mut self, view: &ClusterView, now: Instant) {
        let now_ms = self.elapsed_ms(now);
        if self.bypasses.expire(now_ms) {
            self.context.edge_metrics.retain_workloads(&|workload| self.bypasses.contains(workload));
        }

        let mut bytes = 0;
        let mut open_circuits = Vec::new();
        for (name, entry) in &mut self.services {
            entry.window.expire(&self.clock);
            let breakdown = entry.meter.breakdown.lock();
            bytes += entry.window.bytes() + breakdown.routes.bytes() + breakdown.callers.bytes();
            drop(breakdown);
            entry.meter.with_taps(|taps| taps.expire(now_ms));
            let methods = entry.meter.open_circuits(view.registry.service(&name.namespace, &name.service), now);
            open_circuits.extend(methods.iter().map(|_| name.clone()));
        }
        let mut ejected = Vec::new();
        for entry in self.instances.values_mut() {
            entry.window.expire(&self.clock);
            bytes += entry.window.bytes();
            ejected.extend(entry.meter.ejection_reason(now).map(|_| entry.meter.service.clone()));
        }

        let metrics = &self.context.metrics;
        metrics.set_states(ejected, open_circuits);
        metrics.taps.set(self.tap_count() as i64);
        metrics.window_bytes.set(bytes as i64);
    }
}

/// Returns a service's calls, without its name.
fn service_counts(entry: &ServiceEntry, span: WindowSpan, query: &StatsQuery) -> ServiceCounts {
    let is_named = !query.service.is_empty();
    let mut counts = ServiceCounts { counts: entry.window.counts(span, true), ..ServiceCounts::default() };
    let breakdown = entry.meter.breakdown.lock();
    counts.routes = breakdown.routes.counts(span, is_named);
    if query.details {
        counts.callers = breakdown.callers.counts(span, is_named);
        counts.activity = breakdown.callers.activity();
    }
    counts
}

fn instance_label(view: &ClusterView, id: InstanceId) -> Option<InstanceLabel> {
    let instance = view.registry.instance(id)?;
    let mut subset = subset_of(view.registry.service(&instance.namespace, &instance.service)?, instance);
    subset.truncate(subset.floor_char_boundary(SUBSET_LABEL_BYTES_MAX));
    Some(InstanceLabel {
        namespace: instance.namespace.clone(),
        service: instance.service.clone(),
        subset,
        address: instance.address.clone(),
    })
}
