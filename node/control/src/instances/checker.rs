//! Runs health checks, and finds the `Host` that each HTTP instance accepts.
//!
//! Django's `ALLOWED_HOSTS` and Rails' host authorization reject a request whose host is the instance's address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use weft_cluster_registry::registry::State;
use weft_cluster_routing::home::CheckFailure;
use weft_cluster_routing::route::accepts_grants;
use weft_net::endpoint::Dialer;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};

use super::check::{CheckError, check};

/// The most names that a check tries besides the address. The last one is `localhost`.
const HOST_NAMES_MAX: usize = 5;

/// An instance's namespace, service and address. It has no ID before it is registered.
type InstanceKey = (String, String, String);

/// The health checks of one node.
#[derive(Default)]
pub(super) struct HealthChecker {
    /// The hosts of the instances that reject their address. Applications log an error for each rejection.
    accepted_hosts: Mutex<BTreeMap<InstanceKey, String>>,
}

impl HealthChecker {
    /// Checks an instance. `new_routes` are those of a registration that `registry` does not have yet.
    pub(super) async fn check(
        &self,
        dialer: &Dialer,
        registry: &State,
        record: &InstanceRecord,
        new_routes: &[String],
    ) -> Result<(), CheckFailure> {
        let attempt = |host: String| async move { check(dialer, record, &host).await };
        self.with_any_host(registry, record, new_routes, attempt).await.map_err(|error| CheckFailure {
            // Callers that connect directly may still reach a host that nodes cannot.
            is_unanswered: match error {
                CheckError::Silent(_) => accepts_grants(record),
                _ => matches!(error, CheckError::Unanswered(_)),
            },
            reason: error.into_reason(),
        })
    }

    async fn with_any_host<F: Future<Output = Result<(), CheckError>>>(
        &self,
        registry: &State,
        record: &InstanceRecord,
        new_routes: &[String],
        attempt: impl Fn(String) -> F,
    ) -> Result<(), CheckError> {
        let key = (record.namespace.clone(), record.service.clone(), record.address.clone());
        let first = self.accepted_hosts.lock().get(&key).unwrap_or(&record.address).clone();
        let rejection = match attempt(first.clone()).await {
            Err(CheckError::HostRejected(reason)) => reason,
            result => return result,
        };

        let service = registry.service(&record.namespace, &record.service).map(|service| service.record());
        let names = host_names(service, new_routes);
        for host in std::iter::once(&record.address).chain(&names).filter(|host| **host != first) {
            match attempt(host.clone()).await {
                Err(CheckError::HostRejected(_)) => {}
                Ok(()) => {
                    self.remember(registry, key, host.clone());
                    return Ok(());
                }
                failed => return failed,
            }
        }
        Err(CheckError::HostRejected(format!(
            "{rejection}; if the server accepts only some host names, give the service one with `weft service configure --host` \
             or `--alias`. Tried: its address, {}",
            names.join(", ")
        )))
    }

    fn remember(&self, registry: &State, key: InstanceKey, host: String) {
        let mut hosts = self.accepted_hosts.lock();
        // Sweeps each time the map has doubled. An instance that is still registering finds its host again.
        if hosts.len() >= 64 && hosts.len().is_power_of_two() {
            hosts.retain(|(namespace, service, address), _| {
                registry.service(namespace, service).is_some_and(|service| service.instance_at(address).is_some())
            });
        }
        hosts.insert(key, host);
    }
}

/// Returns the hosts of a service's routes, the names among its aliases, and `localhost`.
fn host_names(service: Option<&ServiceRecord>, new_routes: &[String]) -> Vec<String> {
    let routes = new_routes.iter().chain(service.into_iter().flat_map(|service| &service.grpc_services));
    let route_hosts = routes.filter_map(|route| route.strip_prefix("http://")?.split('/').next());
    let aliases = service.into_iter().flat_map(|service| {
        let declared = service.declaration.iter().flat_map(|declaration| &declaration.aliases);
        service.policies.iter().flat_map(|policy| &policy.aliases).chain(declared)
    });
    let alias_hosts = aliases.filter_map(|alias| Some(alias.rsplit_once(':')?.0));

    let mut names = Vec::new();
    for host in route_hosts.chain(alias_hosts) {
        let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        let name = host.replacen("*.", "www.", 1);
        if !is_address
            && !matches!(host, "*" | "localhost")
            && !names.contains(&name)
            && names.len() < HOST_NAMES_MAX - 1
        {
            names.push(name);
        }
    }
    names.push("localhost".to_owned());
    names
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::Policy;

    use super::*;

    #[test]
    fn tries_route_hosts_then_name_aliases_then_localhost() {
        let texts = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let service = ServiceRecord {
            grpc_services: texts("http:shop http://*/shop http://*.shop.example/a http://shop.example"),
            policies: vec![Policy {
                aliases: texts("10.0.0.1:80 [::1]:80 shop.example:80 shop:80 a:1 b:1"),
                ..Policy::default()
            }],
            ..ServiceRecord::default()
        };
        assert_eq!(host_names(Some(&service), &[]), texts("www.shop.example shop.example shop a localhost"));
        assert_eq!(host_names(None, &[]), ["localhost"]);
    }

    #[tokio::test]
    async fn remembers_the_accepted_host_until_it_is_rejected() {
        let checker = HealthChecker::default();
        let record = InstanceRecord { address: "10.0.0.1:80".into(), ..InstanceRecord::default() };
        let check = async |accepted: &str| {
            let tried = Mutex::new(Vec::new());
            let attempt = |host: String| {
                let result = if host == accepted { Ok(()) } else { Err(CheckError::HostRejected("400".into())) };
                tried.lock().push(host);
                std::future::ready(result)
            };
            let result =
                checker.with_any_host(&State::default(), &record, &["http://shop.example".into()], attempt).await;
            (result.map_err(CheckError::into_reason), tried.into_inner().join(" "))
        };
        assert_eq!(check("shop.example").await, (Ok(()), "10.0.0.1:80 shop.example".into()));
        assert_eq!(check("shop.example").await, (Ok(()), "shop.example".into()));
        assert_eq!(check("localhost").await, (Ok(()), "shop.example 10.0.0.1:80 localhost".into()));
        let (failure, tried) = check("other").await;
        assert_eq!(tried, "localhost 10.0.0.1:80 shop.example");
        assert!(failure.is_err_and(|reason| reason.starts_with("400; ") && reason.contains("--host")));
    }
}
