//! Unmodified Thrift programs through three nodes: every combination of client and server formats, and a killed
//! instance.

mod api;
mod others;
mod stock;

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, bail};
use weft_e2e::cluster::{Cluster, weft};

use crate::grpc::calls::{ServerRecords, check_instance_killed, under_load};
use crate::grpc::{CALLABLE_MAX, callable};
use crate::python::Python;
use crate::python_harness;
use crate::report::{Case, Report};

/// The service and wire format of each server. The home nodes detect the formats.
const SERVERS: [(&str, &[&str]); 5] = [
    ("Framed", &["--library", "thrift", "--protocol", "binary", "--transport", "framed"]),
    ("Unframed", &["--library", "thriftpy2", "--protocol", "compact", "--transport", "unframed"]),
    ("Multiplexed", &["--library", "thrift", "--protocol", "compact", "--multiplexed", "Multiplexed"]),
    ("Web", &["--library", "thrift", "--protocol", "binary", "--transport", "http"]),
    ("Json", &["--library", "thrift", "--protocol", "json", "--transport", "unframed"]),
];
/// The number of cases: 15 binary and compact client formats for each of four servers, 3 JSON formats, 15 for the first
/// server over TLS, one for limits, and those of the other languages.
const CASES: usize = 4 * 15 + 3 + 15 + 1 + others::CASES;

/// Faults to inject. Each must make the check fail.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Break {
    /// Instances record each call twice, as if it had run twice.
    Twice,
    /// Instances drop the first character of each response.
    Data,
    /// The Node.js and Rust servers return only empty strings.
    Others,
    /// TLS clients trust the wrong CA.
    Tls,
    /// The nodes' message size limit is larger than any message in the check.
    Limits,
    /// The client of Weft's own API publishes its events out of order.
    Api,
}

/// The command-line arguments of the check.
pub(crate) type Args = crate::harness::Args<Break>;

/// Runs the check.
pub(crate) async fn run(args: Args) -> Report {
    let fault = args.fault_name();
    let generous = [("WEFT_THRIFT__MESSAGE_BYTES_MAX", "64MiB")];
    let start = || Cluster::start_with(3, if fault == "limits" { &generous } else { &[] });
    python_harness::python_on(start, "thrift", args.how, args.keep, async |python, directory, cluster, report| {
        check(python, directory, &fault, cluster, report).await
    })
    .await
}

async fn check(
    python: &Python,
    directory: &Path,
    fault: &str,
    cluster: &mut Cluster,
    report: &mut Report,
) -> Result<()> {
    let nodes = cluster.addresses();
    let addresses = cluster.thrift_addresses();
    let mut servers = Vec::new();
    for (service, format) in SERVERS {
        let server = python.start("thrift_server.py", service, directory, fault, format)?;
        // The instances' home is node 2, while clients connect to node 1.
        register(&nodes[1], service, &server.address)?;
        callable(&nodes, &name_of(service), 1).await?;
        servers.push(server);
    }
    let plain: Vec<&str> = SERVERS.iter().map(|(service, _)| *service).filter(|service| *service != "Json").collect();
    let mut cases = conform(python, &addresses[0], &plain, &[])?;
    cases.extend(conform(python, &addresses[0], &["Json"], &["--json"])?);
    let ca = cluster.ca_file()?;
    let trusted_ca = if fault == "tls" { unrelated_ca(directory)? } else { ca.clone() };
    cases.extend(conform(python, &addresses[0], &plain[..1], &["--tls-ca", &trusted_ca])?);
    cases.extend(
        python
            .program("thrift_client.py", &["limits", "--address", &addresses[0], "--service", "Unframed"])?
            .lines()?,
    );
    cases.extend(others::check(python, &nodes[1], &addresses[0], fault == "others")?);
    report.cases(cases, CASES);

    check_command_line(&addresses[0], &ca, report);
    api::check(python, &addresses, fault, report)?;
    stock::check(python, &nodes, &addresses[0], report)?;

    let mut first = python.start("thrift_server.py", "first", directory, fault, &[])?;
    let second = python.start("thrift_server.py", "second", directory, fault, &[])?;
    register(&nodes[1], "Load", &first.address)?;
    register(&nodes[2], "Load", &second.address)?;
    callable(&nodes, &name_of("Load"), 2).await?;
    let load = ["load", "--address", &addresses[0], "--service", "Load"];
    let (calls, killed_ms) = under_load(python.program("thrift_client.py", &load)?, || first.kill()).await?;
    let records = ServerRecords::read(directory)?;
    records.check(&calls, report);
    check_instance_killed(&calls, &records, killed_ms, report);
    Ok(())
}

/// Checks `weft thrift call` with JSON arguments and the IDL: one result, and one exception.
fn check_command_line(thrift_address: &str, ca: &str, report: &mut Report) {
    let idl = Path::new(env!("CARGO_MANIFEST_DIR")).join("python/hello.thrift").display().to_string();
    let say = |flag: &str, data: &str| {
        let json = serde_json::json!({"id": "command line", "data": data}).to_string();
        let call = ["thrift", "call", "Unframed", "say", "--idl", &idl, flag, &json];
        weft(&[&call[..], &["--address", thrift_address, "--tls-ca", ca]].concat())
    };
    let output = say("--data", "Grüße");
    report.check(matches!(&output, Ok(output) if output == "\"Grüße\"\n"), || {
        format!("weft thrift call printed {output:?}")
    });
    let exception = say("--json", "refuse").err().map(|error| error.to_string()).unwrap_or_default();
    let is_expected = exception.contains("say threw refusal: ") && exception.contains("asked to refuse");
    report.check(is_expected, || format!("weft thrift call failed with {exception:?}"));
}

/// Creates a CA that has signed nothing, and returns its certificate file.
fn unrelated_ca(directory: &Path) -> Result<String> {
    let directory = directory.join("other").display().to_string();
    weft(&["ca", "init", "--dir", &directory])?;
    Ok(format!("{directory}/ca.pem"))
}

/// Returns the registered name of a Thrift service.
fn name_of(service: &str) -> String {
    format!("thrift:{service}")
}

/// Registers a server until it passes its health check, which can time out on a busy machine.
fn register(node: &str, service: &str, address: &str) -> Result<()> {
    let service = name_of(service);
    let began = Instant::now();
    loop {
        let pooled = "--metadata=thrift-connections=pooled";
        match weft(&["--server", node, "service", "register", &service, "--address", address, pooled]) {
            Ok(output) if output.contains("it is healthy") => return Ok(()),
            output if began.elapsed() > CALLABLE_MAX => bail!("{service} at {address}: {output:?}"),
            _ => {}
        }
    }
}

/// Runs the conformance cases against `services` in every client format.
fn conform(python: &Python, thrift_address: &str, services: &[&str], more: &[&str]) -> Result<Vec<Case>> {
    let mut arguments = vec!["conform", "--address", thrift_address];
    for service in services {
        arguments.extend(["--service", service]);
    }
    arguments.extend(more);
    python.program("thrift_client.py", &arguments)?.lines()
}
