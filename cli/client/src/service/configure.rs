//! `weft service configure`.

use std::time::Duration;

use bytes::Bytes;
use weft_cli_base::args::ConfigureService;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names::{self, HTTP};
use weft_sdk::{Balance, Client, ConfigureServiceRequest, Service};

use super::{balance_name, idempotent, policy, require_http_service, service_json};
use crate::schema;

pub(super) async fn run(
    command: ConfigureService,
    target: &Target,
    client: &Client,
    output: &mut Output,
) -> Result<(), Failure> {
    let name = command.name;
    let set_routes = !command.hosts.is_empty() || !command.paths.is_empty();
    if set_routes {
        require_http_service(&name)?;
    }
    let descriptors = command.descriptors.as_deref().filter(|file| !file.is_empty());
    let descriptors = descriptors.map(|file| schema::descriptors(file.as_ref())).transpose()?;
    let balance = command.balance.map(Balance::from).unwrap_or_default();
    // An owned service must be configured before its first instance gets a call without an epoch.
    let is_missing = async || {
        client.services().describe(&name).await.is_err_and(|error| error.code() == weft_sdk::ErrorCode::UnknownService)
    };
    let is_implied = !command.create && balance == Balance::Owned && is_missing().await;
    let create = command.create || is_implied;
    let mut request = ConfigureServiceRequest {
        service: name.clone(),
        balance: balance.into(),
        set_idempotent_methods: command.none_idempotent || !command.idempotent.is_empty(),
        idempotent_methods: command.idempotent,
        set_oneway_methods: !command.oneway.is_empty(),
        oneway_methods: qualified(&name, command.oneway),
        set_call_keys: !command.call_keys.is_empty(),
        call_keys: command.call_keys.into_iter().filter(|key| !key.is_empty()).collect(),
        set_routes,
        routes: if set_routes { routes(&command.hosts, &command.paths) } else { Vec::new() },
        set_descriptors: command.descriptors.is_some(),
        descriptors: descriptors.map(Bytes::from).unwrap_or_default(),
        timeout_ms: command.timeout,
        create,
        ..ConfigureServiceRequest::default()
    };
    let method = command.policy.method.clone().filter(|_| command.policy.clear.is_empty());
    policy::add_changes(&mut request, command.policy)?;

    let mut warnings = Vec::new();
    if !command.force {
        warnings = idempotent::verify(target, &request.idempotent_methods, &command.add_idempotent).await?;
        for method in qualified(&name, method.into_iter().collect()) {
            warnings.extend(idempotent::unknown_method(target, &method).await);
        }
    }
    if !command.add_idempotent.is_empty() || !command.remove_idempotent.is_empty() {
        let present = match client.services().describe(&name).await {
            Err(error) if create && error.code() == weft_sdk::ErrorCode::UnknownService => Vec::new(),
            described => described?.service.unwrap_or_default().idempotent_methods,
        };
        request.idempotent_methods = changed(present, &command.add_idempotent, &command.remove_idempotent)?;
        request.set_idempotent_methods = true;
    }

    let service = client.services().update(request).await?;
    if is_implied {
        warnings.push(format!("service {name} did not exist, so it was created without instances"));
    }
    for warning in warnings {
        eprintln!("weft: warning: {warning}");
    }
    let mut lines = vec![format!("configured {name}: {}", settings(&service))];
    lines.extend(policy::lines(&service.policies));
    output.print_result_lines(&service_json(&service), &lines)
}

/// Prefixes bare method names with their service, and drops empty names.
fn qualified(service: &str, methods: Vec<String>) -> Vec<String> {
    let qualify = |method: String| if method.contains('/') { method } else { format!("{service}/{method}") };
    methods.into_iter().filter(|method| !method.is_empty()).map(qualify).collect()
}

/// Returns a route for each path at each host.
fn routes(hosts: &[String], paths: &[String]) -> Vec<String> {
    let or_any = |given: &[String]| if given.is_empty() { vec![String::new()] } else { given.to_vec() };
    let paths = or_any(paths);
    or_any(hosts)
        .iter()
        .flat_map(|host| paths.iter().map(|path| names::http_route(host.trim_end_matches('.'), path)))
        .collect()
}

/// Adds methods to a list and removes others.
fn changed(present: Vec<String>, add: &[String], remove: &[String]) -> Result<Vec<String>, Failure> {
    if let Some(missing) = remove.iter().find(|method| !present.contains(method)) {
        let have = if present.is_empty() { "none".to_owned() } else { present.join(", ") };
        return Err(Failure::invalid(format!("{missing} is not marked idempotent; idempotent methods: {have}")));
    }
    let mut methods: Vec<String> = present.into_iter().filter(|method| !remove.contains(method)).collect();
    for method in add {
        if !methods.contains(method) {
            methods.push(method.clone());
        }
    }
    Ok(methods)
}

/// Summarises the settings other than policies in one line.
fn settings(service: &Service) -> String {
    let methods = &service.idempotent_methods;
    let methods = if methods.is_empty() { "none".to_owned() } else { methods.join(", ") };
    let mut text = format!("{}; idempotent methods: {methods}", balance_name(service));
    if !service.oneway_methods.is_empty() {
        text.push_str(&format!("; oneway methods: {}", service.oneway_methods.join(", ")));
    }
    if !service.call_keys.is_empty() {
        text.push_str(&format!("; keys: {}", service.call_keys.join(", ")));
    }
    if service.timeout_ms > 0 {
        text.push_str(&format!("; timeout: {:?}", Duration::from_millis(service.timeout_ms.into())));
    }
    if service.name.starts_with(HTTP) {
        text.push_str(&format!("; routes: {}", service.grpc_services.join(", ")));
    }
    if service.descriptors_bytes > 0 {
        text.push_str(&format!("; descriptors: {} bytes", service.descriptors_bytes));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_and_removes_methods() {
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let both = changed(of(&["a.B/C", "a.B/D"]), &of(&["a.B/E", "a.B/D"]), &of(&["a.B/C"]));
        assert_eq!(both.expect("the removed method is in the list"), of(&["a.B/D", "a.B/E"]));
        let missing = changed(of(&["a.B/C"]), &[], &of(&["a.B/X"])).expect_err("the method is not in the list").message;
        assert_eq!(missing, "a.B/X is not marked idempotent; idempotent methods: a.B/C");
    }

    #[test]
    fn routes_combine_every_host_with_every_path() {
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(routes(&of(&["a", "b"]), &of(&["/x"])), ["http://a/x", "http://b/x"]);
        assert_eq!(routes(&[], &of(&["/x"])), ["http://*/x"]);
        assert_eq!(routes(&of(&["a"]), &[]), ["http://a"]);
    }
}
