//! Finds the service and the instance at the address that a workload has dialled.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::watch;
use weft_api::error;
use weft_cluster_agent::has_service_address;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::{Service, State, claimed_addresses, is_draining, names};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::{Balance, Error, ErrorCode, Permission};
use weft_tunnel::TunnelRequest;

use super::instance_addresses::{AddressVerifier, is_checked_at};

/// The receiver of a workload's connection.
#[derive(Clone)]
pub(super) struct TunnelDestination {
    pub(super) service: Service,
    /// The registered address of the dialled instance, or `None` if any instance can serve the connection.
    pub(super) instance: Option<Arc<str>>,
    /// The value of the header `weft-destination` that selects the service.
    pub(super) header: String,
}

impl TunnelDestination {
    pub(super) fn is_tcp(&self) -> bool {
        self.service.record().name.starts_with(names::TCP)
    }

    /// Returns the IP address of `request`, if it is another of the dialled instance's addresses than the registered one.
    pub(super) fn other_ip(&self, request: &TunnelRequest) -> Option<IpAddr> {
        let ip_of = |address: &str| address.parse().ok().map(|address: SocketAddr| address.ip());
        let registered = ip_of(self.instance.as_deref()?)?;
        ip_of(&request.destination).filter(|ip| *ip != registered)
    }

    /// Returns the instances that could get a connection now.
    pub(super) fn candidates<'a>(&'a self, view: &'a ClusterView) -> impl Iterator<Item = &'a InstanceRecord> {
        let instances = view.registry.instances_of(&self.service).map(|instance| &**instance);
        let dialled = instances.filter(|it| self.instance.as_deref().is_none_or(|address| address == it.address));
        dialled.filter(|it| if self.instance.is_some() { route::is_up(it) } else { route::can_serve(it) })
    }

    /// Returns whether a pod has dialled an address at which Kubernetes offers an open port.
    pub(super) fn can_be_dialled_directly(&self, view: &ClusterView, caller: &Caller, request: &TunnelRequest) -> bool {
        let record = self.service.record();
        let is_cluster_ip = record.declaration.iter().any(|it| it.aliases.contains(&request.destination));
        if !request.serves_pod
            || request.destination.parse::<SocketAddr>().is_err()
            || !(is_cluster_ip || self.instance.is_some())
        {
            return false;
        }
        let caller = Caller { dialled_instance: self.instance.clone(), ..caller.clone() };
        access::needs_no_role(view, &caller, Resource::Service(&record.namespace, &record.name))
            || self.candidates(view).all(|instance| !instance.tls)
    }

    /// Returns the pod that the caller reached last, if it still serves a Kubernetes Service with session affinity. Hashing alone would
    /// move some callers to each new pod.
    pub(super) fn affine_pod(&self, view: &ClusterView, request: &TunnelRequest) -> Option<Arc<str>> {
        let last = &request.instance.as_ref()?.address;
        let has_affinity = self.service.is_implicit() && self.service.record().balance() == Balance::Keyed;
        (has_affinity && self.candidates(view).any(|pod| pod.address == *last && !is_draining(pod)))
            .then(|| last.as_str().into())
    }

    /// Fails if the workload would find its connection refused without Weft. Requests to a configured alias get an error response
    /// instead.
    pub(super) fn check_up(&self, view: &ClusterView, caller: &Caller) -> Result<(), Error> {
        let is_refused_while_down = self.is_tcp() || self.instance.is_some() || self.service.is_implicit();
        if !is_refused_while_down || self.candidates(view).next().is_some() {
            return Ok(());
        }
        // The reason names instances.
        let record = self.service.record();
        if !may_call(view, caller, &record.namespace, &record.name) {
            access::check(view, caller, Permission::Call, Resource::Service(&record.namespace, &record.name))?;
        }
        Err(route::no_instance(view, &self.service))
    }

    /// Resolves when the dialled instance is down or gone, or the dialled Kubernetes Service has left the mesh.
    pub(super) async fn went_down(
        self,
        mut views: watch::Receiver<Arc<ClusterView>>,
        caller: Caller,
        serves_pod: bool,
    ) {
        let record = self.service.record();
        let had_agents = record.declaration.as_ref().is_some_and(|declaration| declaration.has_agents);
        let is_down = |view: &Arc<ClusterView>| {
            let service = view.registry.service(&record.namespace, &record.name).cloned();
            service.is_none_or(|service| {
                if self.instance.is_none() {
                    return is_dialled_directly(view, &caller, serves_pod, service.record(), &self.header);
                }
                let now = TunnelDestination { service, instance: self.instance.clone(), header: String::new() };
                now.candidates(view).next().is_none()
            })
        };
        if (self.instance.is_none() && !had_agents) || views.wait_for(is_down).await.is_err() {
            pending().await
        }
    }
}

fn may_call(view: &ClusterView, caller: &Caller, namespace: &str, service: &str) -> bool {
    let service = Resource::Service(namespace, service);
    access::permits(view, caller, Permission::Call, service) || access::needs_no_role(view, caller, service)
}

/// Returns the aliases from service discovery whose connections agents redirect.
pub(super) fn discovered_aliases(record: &ServiceRecord) -> impl Iterator<Item = &String> {
    record.declaration.iter().filter(|it| it.has_agents || !it.is_implicit).flat_map(|it| &it.aliases)
}

