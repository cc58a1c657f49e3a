//! The steps for services, their instances and their agents.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::json;
use weft_cluster_registry::registry::{ADDRESSES_KEY, names};
use weft_common::address::{host_without_port, is_loopback_or_link_local};
use weft_common::instance_metadata::GRANTS_KEY;
use weft_proto::v1::{DurableCalls, Instance, Service, Subset};

use super::events::{describe_handler, webhooks};
use super::{Affected, ClusterState, Rule};

/// The metadata key of an instance that a Kubernetes Service defines.
const KUBERNETES_KEY: &str = "weft.dev/kubernetes";

pub(super) const RULES: &[Rule] = &[
    Rule {
        about: "public routes",
        effect: "by default, the public listener removes X-Forwarded-* and X-Real-IP, also those of a load balancer",
        remedy: "list the load balancer in api.trusted_proxies, or set it to [] if there is none",
        find: Some(public_routes),
    },
    Rule {
        about: "overlapping routes",
        effect: "one namespace can get the visitors of another through these public routes, which stay, but cannot be made public again",
        remedy: "change one of the routes, or define them with `weft apply --force`",
        find: Some(overlapping_routes),
    },
    Rule {
        about: "local addresses",
        effect: "only a cluster administrator, or a client on the node's machine, can register or bind these addresses again",
        remedy: "register them from that machine, or use an address that other machines can reach",
        find: Some(local_addresses),
    },
    Rule {
        about: "shared addresses",
        effect: "once one of these instances has lapsed, only an identity that may serve in both namespaces can register it again",
        remedy: "grant that, register it as a cluster administrator, or mark a third party's service as --external",
        find: Some(shared_addresses),
    },
    Rule {
        about: "idempotency callers",
        effect: "callers with opaque tokens share their idempotency keys, and a retry with other headers gets 422",
        remedy: "if users can choose the same key, or retries change headers, set --caller-header",
        find: Some(|state| select(state, |service, _| windows(service).any(names_no_caller))),
    },
    Rule {
        about: "idempotent methods",
        effect: "a PUT, DELETE or GET with an idempotency key runs once, also after a server error",
        remedy: "to allow a second run, send `weft-idempotent: true`",
        find: Some(|state| {
            select(state, |service, _| service.name.starts_with(names::HTTP) && windows(service).count() > 0)
        }),
    },
    Rule {
        about: "header routes",
        effect: "the instances of a header route no longer get a share of the other calls",
        remedy: "make sure that the other instances can take the load, or add a split with `weft service split`",
        find: Some(|state| select(state, has_canary_in_pool)),
    },
    Rule {
        about: "Thrift threads",
        effect: "if these servers have a thread for each connection and too few threads, calls wait for idle connections to close",
        remedy: "register such servers with --metadata thrift-threads=N, which is 1 for TSimpleServer",
        find: Some(|state| select(state, has_undeclared_threads)),
    },
    Rule {
        about: "loopback servers",
        effect: "the new agents of these services do not connect to a server that listens only on loopback",
        remedy: "make the server listen on the host's address, or write --serve SERVICE=127.0.0.1:PORT",
        find: Some(|state| select(state, |_, instances| instances.iter().any(|it| has_agent(it) && !is_pod(it)))),
    },
    Rule {
        about: "closed ports",
        effect: "the new packet rules of these services' agents also refuse UDP on closed ports",
        remedy: "list the ports that need UDP in --open or weft.dev/open-ports, as PORT/udp",
        find: Some(|state| select(state, |_, instances| instances.iter().any(has_agent))),
    },
    Rule {
        about: "Kubernetes Services",
        effect: "an ipBlock admits no pod to these services, and a Service that is created again can get other names for its ports",
        remedy: "add a podSelector or namespaceSelector to such rules; if a Service has several ports of one protocol, add the \
                 numbered names, such as tcp:store.80, to its roles",
        find: Some(|state| select(state, |_, instances| instances.iter().any(is_pod))),
    },
    Rule {
        about: "undeclared ports",
        effect: "unless an annotation, a setting, a handler or a role with methods names these services, their ports are relayed as TCP \
                 once the upgrade is finalized",
        remedy: "annotate each Service with weft.dev/ports: PORT=NAME to keep the proxy, or PORT=tcp:NAME with a role for that name",
        find: Some(|state| {
            select(state, |service, instances| {
                !service.name.starts_with(names::TCP) && instances.iter().any(is_injected)
            })
        }),
    },
    Rule {
        about: "agents' namespaces",
        effect: "clients beside these services' agents use the agent's namespace instead of `default`, unless they name one",
        remedy: "name `default` in the clients that use its topics",
        find: Some(agents_outside_default),
    },
    Rule {
        about: "Helm chart",
        effect: "the chart enables TLS, access control and the webhook by default",
        remedy: "with `helm template` or Argo CD, set access.enforce, tls.enabled and agents.enabled to their current state",
        find: None,
    },
    Rule {
        about: "new agents",
        effect: "an agent lets only DNS and bypassed ports out until a node has responded",
        remedy: "let hosts and pods with egress rules reach the nodes on port 7400",
        find: None,
    },
    Rule {
        about: "pods' ports",
        effect: "after finalizing, each of these services is divided by workload, and only its roles apply to the parts",
        remedy: "narrow its roles to tcp:pod_port.PORT.WORKLOAD, and move its policies there",
        find: Some(|state| {
            select(state, |service, _| {
                service.name.split('.').count() == 2 && names::pod_port_of(&service.name).is_some()
            })
        }),
    },
];

