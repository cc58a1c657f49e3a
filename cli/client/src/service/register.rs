//! `weft service register`.

use serde_json::{Value, json};
use weft_api::checks::thrift_text;
use weft_cli_base::args::RegisterService;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cluster_registry::registry::names::{self, HTTP};
use weft_proto::v1::{ThriftInstance, ThriftProtocol};
use weft_sdk::{
    Balance, Client, HealthCheck, Instance, InstanceBuilder, RegisterInstanceResponse, Service, ServiceDescription,
};

use super::{balance_name, check_name, require_http_service};

/// The default instance weight.
const WEIGHT_DEFAULT: u32 = 100;

pub(super) async fn run(register: &RegisterService, client: &Client, output: &mut Output) -> Result<(), Failure> {
    let instance = builder(client, register)?;
    let before = describe_or_default(client, &register.name).await.instances;
    let before = before.into_iter().find(|instance| instance.address == register.address);
    let registered = instance.register_once().await?;
    let now = describe_or_default(client, &register.name).await;
    let known = now.service.unwrap_or_default();
    let mut sentence = summarize(register, &registered, &known, before.as_ref());
    let instance = now.instances.into_iter().find(|instance| instance.address == register.address);
    sentence.push_str(&instance.and_then(|instance| instance.thrift).map_or_else(String::new, thrift_format_clause));
    output.print_result(&registered_json(&registered, &known), format_args!("{sentence}; {}", health(&registered)))
}

/// Rejects invalid combinations of flags.
pub(super) fn check(register: &RegisterService) -> Result<(), Failure> {
    if register.host.is_some() || register.path.is_some() {
        require_http_service(&register.name)?;
    }
    if register.tls_ca.is_some() && !register.tls {
        return Err(Failure::invalid(
            "--tls-ca sets the instance's CA and requires --tls; to set the CA for Weft nodes, use \
             --node-tls-ca",
        ));
    }
    Ok(())
}

/// Describes a service, to report what a registration changed. Errors are ignored, because a caller may be allowed to
/// register but not to describe.
async fn describe_or_default(client: &Client, service: &str) -> ServiceDescription {
    client.services().describe(service).await.unwrap_or_default()
}

/// Summarizes a registration, and points out a changed health check or an ignored weight.
fn summarize(
    register: &RegisterService,
    registered: &RegisterInstanceResponse,
    known: &Service,
    before: Option<&Instance>,
) -> String {
    let service = &register.name;
    let address = &register.address;
    let home = &registered.home;
    let mut sentence = format!("registered {address} as an instance of {service}; home node: {home}");
    if service.starts_with(HTTP) && !known.grpc_services.is_empty() {
        sentence.push_str(&format!("; routes: {}", known.grpc_services.join(", ")));
    }
    let check = HealthCheck { kind: Some(register.check.clone()), ..HealthCheck::default() };
    let now = check_name(&check);
    if let Some(was) = before.and_then(|before| before.check.as_ref()).map(check_name).filter(|was| *was != now) {
        sentence.push_str(&format!("; health check changed from {was} to {now} (restore it with --check {was})"));
    }
    if register.weight != WEIGHT_DEFAULT && matches!(known.balance(), Balance::RoundRobin | Balance::Random) {
        let by = balance_name(known);
        sentence.push_str(&format!(
            "; the {by} policy ignores weights (use `weft service configure {service} --balance \
             weighted`)"
        ));
    }
    sentence
}

/// Describes a Thrift instance's format, as a clause to append to the summary.
fn thrift_format_clause(thrift: ThriftInstance) -> String {
    match (thrift_text(&thrift), thrift.protocol()) {
        (text, _) if text.is_empty() => "; its format is detected on the first call (set it with --thrift)".to_owned(),
        (text, ThriftProtocol::Json) => {
            format!("; it uses {text}, so only clients that use the JSON protocol can call it")
        }
        (text, _) => format!("; it uses {text}"),
    }
}

fn registered_json(registered: &RegisterInstanceResponse, service: &Service) -> Value {
    json!({
        "instance": registered.instance, "home": registered.home, "ttl_ms": registered.ttl_ms,
        "healthy": registered.healthy, "reason": registered.reason, "grpc_services": service.grpc_services,
    })
}

fn health(registered: &RegisterInstanceResponse) -> String {
    match registered.healthy {
        true if registered.reason.is_empty() => "it is healthy".to_owned(),
        true => format!("it passes its check, but {}", registered.reason),
        false => format!("it is not healthy and receives no calls until it passes its check: {}", registered.reason),
    }
}

