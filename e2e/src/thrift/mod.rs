//! Unmodified Thrift programs through three nodes: every way to speak against every other, and an instance killed.

mod api;
mod others;
mod stock;

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, bail};
use weft_e2e::cluster::{Cluster, weft};

use crate::beside;
use crate::grpc::calls::{Noted, check_instance_killed, under_load};
use crate::grpc::{CALLABLE_MAX, callable};
use crate::python::Python;
use crate::report::{Case, Report};

/// The servers, each with its service and what it speaks. Their home nodes find that out.
const SERVERS: [(&str, &[&str]); 5] = [
    ("Framed", &["--library", "thrift", "--protocol", "binary", "--transport", "framed"]),
    ("Unframed", &["--library", "thriftpy2", "--protocol", "compact", "--transport", "unframed"]),
    ("Multiplexed", &["--library", "thrift", "--protocol", "compact", "--multiplexed", "Multiplexed"]),
    ("Web", &["--library", "thrift", "--protocol", "binary", "--transport", "http"]),
    ("Json", &["--library", "thrift", "--protocol", "json", "--transport", "unframed"]),
];
/// Ways in which Python's clients speak to each of them: 15 in binary and compact, 3 in JSON; and the first again, within TLS;
/// then its limits, and the clients and servers of other languages.
const CASES: usize = 4 * 15 + 3 + 15 + 1 + others::CASES;

/// Ways to spoil what instances, clients or nodes do; each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// It notes each call twice, as if it had run twice.
    Twice,
    /// It leaves out the first character of what it answers.
    Data,
    /// The servers in Node.js and Rust answer nothing but empty strings.
    Others,
    /// Clients with TLS believe another authority.
    Tls,
    /// The nodes take messages of any size that is tried.
    Limits,
    /// The client of Weft's own API publishes its events in another order.
    Api,
}

/// What the command line says.
pub(crate) type Args = crate::frame::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let spoil = args.spoil();
    let generous = [("WEFT_THRIFT__MESSAGE_BYTES_MAX", "64MiB")];
    let start = || Cluster::start_with(3, if spoil == "limits" { &generous } else { &[] });
    beside::python_on(start, "thrift", args.how, args.keep, async |python, folder, cluster, report| {
        check(python, folder, &spoil, cluster, report).await
    })
    .await
}

async fn check(python: &Python, folder: &Path, spoil: &str, cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    let nodes = cluster.addresses();
    let doors = cluster.thrift_addresses();
    let mut servers = Vec::new();
    for (service, speaks) in SERVERS {
        let server = python.start("thrift_server.py", service, folder, spoil, speaks)?;
        // The instances' home is node 2, the clients are at node 1.
        register(&nodes[1], service, &server.address)?;
        callable(&nodes, &name_of(service), 1).await?;
        servers.push(server);
    }
    let plain: Vec<&str> = SERVERS.iter().map(|(service, _)| *service).filter(|service| *service != "Json").collect();
    let mut cases = conform(python, &doors[0], &plain, &[])?;
    cases.extend(conform(python, &doors[0], &["Json"], &["--json"])?);
    let ca = cluster.ca_file()?;
    let believed = if spoil == "tls" { other_authority(folder)? } else { ca.clone() };
    cases.extend(conform(python, &doors[0], &plain[..1], &["--tls-ca", &believed])?);
    cases.extend(
        python.program("thrift_client.py", &["limits", "--address", &doors[0], "--service", "Unframed"])?.lines()?,
    );
    cases.extend(others::check(python, &nodes[1], &doors[0], spoil == "others")?);
    report.cases(cases, CASES);

    check_command_line(&doors[0], &ca, report);
    api::check(python, &doors, spoil, report)?;
    stock::check(python, &nodes, &doors[0], report)?;

    let mut first = python.start("thrift_server.py", "first", folder, spoil, &[])?;
    let second = python.start("thrift_server.py", "second", folder, spoil, &[])?;
    register(&nodes[1], "Load", &first.address)?;
    register(&nodes[2], "Load", &second.address)?;
    callable(&nodes, &name_of("Load"), 2).await?;
    let load = ["load", "--address", &doors[0], "--service", "Load"];
    let (calls, killed_ms) = under_load(python.program("thrift_client.py", &load)?, || first.kill()).await?;
    let noted = Noted::read(folder)?;
    noted.check(&calls, report);
    check_instance_killed(&calls, &noted, killed_ms, report);
    Ok(())
}

/// Calls with JSON, by the IDL: an answer, and an exception.
fn check_command_line(door: &str, ca: &str, report: &mut Report) {
    let idl = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/hello.thrift").display().to_string();
    let say = |flag: &str, data: &str| {
        let json = serde_json::json!({"id": "command line", "data": data}).to_string();
        let call = ["thrift", "call", "Unframed", "say", "--idl", &idl, flag, &json];
        weft(&[&call[..], &["--address", door, "--tls-ca", ca]].concat())
    };
    let said = say("--data", "Grüße");
    report.check(matches!(&said, Ok(said) if said == "\"Grüße\"\n"), || format!("weft thrift call said {said:?}"));
    let refused = say("--json", "refuse").err().map(|error| error.to_string()).unwrap_or_default();
    let is_told = refused.contains("say threw refusal: ") && refused.contains("asked to refuse");
    report.check(is_told, || format!("weft thrift call failed with {refused:?}"));
}

/// The file of an authority that has signed nothing.
fn other_authority(folder: &Path) -> Result<String> {
    let folder = folder.join("other").display().to_string();
    weft(&["ca", "init", "--dir", &folder])?;
    Ok(format!("{folder}/ca.pem"))
}

/// What a Thrift service is registered as.
fn name_of(service: &str) -> String {
    format!("thrift:{service}")
}

/// Registers a server until it passes its health check, which can time out on a busy machine.
fn register(node: &str, service: &str, address: &str) -> Result<()> {
    let service = name_of(service);
    let began = Instant::now();
    loop {
        match weft(&["--server", node, "service", "register", &service, "--address", address]) {
            Ok(said) if said.contains("it is healthy") => return Ok(()),
            said if began.elapsed() > CALLABLE_MAX => bail!("{service} at {address}: {said:?}"),
            _ => {}
        }
    }
}

/// Every way to speak to these services.
fn conform(python: &Python, door: &str, services: &[&str], more: &[&str]) -> Result<Vec<Case>> {
    let mut arguments = vec!["conform", "--address", door];
    for service in services {
        arguments.extend(["--service", service]);
    }
    arguments.extend(more);
    python.program("thrift_client.py", &arguments)?.lines()
}
