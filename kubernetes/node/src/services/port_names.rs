//! Names the ports of a Service that no annotation names. Roles refer to these names, so no edit may move one to another port.
//!
//! A port is `tcp:store.80`, unless it got the short name `tcp:store` when its Service joined the mesh.

use std::collections::BTreeMap;

use weft_cluster_registry::registry::{State, names};

use crate::objects::{ServicePort, text};

/// The registered services of one Service's ports. Each has its port's number, unless it still waits for its aliases.
#[derive(Default)]
pub(super) struct PortNames<'a>(BTreeMap<&'a str, Option<i32>>);

impl<'a> PortNames<'a> {
    /// Returns the names of all Services, by `namespace/name`.
    pub(super) fn by_origin(registered: &'a State) -> BTreeMap<&'a str, PortNames<'a>> {
        let mut all = BTreeMap::<&str, PortNames<'_>>::new();
        for record in registered.services_all().map(|service| service.record()) {
            let Some(declaration) = record.declaration.as_ref().filter(|it| it.is_implicit) else { continue };
            let port = declaration.aliases.first().and_then(|alias| names::host_and_port(alias));
            for origin in &declaration.origins {
                all.entry(origin).or_default().0.insert(&record.name, port.map(|(_, port)| port.into()));
            }
        }
        all
    }

    /// Returns the name of a port, whose protocol has `prefix`. `is_alone` is true if no other port could get the same short name.
    pub(super) fn choose(&self, prefix: &str, service: &str, port: &ServicePort, is_alone: bool) -> String {
        let short = format!("{prefix}{service}");
        let numbered = format!("{short}.{}", port.port);
        // The order of the ports never decides.
        let is_main =
            is_alone || text(&port.name) == if prefix.is_empty() { "grpc" } else { prefix.trim_end_matches(':') };
        let has_short_name = match self.0.get(short.as_str()) {
            _ if self.0.contains_key(numbered.as_str()) => false,
            Some(Some(holder)) => *holder == port.port,
            Some(None) => is_main,
            None if self.0.is_empty() => is_main,
            // A port that changes its protocol keeps the form of its name.
            None => is_main && self.0.iter().any(|(name, holder)| !is_numbered(name) && *holder == Some(port.port)),
        };
        if has_short_name { short } else { numbered }
    }
}

/// The name of a Kubernetes Service has no dot.
pub(super) fn is_numbered(name: &str) -> bool {
    name.contains('.')
}
