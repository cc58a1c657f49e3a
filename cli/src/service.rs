//! `weft service`.

mod idempotent;
mod register;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use weft_cluster::registry::names::{self, HTTP, THRIFT};
use weft_sdk::health_check::Kind;
use weft_sdk::{Balance, HealthCheck, Instance, Service, ServiceDescription, ServiceSettings};

use super::args::{BalanceBy, Service as Command};
use super::failure::Failure;
use super::output::{Output, plural};
use super::schedule::date;
use super::schema;
use super::server::Target;
use weft_api::checks::thrift_text;

pub(crate) async fn run(command: Command, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if let Command::Register(register) = &command {
        register::check(register)?;
    }
    let client = target.connect().await?;
    match command {
        Command::Register(register) => register::run(&register, &client, output).await,
        Command::Deregister { name, address } => {
            client.services().deregister(&name, &address).await?;
            output.say(&json!({"deregistered": address}), format_args!("deregistered {address} from {name}"))
        }
        Command::List => list(&client.services().list().await?, output),
        Command::Describe { name } => describe(&client.services().describe(&name).await?, output),
        Command::Configure {
            name,
            balance,
            idempotent,
            add_idempotent,
            remove_idempotent,
            oneway,
            call_keys,
            hosts,
            paths,
            descriptors,
            timeout,
            none_idempotent,
            force,
        } => {
            let routes = (!hosts.is_empty() || !paths.is_empty()).then(|| routes(&hosts, &paths));
            if routes.is_some() {
                has_routes(&name)?;
            }
            let changes = !add_idempotent.is_empty() || !remove_idempotent.is_empty();
            let warnings =
                if force { Vec::new() } else { idempotent::verify(target, &idempotent, &add_idempotent).await? };
            let methods = if changes {
                let present = client.services().describe(&name).await?.service.unwrap_or_default().idempotent_methods;
                Some(changed(present, &add_idempotent, &remove_idempotent)?)
            } else {
                (none_idempotent || !idempotent.is_empty()).then_some(idempotent)
            };
            let call_keys =
                (!call_keys.is_empty()).then(|| call_keys.into_iter().filter(|key| !key.is_empty()).collect());
            let balance = balance.map(BalanceBy::into);
            let descriptors = descriptors.map(|file| match &*file {
                "" => Ok(Bytes::new()),
                file => schema::descriptors(file.as_ref()).map(Bytes::from),
            });
            let descriptors = descriptors.transpose()?;
            let wanted =
                ServiceSettings { balance, idempotent_methods: methods, call_keys, routes, descriptors, timeout };
            let mut service = client.services().configure(&name, wanted).await?;
            if !oneway.is_empty() {
                service = client.services().set_oneway_methods(&name, qualified(&name, oneway)).await?;
            }
            for warning in warnings {
                eprintln!("weft: warning: {warning}");
            }
            output.say(&service_json(&service), format_args!("configured {name}: {}", settings(&service)))
        }
        Command::Delete { name, force } => {
            let described = client.services().describe(&name).await?;
            let (instances, name) = (described.instances.len(), described.service.unwrap_or_default().name);
            let counted = plural(instances, "instance");
            if instances > 0 && !force {
                let message =
                    format!("service {name} still has {counted}; use `weft service deregister` first, or pass --force");
                return Err(Failure::failed(message));
            }
            client.services().delete(&name).await?;
            let object = json!({"deleted": name, "instances": instances});
            output.say(&object, format_args!("deleted service {name} and {counted}"))
        }
    }
}

/// Whether requests find a service of this name by their host and path.
fn has_routes(name: &str) -> Result<(), Failure> {
    match name.starts_with(HTTP) {
        true => Ok(()),
        false => Err(Failure::invalid(format!(
            "--host and --path require an HTTP service, whose name starts with {HTTP}; use {HTTP}{name}"
        ))),
    }
}

/// Prefixes bare method names with their service, and drops empty names.
fn qualified(service: &str, methods: Vec<String>) -> Vec<String> {
    let qualify = |method: String| if method.contains('/') { method } else { format!("{service}/{method}") };
    methods.into_iter().filter(|method| !method.is_empty()).map(qualify).collect()
}

/// Each path at each host.
fn routes(hosts: &[String], paths: &[String]) -> Vec<String> {
    let or_any = |given: &[String]| if given.is_empty() { vec![String::new()] } else { given.to_vec() };
    let paths = or_any(paths);
    or_any(hosts).iter().flat_map(|host| paths.iter().map(|path| names::http_route(host, path))).collect()
}

/// The list of methods with some added and some taken out.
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

impl From<BalanceBy> for Balance {
    fn from(by: BalanceBy) -> Balance {
        match by {
            BalanceBy::LeastRequest => Balance::LeastRequest,
            BalanceBy::RoundRobin => Balance::RoundRobin,
            BalanceBy::Random => Balance::Random,
            BalanceBy::Weighted => Balance::Weighted,
            BalanceBy::Keyed => Balance::Keyed,
        }
    }
}

fn balance_name(service: &Service) -> &'static str {
    match service.balance() {
        Balance::Unspecified | Balance::LeastRequest => "least-request",
        Balance::RoundRobin => "round-robin",
        Balance::Random => "random",
        Balance::Weighted => "weighted",
        Balance::Keyed => "keyed",
    }
}

/// What is set, in words.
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

fn service_json(service: &Service) -> Value {
    json!({
        "name": service.name, "namespace": service.namespace, "grpc_services": service.grpc_services,
        "balance": balance_name(service), "idempotent_methods": service.idempotent_methods,
        "call_keys": service.call_keys, "descriptors_bytes": service.descriptors_bytes,
        "timeout_ms": service.timeout_ms, "oneway_methods": service.oneway_methods,
        "instances": service.instances, "instances_healthy": service.instances_healthy,
    })
}

