//! The permissions for changing a service. Whatever can attract the calls of other services needs a stronger one.

use weft_proto::internal::v1::{ConfigureService, PutInstance};
use weft_proto::v1::{Permission, Role};

use super::{Resource, allows};
use crate::registry::{Service, State};

/// Public routes are shared by all namespaces.
const TO_EXPOSE: (Permission, Resource<'static>) = (Permission::Admin, Resource::Cluster);

fn is_exposed(service: &Service) -> bool {
    service.record().policies.iter().any(|policy| policy.public)
}

/// Returns whether service discovery has named `principal` as a server of the resource.
pub(super) fn is_declared_server(registry: &State, principal: &str, on: Resource<'_>) -> bool {
    let Resource::Service(namespace, name) = on else { return false };
    let declaration = registry.service(namespace, name).and_then(|service| service.record().declaration.as_ref());
    declaration.is_some_and(|declaration| declaration.servers.iter().any(|server| server == principal))
}

/// Like [`allows`], but a role that lists a port of a Kubernetes Service as TCP also permits calls to the service that the port is now.
pub(super) fn allows_in(registry: &State, role: &Role, wants: Permission, on: Resource<'_>) -> bool {
    if allows(role, wants, on) {
        return true;
    }
    let (Permission::Call, Resource::Service(namespace, name), []) = (wants, on, &role.methods[..]) else {
        return false;
    };
    let declaration = registry.service(namespace, name).and_then(|service| service.record().declaration.as_ref());
    let mut port_names = declaration.into_iter().flat_map(|declaration| &declaration.port_names);
    port_names.any(|name| lists_service(role, namespace, name))
}

/// Returns whether a role permits calls to a service by its exact name, and not by a pattern.
pub fn lists_service(role: &Role, namespace: &str, name: &str) -> bool {
    role.services.iter().any(|listed| listed == name)
        && allows(role, Permission::Call, Resource::Service(namespace, name))
}

/// Returns what a checked registration requires.
pub fn to_register<'a>(registry: &State, put: &'a PutInstance) -> (Permission, Resource<'a>) {
    let known = registry.service(&put.namespace, &put.service);
    let has = |name: &String| *name == put.service || known.is_some_and(|it| it.record().grpc_services.contains(name));
    let service = Resource::Service(&put.namespace, &put.service);
    if put.grpc_services.iter().all(has) {
        (Permission::Serve, service)
    } else if known.is_some_and(is_exposed) {
        TO_EXPOSE
    } else {
        (Permission::Register, service)
    }
}

pub(super) fn to_configure<'a>(registry: &State, change: &'a ConfigureService) -> (Permission, Resource<'a>) {
    let policies = || change.policies.iter().chain(&change.policy);
    let known = registry.service(&change.namespace, &change.service);
    let service = Resource::Service(&change.namespace, &change.service);
    if policies().any(|policy| policy.public) || (change.set_routes && known.is_some_and(is_exposed)) {
        TO_EXPOSE
    } else if policies().any(|policy| !policy.aliases.is_empty()) {
        (Permission::Admin, service)
    } else {
        (Permission::Register, service)
    }
}
