//! Services and their instances.

mod addresses;
mod check;
mod configure;
mod declaration;
mod destinations;
mod draining;
mod per_request;
mod policies;

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    InstanceHealth, InstanceRecord, PutInstance, RehomeInstances, RemoveInstance, ServiceRecord,
};
use weft_proto::v1::{Balance, Error, ErrorCode};

pub(super) use addresses::AddressIndex;
pub use addresses::{ADDRESSES_KEY, ADDRESSES_MAX, claimed_addresses, has_verified_agent};
pub use check::{HttpKey, check_put};
pub use configure::{check_service_settings, configure_command};
pub(super) use destinations::DestinationIndex;
pub use draining::{DRAINING_KEY, UNREADY_KEY, is_draining, is_unready};
pub use policies::{POLICIES_BYTES_MAX, SUBSETS_MAX, check_subsets, is_same_method};

use super::apply::{CommandResult, DONE, failed_precondition, full};
use super::limits::{GRPC_SERVICES_MAX, INSTANCES_PER_SERVICE_MAX};
use super::reserves::SharedLimit;
use super::{State, names};

/// A service with the ids of its instances.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    record: Arc<ServiceRecord>,
    // By address.
    instances: OrdMap<String, InstanceId>,
}

impl Service {
    /// Returns the service's record. Its `grpc_services` is never empty: a Thrift service has its own name there, and
    /// an HTTP service its name and its routes.
    pub fn record(&self) -> &ServiceRecord {
        &self.record
    }

    /// Returns whether service discovery has chosen its name and protocol, because no annotation does.
    pub fn is_implicit(&self) -> bool {
        self.record.declaration.as_ref().is_some_and(|declaration| declaration.is_implicit)
    }

    /// Returns the gRPC service names that calls can use. Empty for other protocols.
    pub fn grpc_services(&self) -> &[String] {
        if names::is_grpc(&self.record.name) { &self.record.grpc_services } else { &[] }
    }

    /// Returns the routes of an HTTP service, such as "http://shop.example/cart". The host "*" matches any host.
    pub fn http_routes(&self) -> &[String] {
        // The first is its own name.
        if self.record.name.starts_with(names::HTTP) {
            self.record.grpc_services.get(1..).unwrap_or_default()
        } else {
            &[]
        }
    }

    /// Its instances, in the order of their addresses.
    pub fn instances(&self) -> impl ExactSizeIterator<Item = InstanceId> {
        self.instances.values().copied()
    }

    /// The instance at an address.
    pub fn instance_at(&self, address: &str) -> Option<InstanceId> {
        self.instances.get(address).copied()
    }

    /// Whether a call of a method ("Get") of a gRPC service may run more than once.
    pub fn is_idempotent(&self, grpc_service: &str, method: &str) -> bool {
        is_idempotent(&self.record, grpc_service, method)
    }

    /// Returns whether a method of this Thrift service is configured as oneway.
    pub fn is_oneway(&self, method: &str) -> bool {
        self.record.oneway_methods.iter().any(|entry| entry.split_once('/').is_some_and(|(_, name)| name == method))
    }

    /// Returns the path of field IDs to the call key of a Thrift method: first an argument, then fields nested in it.
    pub fn key_fields(&self, thrift_service: &str, method: &str) -> Option<Vec<i16>> {
        let fields = |entry: &String| {
            let (named, fields) = entry.split_once('=')?;
            (named.split_once('/')? == (thrift_service, method)).then(|| check::fields(fields))?
        };
        self.record.call_keys.iter().find_map(fields)
    }

    /// Returns the locations of the call key in HTTP requests. The first that has a value is used.
    pub fn http_keys(&self) -> impl Iterator<Item = HttpKey<'_>> {
        self.record.call_keys.iter().filter_map(|entry| HttpKey::of(entry.split_once('=')?.1))
    }

    /// Whether the service has non-default settings, which keep it registered after its last instance is removed.
    fn has_settings(&self) -> bool {
        let usual = matches!(self.record.balance(), Balance::Unspecified | Balance::LeastRequest);
        let record = &self.record;
        !usual
            || !record.idempotent_methods.is_empty()
            || !record.oneway_methods.is_empty()
            || !record.call_keys.is_empty()
            || !record.descriptors.is_empty()
            || record.timeout_ms > 0
            || !record.policies.is_empty()
            || record.retained
    }
}

