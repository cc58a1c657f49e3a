//! The calls between Kubernetes pods that need no role. A pod could make them without Weft, so a role would protect nothing.

use weft_cluster_base::caller::{Caller, Credential};

use super::{Resource, SERVICE_ACCOUNT, groups};
use crate::registry::{State, is_port_open, names};
use crate::view::ClusterView;

/// Returns the namespace and name of the pod that the caller's token is bound to.
pub fn bound_pod(caller: &Caller) -> Option<(&str, &str)> {
    let Credential::Claims(claims) = &caller.credential else { return None };
    let (namespace, _) = caller.principal.strip_prefix(SERVICE_ACCOUNT)?.split_once(':')?;
    Some((namespace, claims.pod.as_deref()?))
}

/// Returns whether the caller is the agent of a pod, and calls ports that also accept direct connections.
///
/// Only agents qualify, because nodes apply NetworkPolicies to all of their calls.
pub fn needs_no_role(view: &ClusterView, caller: &Caller, on: Resource<'_>) -> bool {
    let Resource::Service(namespace, service) = on else { return false };
    if !caller.has_agent || bound_pod(caller).is_none() || groups(view, caller).is_err() {
        return false;
    }
    is_open_port(&view.registry, namespace, service, caller.dialled_instance.as_deref())
}

/// Returns whether a service, or its instance at `address`, also accepts direct connections.
pub fn is_open_port(registry: &State, namespace: &str, service: &str, address: Option<&str>) -> bool {
    // The pods of such a service have nothing in common but a port number.
    if let Some(port) = names::pod_port_of(service) {
        let Some(address) = address else { return false };
        let mut agents = registry.pod_agents_at(namespace, address).peekable();
        return agents.peek().is_some() && agents.all(|agent| is_port_open(agent, port));
    }
    match registry.service(namespace, service) {
        Some(service) => service.record().declaration.as_ref().is_some_and(|declaration| declaration.is_permissive),
        // No new call can reach it, and open connections must survive when their Service leaves the mesh.
        None => true,
    }
}

/// Returns whether the pods of a ServiceAccount could call an instance of a service without a role.
pub fn is_open_to(registry: &State, principal: &str, namespace: &str, service: &str) -> bool {
    let Some(service) = registry.service(namespace, service) else { return false };
    let record = service.record();
    let is_open = match names::pod_port_of(&record.name) {
        Some(port) => {
            let mut agents =
                registry.instances_of(service).flat_map(|it| registry.pod_agents_at(namespace, &it.address));
            agents.any(|agent| is_port_open(agent, port))
        }
        None => record.declaration.as_ref().is_some_and(|declaration| declaration.is_permissive),
    };
    is_open && principal.starts_with(SERVICE_ACCOUNT)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_cluster_base::caller::Claims;
    use weft_cluster_base::ids::Millis;
    use weft_proto::internal::v1::{PodAgent, RegistryState, ServiceDeclaration, ServiceRecord};

    use super::super::{check_call, tests};
    use super::*;
    use crate::policy::CallTarget;

    fn cluster() -> ClusterView {
        let service = |name: &str, is_permissive| ServiceRecord {
            namespace: "shop".into(),
            name: name.into(),
            declaration: Some(ServiceDeclaration { is_permissive, ..Default::default() }),
            ..Default::default()
        };
        let agent = |address: &str, is_strict| PodAgent {
            namespace: "shop".into(),
            address: address.into(),
            is_strict,
            ..Default::default()
        };
        let state = RegistryState {
            services: vec![service("tcp:open", true), service("tcp:closed", false), service("tcp:pod_port.1", true)],
            pod_agents: vec![agent("10.0.0.1:7410", false), agent("10.0.0.2:7410", true)],
            ..Default::default()
        };
        ClusterView {
            registry: Arc::new(State::from_proto(state).expect("a good state")),
            ..tests::view(Vec::new(), &[])
        }
    }

    fn pod(principal: &str, pod: Option<&str>, until: i64) -> Caller {
        let claims = Claims { pod: pod.map(Into::into), until: Millis(until), ..Claims::default() };
        Caller { has_agent: true, ..Caller::authenticated(principal, Credential::Claims(Arc::new(claims))) }
    }

    fn may_call(caller: &Caller, service: &str) -> bool {
        check_call(&cluster(), caller, "shop", service, &CallTarget { service, method: "CONNECT", path: "" }).is_ok()
    }

    #[test]
    fn only_a_role_that_lists_a_port_exactly_calls_the_service_that_it_has_become() {
        use weft_proto::v1::{Permission, Role};
        let declaration = ServiceDeclaration { port_names: vec!["tcp:cart.80".into()], ..Default::default() };
        let record = ServiceRecord {
            namespace: "shop".into(),
            name: "http:cart".into(),
            declaration: Some(declaration),
            ..Default::default()
        };
        let state = State::from_proto(RegistryState { services: vec![record], ..Default::default() }).expect("valid");
        for (namespace, listed, method, wants, expected) in [
            ("shop", "tcp:cart.80", None, Permission::Call, true),
            ("shop", "tcp:cart.80", None, Permission::Serve, false),
            ("shop", "tcp:cart.80", Some("GET"), Permission::Call, false),
            ("shop", "tcp:*", None, Permission::Call, false),
            ("bank", "tcp:cart.80", None, Permission::Call, false),
        ] {
            let role = tests::role("caller", &[Permission::Call, Permission::Serve], [&[namespace], &[], &[listed]]);
            let role = Role { methods: method.into_iter().map(str::to_owned).collect(), ..role };
            let on = Resource::Service("shop", "http:cart");
            assert_eq!(super::super::allows_in(&state, &role, wants, on), expected, "{role:?} {wants:?}");
        }
    }

    #[test]
    fn only_the_agent_of_a_pod_calls_open_ports_without_a_role() {
        const ACCOUNT: &str = "system:serviceaccount:bank:default";
        let agent = pod(ACCOUNT, Some("teller"), 1);
        assert!(may_call(&agent, "tcp:open") && !may_call(&agent, "tcp:closed"));
        for other in [
            Caller { has_agent: false, ..agent.clone() },
            pod(ACCOUNT, None, 1),
            pod(ACCOUNT, Some("teller"), 0),
            pod("alice", Some("teller"), 1),
        ] {
            assert!(!may_call(&other, "tcp:open"), "{other:?}");
        }

        for (dialled, expected) in [
            (Some("10.0.0.1:7410"), true),
            (Some("10.0.0.2:7410"), false),
            (Some("10.0.0.3:7410"), false),
            (None, false),
        ] {
            let caller = Caller { dialled_instance: dialled.map(Into::into), ..agent.clone() };
            assert_eq!(may_call(&caller, "tcp:pod_port.1"), expected, "{dialled:?}");
        }
    }
}
