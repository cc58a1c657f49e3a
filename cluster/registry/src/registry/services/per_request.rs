//! Which ports of Kubernetes Services nodes proxy request by request, although no annotation declares their protocol (ADR 055).

use weft_cluster_base::ids::TopicId;
use weft_proto::v1::{Error, Permission, Role};

use super::super::apply::failed_precondition;
use super::super::{State, names};
use super::Service;
use crate::access::{Resource, allows};

/// The most services that an error lists.
const LISTED_MAX: usize = 10;

impl State {
    /// Returns whether a setting, a route, a handler or a role with methods names an HTTP or gRPC service. `as_tcp` is the port's name
    /// otherwise. A role does not take the port from the roles of that service.
    pub fn needs_requests(&self, namespace: &str, name: &str, as_tcp: Option<&str>) -> bool {
        let is_configured = |service: &Service| {
            let record = service.record();
            let default_route =
                names::http_route(names::ANY_HOST, &format!("/{}", name.trim_start_matches(names::HTTP)));
            record.retained
                || record.timeout_ms != 0
                || !record.policies.is_empty()
                || record.declaration.iter().any(|declaration| !declaration.settings.is_empty())
                || service.http_routes().iter().any(|route| *route != default_route)
        };
        let calls = |role: &Role, name| allows(role, Permission::Call, Resource::Service(namespace, name));
        let limits_methods = |role: &Role| !role.methods.is_empty() && calls(role, name);
        let has_own_callers = |tcp| {
            self.service(namespace, tcp).is_some_and(|service| service.is_implicit() && service.is_closed())
                && self.roles().any(|role| calls(role, tcp) && !calls(role, name))
        };
        let mut topics = self.groups_handled_by(name).filter_map(|group| self.topic_by_id(TopicId(group.topic)));
        self.service(namespace, name).is_some_and(is_configured)
            || topics.any(|topic| topic.namespace == namespace)
            || (self.roles().any(limits_methods) && !as_tcp.is_some_and(has_own_callers))
    }

    /// Fails if relaying a port's bytes would change more than its users have chosen.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`, with the ports that need an annotation.
    pub fn check_ports_are_declared(&self) -> Result<(), Error> {
        let is_undecided = |service: &&Service| {
            let record = service.record();
            service.relies_on_requests()
                && names::pod_port_of(&record.name).is_none()
                && !self.needs_requests(&record.namespace, &record.name, None)
        };
        let describe = |service: &Service| format!("{}/{}", service.record().namespace, service.record().name);
        let ports = Vec::from_iter(self.services_all().filter(is_undecided).map(describe));
        if ports.is_empty() {
            return Ok(());
        }
        Err(failed_precondition(format!(
            "gRPC ports and closed HTTP ports of Kubernetes Services need a declared protocol ({} in all): {}. Annotate each Service \
             with weft.dev/ports: PORT=NAME to keep the proxy, or PORT=tcp:NAME to relay bytes, and give its callers a role for that name",
            ports.len(),
            ports[..ports.len().min(LISTED_MAX)].join(", ")
        )))
    }
}

impl Service {
    /// Returns whether it is an undeclared port that would lose its balancing, its callers or a trustworthy `weft-principal` as TCP.
    pub fn relies_on_requests(&self) -> bool {
        let name = &self.record().name;
        let is_own_choice =
            self.record().declaration.as_ref().is_some_and(|it| it.is_implicit && !it.follows_other_service);
        is_own_choice && (names::is_grpc(name) || (self.is_closed() && name.starts_with(names::HTTP)))
    }

    fn is_closed(&self) -> bool {
        self.record().declaration.as_ref().is_some_and(|declaration| !declaration.is_permissive)
    }
}
