//! `weft service`.

mod configure;
mod idempotent;
mod policy;
mod register;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use weft_api::checks::thrift_text;
use weft_cli_base::args::Service as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names::{HTTP, TCP, THRIFT};
use weft_sdk::health_check::Kind;
use weft_sdk::{Balance, Client, HealthCheck, Instance, Service, ServiceDescription};

use self::traffic::SectionChange;
use super::call_stats::{CallReport, SUMMARY_COLUMNS};
use super::slots::SlotReport;

pub async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if let Command::Register(register) = &command {
        register::check(register)?;
    }
    let client = target.connect().await?;
    match command {
        Command::Register(register) => register::run(&register, &client, output).await,
        Command::Deregister { name, address } => {
            // A role may allow removing an instance, but not describing its service.
            let instances = client.services().describe(&name).await.map(|it| it.instances).unwrap_or_default();
            let has_lease = instances.iter().any(|instance| instance.address == address && instance.ttl_ms > 0);
            client.services().deregister(&name, &address).await?;
            let caveat = if has_lease {
                "; its lease brings it back: stop it, or give it the metadata weft.draining"
            } else {
                ""
            };
            let text = format_args!("deregistered {address} from {name}{caveat}");
            output.print_result(&json!({"deregistered": address}), text)
        }
        Command::List => list(&client.services().list().await?, &CallReport::fetch(&client, "").await, output),
        Command::Describe { name } => describe(&client, &name, output).await,
        Command::Bypasses { all_namespaces } => super::bypasses::list(&client, all_namespaces, output).await,
        Command::Configure(command) => configure::run(*command, target, &client, output).await,
        Command::Split(command) => SectionChange::split(command).apply(&client, output).await,
        Command::Route(command) => SectionChange::route(command, &client).await?.apply(&client, output).await,
        Command::Mirror(command) => SectionChange::mirror(command).apply(&client, output).await,
        Command::Fault(command) => SectionChange::fault(command).apply(&client, output).await,
        Command::Delete { name, force } => {
            let described = client.services().describe(&name).await?;
            let instances = described.instances.len();
            let name = described.service.unwrap_or_default().name;
            let counted = plural(instances, "instance");
            if instances > 0 && !force {
                let message =
                    format!("service {name} still has {counted}; use `weft service deregister` first, or pass --force");
                return Err(Failure::failed(message));
            }
            client.services().delete(&name).await?;
            let object = json!({"deleted": name, "instances": instances});
            output.print_result(&object, format_args!("deleted service {name} and {counted}"))
        }
    }
}

/// Fails unless `name` is an HTTP service, the only kind that is routed by host and path.
fn require_http_service(name: &str) -> Result<(), Failure> {
    match name.starts_with(HTTP) {
        true => Ok(()),
        false => Err(Failure::invalid(format!(
            "--host and --path require an HTTP service, whose name starts with {HTTP}; use {HTTP}{name}"
        ))),
    }
}

fn balance_name(service: &Service) -> &'static str {
    match service.balance() {
        Balance::Unspecified | Balance::LeastRequest => "least-request",
        Balance::RoundRobin => "round-robin",
        Balance::Random => "random",
        Balance::Weighted => "weighted",
        Balance::Keyed => "keyed",
        Balance::Owned => "owned",
    }
}

fn service_json(service: &Service) -> Value {
    json!({
        "name": service.name, "namespace": service.namespace, "grpc_services": service.grpc_services,
        "balance": balance_name(service), "idempotent_methods": service.idempotent_methods,
        "call_keys": service.call_keys, "descriptors_bytes": service.descriptors_bytes,
        "timeout_ms": service.timeout_ms, "oneway_methods": service.oneway_methods,
        "instances": service.instances, "instances_healthy": service.instances_healthy,
        "policies": policy::to_json(&service.policies),
    })
}