/// Names the services that pass a test.
fn select(state: &ClusterState, test: fn(&Service, &[Instance]) -> bool) -> Affected {
    let services = state.services.as_ref()?.iter().filter(|(service, instances)| test(service, instances));
    Ok(services.map(|(service, _)| format!("service {}/{}", service.namespace, service.name)).collect())
}

fn agents_outside_default(state: &ClusterState) -> Affected {
    if !state.topics.as_ref()?.iter().any(|topic| topic.namespace == "default") {
        return Ok(Vec::new());
    }
    select(state, |service, instances| service.namespace != "default" && instances.iter().any(has_agent))
}

fn public_routes(state: &ClusterState) -> Affected {
    let services = select(state, |service, _| service.policies.iter().any(|policy| policy.public))?;
    let Ok(settings) = state.settings() else { return Ok(services) };
    if !settings.is_set("api.public_listen") || *settings.value("api.trusted_proxies") != json!(["*"]) {
        return Ok(Vec::new());
    }
    Ok([vec![settings.describe("api.trusted_proxies")], services].concat())
}

fn overlapping_routes(state: &ClusterState) -> Affected {
    let mut routes: Vec<(&str, &str)> = Vec::new();
    for (service, _) in state.services.as_ref()? {
        if service.policies.iter().any(|policy| policy.public) {
            routes.extend(service.grpc_services.iter().map(|route| (&*service.namespace, &**route)));
        }
    }

    let mut objects = Vec::new();
    for (namespace, route) in &routes {
        if routes.iter().any(|(other, taken)| other != namespace && names::routes_overlap(route, taken)) {
            objects.push(format!("route {route} of namespace {namespace}"));
        }
    }
    Ok(objects)
}

fn local_addresses(state: &ClusterState) -> Affected {
    let mut objects = Vec::new();
    if !state.is_secured() {
        return Ok(objects);
    }
    for (service, instances) in state.services.as_ref()? {
        let local = instances.iter().filter(|instance| is_local(&instance.address));
        objects.extend(local.map(|it| format!("instance {} of {}/{}", it.address, service.namespace, service.name)));
    }
    for (handler, webhook) in webhooks(state)?.filter(|(_, webhook)| is_local(&webhook.address)) {
        objects.push(format!("{} at {}", describe_handler(handler), webhook.address));
    }
    Ok(objects)
}

fn shared_addresses(state: &ClusterState) -> Affected {
    let mut namespaces = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (service, instances) in state.services.as_ref()? {
        for instance in instances.iter().filter(|it| state.is_secured() && !has_agent(it) && !is_local(&it.address)) {
            namespaces.entry(&instance.address).or_default().insert(&service.namespace);
        }
    }
    let shared = namespaces.into_iter().filter(|(_, namespaces)| namespaces.len() > 1);
    Ok(shared.map(|(address, namespaces)| format!("{address} in {}", Vec::from_iter(namespaces).join(", "))).collect())
}

/// Other names are not resolved, because they can mean something else on a node's machine.
fn is_local(address: &str) -> bool {
    let host = host_without_port(address).to_ascii_lowercase();
    host.rsplit('.').next() == Some("localhost") || host.parse::<IpAddr>().is_ok_and(is_loopback_or_link_local)
}

fn windows(service: &Service) -> impl Iterator<Item = &DurableCalls> {
    service.policies.iter().filter_map(|policy| policy.durable.as_ref())
}

fn names_no_caller(window: &DurableCalls) -> bool {
    window.caller_headers.is_empty() && window.caller_cookie.is_empty() && window.caller_claim.is_empty()
}

/// Returns whether the instances of a header route share the other calls with other instances, without a split.
fn has_canary_in_pool(service: &Service, instances: &[Instance]) -> bool {
    if service.policies.iter().any(|policy| policy.method.is_empty() && !policy.split.is_empty()) {
        return false;
    }
    let routes = service.policies.iter().flat_map(|policy| &policy.header_routes);
    let subsets: Vec<&Subset> = routes.flat_map(|route| &route.subset).collect();
    let routed = instances.iter().filter(|instance| subsets.iter().any(|subset| is_in(subset, instance))).count();
    0 < routed && routed < instances.len()
}

fn is_in(subset: &Subset, instance: &Instance) -> bool {
    subset.metadata.iter().all(|(key, value)| instance.metadata.get(key) == Some(value))
}

fn has_undeclared_threads(service: &Service, instances: &[Instance]) -> bool {
    let has_sessions =
        instances.iter().any(|it| it.metadata.get("thrift-connections").is_some_and(|mode| mode == "session"));
    service.name.starts_with(names::THRIFT)
        && !has_sessions
        && instances.iter().any(|instance| !instance.metadata.contains_key("thrift-threads"))
}

fn has_agent(instance: &Instance) -> bool {
    instance.metadata.contains_key(GRANTS_KEY) || instance.metadata.contains_key(ADDRESSES_KEY)
}

fn is_pod(instance: &Instance) -> bool {
    instance.metadata.contains_key(KUBERNETES_KEY)
}

fn is_injected(instance: &Instance) -> bool {
    is_pod(instance) && has_agent(instance)
}