/// Returns whether a service's settings mark a method as idempotent.
fn is_idempotent(record: &ServiceRecord, grpc_service: &str, method: &str) -> bool {
    let listed = |entry: &String| {
        let entry = entry.strip_prefix(grpc_service).and_then(|rest| rest.strip_prefix('/'));
        entry.is_some_and(|named| named == "*" || named == method)
    };
    record.idempotent_methods.iter().any(listed)
}

impl State {
    /// A service by name. An empty namespace stands for "default".
    pub fn service(&self, namespace: &str, name: &str) -> Option<&Service> {
        self.services.get(names::namespace_or_default(namespace))?.get(name)
    }

    /// The service that has a gRPC service name. An empty namespace stands for "default".
    pub fn service_of_grpc(&self, namespace: &str, grpc_service: &str) -> Option<&Service> {
        let name = self.grpc_services.get(names::namespace_or_default(namespace))?.get(grpc_service)?;
        self.service(namespace, name)
    }

    /// Returns the HTTP routes that a namespace has below the root of a host, as their paths and services.
    pub fn http_paths(&self, namespace: &str, host: &str) -> impl Iterator<Item = (&str, &Service)> {
        let root = names::http_route(host, "");
        // "0" is the character after "/".
        let below_root = format!("{root}/")..format!("{root}0");
        let routes = self.grpc_services.get(namespace).map(|routes| routes.range(below_root)).into_iter().flatten();
        routes.filter_map(move |(route, name)| Some((&route[root.len()..], self.service(namespace, name)?)))
    }

    /// The services of a namespace, by name. An empty namespace stands for "default".
    pub fn services(&self, namespace: &str) -> impl Iterator<Item = &Service> {
        self.services.get(names::namespace_or_default(namespace)).into_iter().flat_map(OrdMap::values)
    }

    /// The services of all namespaces.
    pub fn services_all(&self) -> impl Iterator<Item = &Service> {
        self.services.values().flat_map(OrdMap::values)
    }

    /// An instance by id.
    pub fn instance(&self, id: InstanceId) -> Option<&Arc<InstanceRecord>> {
        self.instances.get(&id)
    }

    /// Whether an instance was removed. False for an ID that this state has not assigned yet.
    pub fn instance_gone(&self, id: InstanceId) -> bool {
        id.0 > 0 && id.0 < self.next_instance_id && !self.instances.contains_key(&id)
    }

    /// All instances, by id.
    pub fn instances(&self) -> impl Iterator<Item = &Arc<InstanceRecord>> {
        self.instances.values()
    }