fn list(services: &[Service], stats: &CallReport, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        let with_traffic = |service: &Service| {
            let mut object = service_json(service);
            object["traffic"] = stats.json(&service.name);
            object
        };
        return output.line(Value::from_iter(services.iter().map(with_traffic)));
    }
    let row = |service: &Service| {
        let mut row = vec![service.name.clone(), stats.health_cell(service), balance_name(service).to_owned()];
        row.extend(stats.summary_cells(&service.name));
        row.push(service.grpc_services.join(","));
        row
    };
    let columns = [&["name", "healthy", "balance"][..], &SUMMARY_COLUMNS[..], &["grpc services or routes"]].concat();
    output.table(&columns, stats.rank_services(services).into_iter().map(row).collect())?;
    stats.print_notes();
    Ok(())
}

fn instance_json(instance: &Instance) -> Value {
    json!({
        "id": instance.id, "address": instance.address, "tls": instance.tls, "weight": instance.weight,
        "zone": instance.zone, "metadata": instance.metadata, "home": instance.home, "healthy": instance.healthy,
        "busy": instance.busy, "draining": instance.draining,
        "reason": instance.reason, "registered_ms": instance.registered_ms,
        "health_since_ms": instance.health_since_ms, "ttl_ms": instance.ttl_ms,
        "check": instance.check.as_ref().map(check_name),
        "check_interval_ms": instance.check.as_ref().map(|check| check.interval_ms),
        "thrift": instance.thrift.as_ref().map(thrift_text),
    })
}

/// Formats a health check in the syntax of `--check`.
fn check_name(check: &HealthCheck) -> String {
    match &check.kind {
        None | Some(Kind::Tcp(_)) => "tcp".to_owned(),
        Some(Kind::GrpcService(name)) if name.is_empty() => "grpc".to_owned(),
        Some(Kind::GrpcService(name)) => format!("grpc:{name}"),
        Some(Kind::HttpPath(path)) => format!("http:{path}"),
        Some(Kind::ThriftMethod(method)) => format!("thrift:{method}"),
    }
}

/// Returns the table cells for an instance's health check, TTL and metadata.
fn registration_cells(instance: &Instance) -> Vec<String> {
    let check = instance.check.as_ref().map_or_else(
        || "?".to_owned(),
        |check| format!("{} every {:?}", check_name(check), Duration::from_millis(check.interval_ms.into())),
    );
    let ttl = match instance.ttl_ms {
        0 => "none".to_owned(),
        ttl => format!("{:?}", Duration::from_millis(ttl.into())),
    };
    let sorted: BTreeMap<_, _> = instance.metadata.iter().collect();
    let metadata: Vec<String> = sorted.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    vec![check, ttl, metadata.join(",")]
}

/// Describes an instance's health, when it last changed and, if it is unhealthy, the reason.
fn health_of(instance: &Instance) -> String {
    let since = match instance.health_since_ms {
        0 => String::new(),
        ms => format!(" (since {})", format_time(ms)),
    };
    match instance {
        Instance { healthy: true, .. } => format!("healthy{since}"),
        Instance { draining: true, .. } => format!("draining: {}", instance.reason),
        Instance { busy: true, .. } => format!("busy: {}{since}", instance.reason),
        _ => format!("out: {}{since}", instance.reason),
    }
}

async fn describe(client: &Client, name: &str, output: &mut Output) -> Result<(), Failure> {
    let description = client.services().describe(name).await?;
    let service = description.service.clone().unwrap_or_default();
    let stats = CallReport::fetch(client, &service.name).await;
    let slots = SlotReport::fetch(client, &service).await?;
    if output.json {
        let instances = Value::from_iter(description.instances.iter().map(instance_json));
        let traffic = stats.json(&service.name);
        return output.line(json!({
            "service": service_json(&service), "instances": instances, "traffic": traffic, "ownership": slots.json(),
            "thrift_sessions": service.thrift_sessions,
        }));
    }
    print_settings(&service, &description, output)?;
    print_instances(&service, &description, &stats, output)?;
    slots.print(output)?;
    stats.print(&service.name, output)
}