fn list(services: &[Service], output: &mut Output) -> Result<(), Failure> {
    if output.json {
        return output.line(Value::from_iter(services.iter().map(service_json)));
    }
    let row = |service: &Service| {
        let healthy = format!("{} of {}", service.instances_healthy, service.instances);
        vec![service.name.clone(), healthy, balance_name(service).to_owned(), service.grpc_services.join(",")]
    };
    output.table(&["name", "healthy", "balance", "grpc services or routes"], services.iter().map(row).collect())
}

fn instance_json(instance: &Instance) -> Value {
    json!({
        "id": instance.id, "address": instance.address, "tls": instance.tls, "weight": instance.weight,
        "zone": instance.zone, "metadata": instance.metadata, "home": instance.home, "healthy": instance.healthy,
        "reason": instance.reason, "registered_ms": instance.registered_ms,
        "health_since_ms": instance.health_since_ms, "ttl_ms": instance.ttl_ms,
        "check": instance.check.as_ref().map(check_name),
        "check_interval_ms": instance.check.as_ref().map(|check| check.interval_ms),
        "thrift": instance.thrift.as_ref().map(thrift_text),
    })
}

/// A check as `--check` takes it.
fn check_name(check: &HealthCheck) -> String {
    match &check.kind {
        None | Some(Kind::Tcp(_)) => "tcp".to_owned(),
        Some(Kind::GrpcService(name)) if name.is_empty() => "grpc".to_owned(),
        Some(Kind::GrpcService(name)) => format!("grpc:{name}"),
        Some(Kind::HttpPath(path)) => format!("http:{path}"),
        Some(Kind::ThriftMethod(method)) => format!("thrift:{method}"),
    }
}

/// What an instance was registered with, for people.
fn how(instance: &Instance) -> Vec<String> {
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

/// Whether calls go to an instance, since when, and why not.
fn health_of(instance: &Instance) -> String {
    let since = match instance.health_since_ms {
        0 => String::new(),
        ms => format!(" (since {})", date(ms)),
    };
    if instance.healthy { format!("healthy{since}") } else { format!("out: {}{since}", instance.reason) }
}

fn describe(description: &ServiceDescription, output: &mut Output) -> Result<(), Failure> {
    let service = description.service.clone().unwrap_or_default();
    if output.json {
        let instances = Value::from_iter(description.instances.iter().map(instance_json));
        return output.line(json!({"service": service_json(&service), "instances": instances}));
    }
    let formats = description.instances.iter().filter_map(|it| it.thrift.as_ref()).map(thrift_text);
    let speaks: BTreeSet<String> = formats
        .map(|text| if text.is_empty() { "(format detected on the first call)".to_owned() } else { text })
        .collect();
    let speaks = match service.name.starts_with(THRIFT) {
        true => format!("Thrift {}", Vec::from_iter(speaks).join(" and ")),
        false if service.name.starts_with(HTTP) => format!("HTTP, routes: {}", service.grpc_services.join(", ")),
        false => format!("gRPC {}", service.grpc_services.join(", ")),
    };
    output.line(format_args!("{}: {}, {speaks}", service.name, balance_name(&service)))?;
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
    if description.instances.is_empty() {
        return output.line("no instances; add one with `weft service register`");
    }
    output.line("")?;
    let row = |instance: &Instance| {
        let mut row = vec![
            instance.address.clone(),
            instance.home.clone(),
            instance.zone.clone(),
            instance.weight.to_string(),
            if instance.tls { "yes" } else { "no" }.to_owned(),
            health_of(instance),
        ];
        row.extend(how(instance));
        row
    };
    let columns = ["address", "home", "zone", "weight", "tls", "health", "check", "ttl", "metadata"];
    output.table(&columns, description.instances.iter().map(row).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_methods_is_changed_one_by_one() {
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let both = changed(of(&["a.B/C", "a.B/D"]), &of(&["a.B/E", "a.B/D"]), &of(&["a.B/C"]));
        assert_eq!(both.expect("it holds what is removed"), of(&["a.B/D", "a.B/E"]));
        let missing = changed(of(&["a.B/C"]), &[], &of(&["a.B/X"])).expect_err("it is not there").message;
        assert_eq!(missing, "a.B/X is not marked idempotent; idempotent methods: a.B/C");
    }

    #[test]
    fn an_instance_shows_how_it_is_checked() {
        let check = HealthCheck { kind: Some(Kind::HttpPath("/z".into())), interval_ms: 2_000, ..Default::default() };
        let metadata = [("b", "2"), ("a", "1")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let instance = Instance { check: Some(check), ttl_ms: 0, metadata: metadata.into(), ..Default::default() };
        assert_eq!(how(&instance), ["http:/z every 2s", "none", "a=1,b=2"]);
        assert_eq!(instance_json(&instance)["check"], "http:/z");
        assert_eq!(health_of(&Instance { healthy: true, ..Instance::default() }), "healthy");
        let out = Instance { reason: "refused".into(), health_since_ms: 1_700_000_000_000, ..Instance::default() };
        assert_eq!(health_of(&out), "out: refused (since 2023-11-14T22:13:20.000Z)");
    }

    #[test]
    fn routes_are_each_path_at_each_host() {
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        assert_eq!(routes(&of(&["a", "b"]), &of(&["/x"])), ["http://a/x", "http://b/x"]);
        assert_eq!(routes(&[], &of(&["/x"])), ["http://*/x"]);
        assert_eq!(routes(&of(&["a"]), &[]), ["http://a"]);
    }
}