/// Returns whether a caller dials the ClusterIP of a Kubernetes Service directly, because its pods have no agents.
///
/// An annotated Service stays in the mesh, except for pods that would only be denied there.
fn is_dialled_directly(
    view: &ClusterView,
    caller: &Caller,
    serves_pod: bool,
    record: &ServiceRecord,
    alias: &String,
) -> bool {
    let Some(declaration) = record.declaration.as_ref().filter(|it| !it.has_agents) else { return false };
    let has_role =
        || access::permits(view, caller, Permission::Call, Resource::Service(&record.namespace, &record.name));
    alias.parse::<SocketAddr>().is_ok()
        && declaration.aliases.contains(alias)
        && (declaration.is_implicit || (serves_pod && declaration.servers.is_empty() && !has_role()))
}

pub(super) fn configured_aliases(record: &ServiceRecord) -> impl Iterator<Item = &String> {
    record.policies.iter().flat_map(|policy| &policy.aliases)
}

/// Returns the addresses that an agent must keep in the mesh while no node responds.
pub(super) fn captured_addresses(view: &ClusterView, caller: &Caller, namespace: &str) -> Vec<String> {
    let registry = &view.registry;
    let mut addresses = Vec::new();
    for service in registry.services_all() {
        let record = service.record();
        let aliases = configured_aliases(record)
            .chain(discovered_aliases(record))
            .filter(|alias| alias.parse::<SocketAddr>().is_ok());
        addresses.extend(aliases.filter(|alias| registry.service_at(namespace, alias).is_some()).cloned());

        if may_call(view, caller, &record.namespace, &record.name) {
            for instance in registry.instances_of(service) {
                let verified = claimed_addresses(instance).filter(|address| is_checked_at(instance, address.ip()));
                addresses.extend(verified.map(|address| address.to_string()));
            }
        }
    }
    addresses
}

/// Returns the aliases whose host names an agent in `namespace` resolves.
///
/// A name can resolve to any IP address, so only the namespaces that could have that address as an alias count.
pub(super) fn name_aliases(registry: &State, namespace: &str) -> Vec<String> {
    let services = registry.services(namespace).chain(registry.services(NAMESPACE_DEFAULT));
    let aliases = services.flat_map(|service| configured_aliases(service.record()));
    let named = aliases.filter(|alias| alias.parse::<SocketAddr>().is_err());
    let reached: BTreeSet<&String> = named.filter(|alias| registry.service_at(namespace, alias).is_some()).collect();
    reached.into_iter().cloned().collect()
}

/// Returns the service that has the request's address as an alias, with that alias.
///
/// # Errors
/// `NO_INSTANCE` if the names of several services resolve to the address.
fn aliased_service<'a>(
    registry: &'a State,
    request: &'a TunnelRequest,
) -> Result<Option<(&'a Service, &'a String)>, Error> {
    if let Some(service) = registry.service_at(&request.namespace, &request.destination) {
        return Ok(Some((service, &request.destination)));
    }

    let mut found: Option<(&Service, &String)> = None;
    for alias in &request.name_aliases {
        match (found, registry.service_at(&request.namespace, alias)) {
            (None, Some(service)) => found = Some((service, alias)),
            (Some((first, first_alias)), Some(service)) if !std::ptr::eq(first, service) => {
                let message = format!(
                    "the aliases {first_alias} and {alias} of different services both resolve to {}: give each name its own address",
                    request.destination
                );
                return Err(error(ErrorCode::NoInstance, message));
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Returns the destination of a tunnel, or `None` if its address is outside the mesh.
///
/// An instance's address selects that instance, unless it is an alias of another service or of one that balances requests.
pub(super) async fn find(
    view: &ClusterView,
    verifier: &AddressVerifier,
    caller: &Caller,
    request: &TunnelRequest,
) -> Result<Option<TunnelDestination>, Error> {
    let registry = &*view.registry;
    let aliased = aliased_service(registry, request);
    if let Ok(address) = request.destination.parse::<SocketAddr>() {
        let mut claimants: Vec<_> = registry.instances_claiming(address).collect();
        if let Ok(Some((service, _))) = &aliased {
            let ServiceRecord { namespace, name, .. } = service.record();
            claimants.retain(|it| name.starts_with(names::TCP) && it.namespace == *namespace && it.service == *name);
        }
        // One port can be an instance of several services. Its server may rely on the headers that only HTTP and gRPC services get.
        claimants.sort_by_cached_key(|it| {
            let is_denied = !may_call(view, caller, &it.namespace, &it.service);
            (is_denied, it.service.starts_with(names::TCP), has_service_address(registry, it))
        });

        if let Some(instance) = verifier.choose(&claimants, address.ip()).await
            && let Some(service) = registry.service(&instance.namespace, &instance.service)
        {
            let instance = Some(instance.address.as_str().into());
            return Ok(Some(TunnelDestination {
                service: service.clone(),
                instance,
                header: service.instance_destination(),
            }));
        }
    }

    let Some((service, alias)) = aliased? else { return Ok(None) };
    if is_dialled_directly(view, caller, request.serves_pod, service.record(), alias) {
        return Ok(None);
    }
    Ok(Some(TunnelDestination { service: service.clone(), instance: None, header: alias.clone() }))
}