fn builder(client: &Client, register: &RegisterService) -> Result<InstanceBuilder, Failure> {
    let has_route = register.host.is_some() || register.path.is_some();
    let host = register.host.as_deref().unwrap_or_default();
    let path = register.path.as_deref().unwrap_or_default();
    let route = has_route.then(|| names::http_route(host.trim_end_matches('.'), path));
    let mut instance = client
        .services()
        .instance(&register.name, &register.address)
        .grpc_services(register.grpc_services.iter().cloned().chain(route))
        .weight(register.weight)
        .zone(register.zone.clone().unwrap_or_default())
        .ttl(register.ttl);
    for (name, value) in &register.metadata {
        instance = instance.metadata(name, value);
    }
    if register.tls {
        let ca = match &register.tls_ca {
            Some(path) => {
                weft_cli_base::input::read_text(path).map_err(|failure| failure.context("cannot read --tls-ca"))?
            }
            None => String::new(),
        };
        instance = instance.tls(ca, register.tls_name.clone().unwrap_or_default());
    }
    let interval_ms = register.check_interval.map_or(0, |every| u32::try_from(every.as_millis()).unwrap_or(u32::MAX));
    if let Some(format) = &register.thrift {
        instance = instance.thrift(format.clone());
    }
    Ok(instance.check(HealthCheck { kind: Some(register.check.clone()), interval_ms, ..Default::default() }))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use weft_cli_base::args::{self, Cli};
    use weft_sdk::health_check::Kind;

    use super::*;

    #[test]
    fn reports_instance_health() {
        let healthy_response =
            RegisterInstanceResponse { instance: 3, home: "n1".into(), ttl_ms: 0, healthy: true, ..Default::default() };
        let service = Service { grpc_services: vec!["shop.Cart".into()], ..Service::default() };
        let object = registered_json(&healthy_response, &service);
        assert_eq!((health(&healthy_response).as_str(), &object["healthy"]), ("it is healthy", &Value::Bool(true)));
        assert_eq!(object["grpc_services"], json!(["shop.Cart"]));
        let other = RegisterInstanceResponse { reason: "it speaks Thrift".into(), ..healthy_response.clone() };
        assert_eq!(health(&other), "it passes its check, but it speaks Thrift");
        let unhealthy_response =
            RegisterInstanceResponse { healthy: false, reason: "connection refused".into(), ..healthy_response };
        assert!(health(&unhealthy_response).ends_with("until it passes its check: connection refused"));
        let object = registered_json(&unhealthy_response, &service);
        assert_eq!((&object["healthy"], &object["reason"]), (&json!(false), &json!("connection refused")));
    }

    fn registration(line: &str) -> RegisterService {
        let line = format!("weft service register {line} --address h:1");
        let cli = Cli::try_parse_from(line.split_whitespace()).expect("it parses");
        match cli.command {
            args::Command::Service(args::Service::Register(register)) => *register,
            other => panic!("another command: {other:?}"),
        }
    }

    #[test]
    fn reports_routes_and_changed_health_check() {
        let route = "http://shop.example".to_owned();
        let service = Service { name: "http:shop".into(), grpc_services: vec![route], ..Service::default() };
        let healthz = HealthCheck { kind: Some(Kind::HttpPath("/healthz".into())), ..HealthCheck::default() };
        let before = Instance { check: Some(healthz), ..Instance::default() };
        let response = RegisterInstanceResponse { home: "n1".into(), ..Default::default() };
        let summary = |line| summarize(&registration(line), &response, &service, Some(&before));
        let again = summary("http:shop");
        assert!(again.contains("routes: http://shop.example"), "{again}");
        assert!(again.contains("health check changed from http:/healthz to tcp"), "{again}");
        assert!(!summary("http:shop --check http:/healthz").contains("health check changed"));
    }

    #[test]
    fn reports_thrift_format() {
        let clause = |text: &str| thrift_format_clause(weft_api::checks::thrift(text).expect("a valid format"));
        assert_eq!(clause("binary,framed"), "; it uses binary,framed");
        assert!(clause("json,unframed").ends_with("only clients that use the JSON protocol can call it"));
        assert!(clause("").contains("detected on the first call"));
    }

    #[test]
    fn rejects_inapplicable_flags_with_hint() {
        for (line, part) in [
            ("shopx --host shop.example", "use http:shopx"),
            ("shopx --path /x", "use http:shopx"),
            ("shop.Cart --tls-ca ca.pem", "--node-tls-ca"),
        ] {
            let error = check(&registration(line)).expect_err(line).message;
            assert!(error.contains(part), "{error}");
        }
        check(&registration("http:shop --host shop.example --tls --tls-ca ca.pem")).expect("valid flags");
    }
}