    /// Returns the old and the new record of each instance that differs from `older`. The cost is proportional to the
    /// changes, as long as the two states share most of their trees.
    pub fn instances_since<'a>(
        &'a self,
        older: &'a State,
    ) -> impl Iterator<Item = (Option<&'a Arc<InstanceRecord>>, Option<&'a Arc<InstanceRecord>>)> {
        older.instances.diff(&self.instances).map(|item| match item {
            DiffItem::Add(_, new) => (None, Some(new)),
            DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            DiffItem::Remove(_, old) => (Some(old), None),
        })
    }

    /// The instances of a service, in the order of their addresses.
    pub fn instances_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Arc<InstanceRecord>> {
        service.instances().filter_map(|id| self.instance(id))
    }

    pub(super) fn put_instance(&mut self, command: &PutInstance) -> CommandResult {
        let PutInstance { namespace, service: name, mut grpc_services, instance } = check_put(command.clone())?;
        let mut instance = instance.expect("a checked command holds an instance");
        if self.node(NodeId(instance.home)).is_none() {
            return Err(failed_precondition(format!("home node {} is not registered", NodeId(instance.home))));
        }
        let known = self.service(&namespace, &name).cloned();
        let known = known.as_ref();
        if name.starts_with(names::HTTP) && known.is_none_or(|known| known.http_routes().is_empty()) {
            grpc_services = check::all_names(&name, &grpc_services)?;
        }
        self.check_free(&namespace, &name, &grpc_services)?;
        if let Some(known) = known {
            self.check_thrift_sessions(known.record(), [&instance])?;
        }
        match known.and_then(|service| service.instance_at(&instance.address)) {
            Some(id) => instance.id = id.0,
            None => {
                self.check_shared(SharedLimit::Instances, &namespace, 1)?;
                if known.is_some_and(|it| it.instances.len() >= INSTANCES_PER_SERVICE_MAX) {
                    return Err(full("instances of this service", INSTANCES_PER_SERVICE_MAX));
                }
                self.check_shared(SharedLimit::Services, &namespace, known.is_none().into())?;
                instance.id = self.allocate_instance_id();
            }
        }
        let mut record = known.map_or_else(
            || ServiceRecord { namespace: namespace.clone(), name: name.clone(), ..Default::default() },
            |service| service.record().clone(),
        );
        for grpc_service in grpc_services {
            if !record.grpc_services.contains(&grpc_service) {
                record.grpc_services.push(grpc_service);
            }
        }
        if let Some(known) = known {
            self.check_public_routes(known.record(), &record)?;
        }
        instance.namespace = namespace;
        instance.service = name;
        instance.registered_ms = self.log_time.0;
        let before = self.instance(InstanceId(instance.id));
        instance.was_verified =
            self.supports(Feature::VerifiedAddresses) && before.is_some_and(|before| has_verified_agent(before));
        let before = before.filter(|before| before.healthy == instance.healthy);
        instance.health_since_ms = before.map_or_else(|| self.health_changes_at(), |before| before.health_since_ms);
        record.thrift_sessions = self.resolve_thrift_sessions(&record, Some(&instance));
        self.put_service(record);
        self.insert_instance(instance.clone());
        Ok(Outcome::Instance(instance))
    }

    pub(super) fn remove_instance(&mut self, command: &RemoveInstance) -> CommandResult {
        let id = InstanceId(command.id);
        let meant = |instance: &&Arc<InstanceRecord>| {
            let home = command.home == 0 || instance.home == command.home;
            home && (command.registered_ms == 0 || instance.registered_ms == command.registered_ms)
        };
        let known = self.instance(id).filter(meant).cloned();
        let Some(instance) = known else {
            return Err(error(
                ErrorCode::NotFound,
                format!("there is no instance {id}, or its home node or registration has changed"),
            ));
        };
        self.instances.remove(&id);
        self.instance_addresses.remove(&instance);
        let service = self.services.get_mut(&instance.namespace).and_then(|it| it.get_mut(&instance.service));
        let service = service.expect("an instance's service is there while the instance is");
        service.instances.remove(&instance.address);
        // Its next instance must find the mode. A change that leaves the service without settings removes it.
        let record = service.record.clone();
        if !self.has_pooled_mode(&record) {
            self.remove_service_if_unused(&instance.namespace, &instance.service);
        }
        DONE
    }

    /// Returns the timestamp for a health change. It is 0 at feature level 1, whose nodes do not know the field and
    /// would diverge.
    fn health_changes_at(&self) -> i64 {
        if self.level >= 2 { self.log_time.0 } else { 0 }
    }

    pub(super) fn instance_health(&mut self, command: &InstanceHealth) -> CommandResult {
        let now = self.health_changes_at();
        for flip in &command.flips {
            if let Some(instance) = self.instances.get_mut(&InstanceId(flip.id)).filter(|it| it.home == command.home) {
                let instance = Arc::make_mut(instance);
                if instance.healthy != flip.healthy {
                    instance.health_since_ms = now;
                }
                instance.healthy = flip.healthy;
                instance.is_busy = flip.is_busy;
                instance.reason = check::cut(&flip.reason);
            }
        }
        DONE
    }

    pub(super) fn rehome_instances(&mut self, command: &RehomeInstances) -> CommandResult {
        for rehomed in &command.rehomed {
            if self.node(NodeId(rehomed.home)).is_none() {
                continue;
            }
            if let Some(instance) = self.instances.get_mut(&InstanceId(rehomed.id)).filter(|it| it.home == command.from)
            {
                Arc::make_mut(instance).home = rehomed.home;
            }
        }
        DONE
    }

    /// Validates routes that replace those of an HTTP service, and returns all of its lookup names.
    fn routes(&self, service: &ServiceRecord, routes: &[String]) -> Result<Vec<String>, Error> {
        let names = check::routes(&service.name, routes)?;
        self.check_holders(&service.namespace, &service.name, &names)?;
        Ok(names)
    }

    /// Adds a service, or changes its record; its instances stay.
    pub(super) fn put_service(&mut self, record: ServiceRecord) {
        let grpc_services = self.grpc_services.entry(record.namespace.clone()).or_default();
        for name in &record.grpc_services {
            grpc_services.insert(name.clone(), record.name.clone());
        }
        let services = self.services.entry(record.namespace.clone()).or_default();
        let name = record.name.clone();
        self.destinations.update(services.get(&name).map(Service::record), &record);
        let record = Arc::new(record);
        match services.get_mut(&name) {
            Some(service) => service.record = record,
            None => {
                services.insert(name, Service { record, instances: OrdMap::new() });
                self.services_total += 1;
            }
        }
    }

    pub(super) fn insert_instance(&mut self, instance: InstanceRecord) {
        let id = InstanceId(instance.id);
        let service = self.services.get_mut(&instance.namespace).and_then(|it| it.get_mut(&instance.service));
        let service = service.expect("the service is put before its instances");
        service.instances.insert(instance.address.clone(), id);
        if let Some(previous) = self.instances.get(&id) {
            self.instance_addresses.remove(previous);
        }
        self.instance_addresses.insert(&instance);
        self.instances.insert(id, Arc::new(instance));
    }

    /// Removes a service if it has no instances, declaration or settings.
    fn remove_service_if_unused(&mut self, namespace: &str, name: &str) {
        let left = |service: &Service| {
            !service.instances.is_empty() || service.record.declaration.is_some() || service.has_settings()
        };
        if !self.service(namespace, name).is_some_and(left) {
            self.take_service(namespace, name);
        }
    }

    fn take_service(&mut self, namespace: &str, name: &str) {
        let Some(services) = self.services.get_mut(namespace) else { return };
        let Some(service) = services.remove(name) else { return };
        self.services_total -= 1;
        if services.is_empty() {
            self.services.remove(namespace);
        }
        self.forget(namespace, &service.record.grpc_services);
    }

    /// Removes a service's lookup names from the index, until `put_service` adds them again.
    fn forget_names(&mut self, namespace: &str, name: &str) {
        let record = self.service(namespace, name).map(|service| service.record.clone());
        if let Some(record) = record {
            self.forget(namespace, &record.grpc_services);
        }
    }

    fn forget(&mut self, namespace: &str, names: &[String]) {
        let Some(grpc_services) = self.grpc_services.get_mut(namespace) else { return };
        for name in names {
            grpc_services.remove(name);
        }
        if grpc_services.is_empty() {
            self.grpc_services.remove(namespace);
        }
    }

    /// Checks that a service can add these names: no other service has them, and they stay within the limit.
    fn check_free(&self, namespace: &str, service: &str, grpc_services: &[String]) -> Result<(), Error> {
        self.check_holders(namespace, service, grpc_services)?;
        let known = self.service(namespace, service).map_or(&[][..], |known| &known.record.grpc_services);
        let new = grpc_services.iter().filter(|name| !known.contains(name)).count();
        if known.len() + new > GRPC_SERVICES_MAX {
            let kind = if service.starts_with(names::HTTP) { "routes" } else { "gRPC service names" };
            return Err(full(&format!("{kind} of this service"), GRPC_SERVICES_MAX));
        }
        Ok(())
    }

    /// Checks that none of these names belongs to another service.
    fn check_holders(&self, namespace: &str, service: &str, grpc_services: &[String]) -> Result<(), Error> {
        for name in grpc_services {
            let holder = self.service_of_grpc(namespace, name).filter(|holder| holder.record.name != service);
            let Some(holder) = holder.map(|holder| &holder.record.name) else { continue };
            return Err(failed_precondition(match service.starts_with(names::HTTP) {
                true => format!(
                    "the route {name:?} belongs to service {holder:?}; change that service's routes first, or register as \
             {holder:?}"
                ),
                false => format!(
                    "gRPC service {name:?} belongs to service {holder:?}; deregister that first, or register as {holder:?}"
                ),
            }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
