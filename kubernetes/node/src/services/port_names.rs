//! Names the ports of a Service that no annotation names. Roles refer to these names, so no edit may move one to another port.
//!
//! A port is `tcp:store.80`, unless it got the short name `tcp:store` when its Service joined the mesh. While a role lists a short name, it
//! stays reserved for its port, also after its Service is gone. Both forms follow a port to a new number.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_registry::access::lists_service;
use weft_cluster_registry::registry::{State, names};
use weft_proto::internal::v1::ServiceDeclaration;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::objects::{ServicePort, text};

/// The registered services of one Service's ports. Each has its port's number, unless it is from level 6 and has no aliases yet.
#[derive(Default)]
pub(super) struct PortNames<'a> {
    numbers: BTreeMap<&'a str, Option<i32>>,
    declarations: BTreeMap<&'a str, &'a ServiceDeclaration>,
    /// The numbers that no port has any more, after the number that their port has now.
    former_numbers: BTreeSet<(i32, i32)>,
    /// False if the names are only reserved.
    is_in_mesh: bool,
}

impl<'a> PortNames<'a> {
    /// Returns the names of all Services, by `namespace/name`.
    pub(super) fn by_origin(registered: &'a State) -> BTreeMap<String, PortNames<'a>> {
        let mut all = BTreeMap::<String, PortNames<'_>>::new();
        for record in registered.services_all().map(|service| service.record()) {
            let Some(declaration) = record.declaration.as_ref().filter(|it| it.is_implicit || it.port != 0) else {
                continue;
            };
            let port = match declaration.port {
                0 => declaration
                    .aliases
                    .first()
                    .and_then(|alias| names::host_and_port(alias))
                    .map(|(_, port)| port.into()),
                port => i32::try_from(port).ok(),
            };
            let service = record.name.rsplit(':').next().unwrap_or_default();
            let origin =
                declaration.origins.first().cloned().unwrap_or_else(|| format!("{}/{service}", record.namespace));
            let own = all.entry(origin).or_default();
            own.is_in_mesh |= !declaration.origins.is_empty();
            own.numbers.insert(&record.name, port);
            own.declarations.insert(&record.name, declaration);
        }
        all
    }

    /// Passes the names of a number that is gone to the only port that leads to the same port of the pods.
    pub(super) fn follow_renumbering(&mut self, ports: &[ServicePort]) {
        let is_gone = |number: &i32| ports.iter().all(|port| port.port != *number);
        for (name, number) in &mut self.numbers {
            let Some(old) = *number else { continue };
            let ServiceDeclaration { target_port, port_names, .. } = self.declarations[name];
            let now = match Vec::from_iter(ports.iter().filter(|port| target_of(port) == *target_port))[..] {
                [successor] if is_gone(&old) => successor.port,
                _ => old,
            };
            let earlier = port_names.iter().filter_map(|name| name.split_once('.')?.1.parse().ok());
            self.former_numbers.extend(earlier.chain([old]).filter(is_gone).map(|former| (now, former)));
            if !is_numbered(name) {
                *number = Some(now);
            }
        }
    }

    /// Returns the number of the port that has a name without an annotation, or for which it is reserved.
    pub(super) fn holder_of(&self, name: &str) -> Option<i32> {
        let declaration = self.declarations.get(name)?;
        self.numbers[name].filter(|_| declaration.is_implicit || declaration.origins.is_empty())
    }

    /// Returns the TCP service that a port is now.
    pub(super) fn tcp_name_of(&self, port: &ServicePort) -> Option<&'a str> {
        let is_port =
            |(name, holder): &(&&str, &Option<i32>)| name.starts_with(names::TCP) && **holder == Some(port.port);
        self.numbers.iter().find(is_port).map(|(name, _)| *name)
    }

    /// Returns the names of a port as a TCP service: the one with its number, those with former numbers that a role lists, and the short
    /// one if it has that.
    pub(super) fn tcp_names(&self, service: &str, port: &ServicePort, is_listed: impl Fn(&str) -> bool) -> Vec<String> {
        let short = format!("{}{service}", names::TCP);
        let mut names = vec![format!("{short}.{}", port.port)];
        let former = self.former_numbers.iter().filter(|(now, _)| *now == port.port);
        names.extend(former.map(|(_, number)| format!("{short}.{number}")).filter(|name| is_listed(name)));
        if self.numbers.get(short.as_str()) == Some(&Some(port.port)) {
            names.push(short);
        }
        names
    }

    /// Returns the name of a port, whose protocol has `prefix`. `is_alone` is true if no other port could get the same short name.
    pub(super) fn choose(&self, prefix: &str, service: &str, port: &ServicePort, is_alone: bool) -> String {
        let short = format!("{prefix}{service}");
        let numbered = format!("{short}.{}", port.port);
        // The order of the ports never decides. Nor does a TCP port's name, because a Service that is created again has no history.
        let is_main = is_alone || matches!((prefix, text(&port.name)), ("", "grpc") | (names::HTTP, "http"));
        let has_short_name = match self.numbers.get(short.as_str()) {
            _ if self.numbers.contains_key(numbered.as_str()) => false,
            Some(Some(holder)) => *holder == port.port,
            Some(None) => is_main,
            None if !self.is_in_mesh => is_main,
            // A port that changes its protocol keeps the form of its name.
            None => {
                is_main && self.numbers.iter().any(|(name, holder)| !is_numbered(name) && *holder == Some(port.port))
            }
        };
        if has_short_name { short } else { numbered }
    }
}

/// Returns the name or number of the pods' port behind a Service's port.
pub(super) fn target_of(port: &ServicePort) -> String {
    match &port.target_port {
        Some(IntOrString::String(name)) => name.clone(),
        Some(IntOrString::Int(number)) => number.to_string(),
        None => port.port.to_string(),
    }
}

/// Returns whether any role permits calls to a service by this exact name.
pub(super) fn is_listed(registry: &State, namespace: &str, name: &str) -> bool {
    registry.roles().any(|role| lists_service(role, namespace, name))
}

/// The name of a Kubernetes Service has no dot.
pub(super) fn is_numbered(name: &str) -> bool {
    name.contains('.')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_tcp_port_among_several_gets_the_short_name_of_a_new_service() {
        let port = ServicePort { name: Some("tcp".into()), port: 9100, ..ServicePort::default() };
        let chosen = [true, false].map(|is_alone| PortNames::default().choose(names::TCP, "store", &port, is_alone));
        assert_eq!(chosen, ["tcp:store", "tcp:store.9100"]);
    }

    #[test]
    fn a_reserved_name_does_not_rename_the_other_ports_of_a_recreated_service() {
        let port = ServicePort { name: Some("http".into()), port: 80, ..ServicePort::default() };
        let reserved = PortNames { numbers: [("store", Some(8081))].into(), ..PortNames::default() };
        assert_eq!(reserved.choose(names::HTTP, "store", &port, true), "http:store");
    }
}