fn print_settings(service: &Service, description: &ServiceDescription, output: &mut Output) -> Result<(), Failure> {
    let formats = description.instances.iter().filter_map(|it| it.thrift.as_ref()).map(thrift_text);
    let protocol: BTreeSet<String> = formats
        .map(|text| if text.is_empty() { "(format detected on the first call)".to_owned() } else { text })
        .collect();
    let protocol = match service.name.starts_with(THRIFT) {
        true => format!("Thrift {}", Vec::from_iter(protocol).join(" and ")),
        false if service.name.starts_with(HTTP) => format!("HTTP, routes: {}", service.grpc_services.join(", ")),
        false if service.name.starts_with(TCP) => "TCP".to_owned(),
        false => format!("gRPC {}", service.grpc_services.join(", ")),
    };
    output.line(format_args!("{}: {}, {protocol}", service.name, balance_name(service)))?;
    if service.thrift_sessions {
        output.line("sessions: each client connection has its own server connection")?;
    }
    if !service.idempotent_methods.is_empty() {
        output.line(format_args!("idempotent methods: {}", service.idempotent_methods.join(", ")))?;
    }
    if !service.oneway_methods.is_empty() {
        output.line(format_args!("oneway methods: {}", service.oneway_methods.join(", ")))?;
    }
    if !service.call_keys.is_empty() {
        output.line(format_args!("routing keys: {}", service.call_keys.join(", ")))?;
    }
    if service.timeout_ms > 0 {
        let timeout = Duration::from_millis(service.timeout_ms.into());
        output.line(format_args!("timeout for calls without a deadline: {timeout:?}"))?;
    }
    if service.descriptors_bytes > 0 {
        let bytes = service.descriptors_bytes;
        output.line(format_args!("descriptors: {bytes} bytes (instances do not need gRPC reflection)"))?;
    }
    policy::lines(&service.policies).iter().try_for_each(|line| output.line(line))
}

fn print_instances(
    service: &Service,
    description: &ServiceDescription,
    stats: &CallReport,
    output: &mut Output,
) -> Result<(), Failure> {
    if description.instances.is_empty() {
        return output.line("no instances; add one with `weft service register`");
    }
    output.line("")?;
    let row = |instance: &Instance| {
        let problem = stats.instance_state(&service.name, instance.id).filter(|_| instance.healthy);
        let mut row = vec![
            instance.address.clone(),
            instance.home.clone(),
            instance.zone.clone(),
            instance.weight.to_string(),
            if instance.tls { "yes" } else { "no" }.to_owned(),
            problem.unwrap_or_else(|| health_of(instance)),
        ];
        row.extend(registration_cells(instance));
        row
    };
    let columns = ["address", "home", "zone", "weight", "tls", "health", "check", "ttl", "metadata"];
    output.table(&columns, stats.rank_instances(&service.name, &description.instances).into_iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_instance_check_and_health() {
        let check = HealthCheck { kind: Some(Kind::HttpPath("/z".into())), interval_ms: 2_000, ..Default::default() };
        let metadata = [("b", "2"), ("a", "1")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let instance = Instance { check: Some(check), ttl_ms: 0, metadata: metadata.into(), ..Default::default() };
        assert_eq!(registration_cells(&instance), ["http:/z every 2s", "none", "a=1,b=2"]);
        assert_eq!(instance_json(&instance)["check"], "http:/z");
        assert_eq!(health_of(&Instance { healthy: true, ..Instance::default() }), "healthy");
        let out = Instance { reason: "refused".into(), health_since_ms: 1_700_000_000_000, ..Instance::default() };
        assert_eq!(health_of(&out), "out: refused (since 2023-11-14T22:13:20.000Z)");
        assert_eq!(health_of(&Instance { busy: true, reason: "slow".into(), ..Instance::default() }), "busy: slow");
    }
}
