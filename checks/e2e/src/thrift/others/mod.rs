//! Clients and servers of the Node.js and Rust Thrift libraries, in each protocol and transport that they support.

mod hello;
mod rust;

use std::thread;

use anyhow::Result;
use serde::Deserialize;

use super::register;
use crate::python::{Client, Python};
use crate::report::Case;

/// The formats of the Node.js servers. The Node.js client does not use THeader, because the npm library never writes
/// it.
const NODE: [&str; 7] = [
    "binary,framed",
    "binary,unframed",
    "binary,http",
    "compact,framed",
    "compact,unframed",
    "compact,http",
    "header,framed",
];
const NODE_JSON: [&str; 3] = ["json,framed", "json,unframed", "json,http"];
/// Node.js clients use 6 formats with one Python and 4 Rust servers, and 3 JSON formats with 4 servers. Rust clients
/// use 4 formats with one Python and 7 Node.js servers.
pub(super) const CASES: usize = 6 * 5 + 3 * 4 + 4 * 8;
/// The size of a string that is split into many frames on links.
const LARGE: usize = 256 << 10;

/// The format and port that a Node.js server prints.
#[derive(Deserialize)]
struct NodeServer {
    way: String,
    port: u16,
}

/// Runs all cases, with clients that connect to `address` and servers whose home is `node`. The Python servers must
/// already be registered. With `is_faulty`, the new servers return wrong responses.
pub(super) fn check(python: &Python, node: &str, address: &str, is_faulty: bool) -> Result<Vec<Case>> {
    let _servers = serve(python, node, is_faulty)?;
    let call = |protocols: &str, services: Vec<String>| -> Result<Client> {
        let arguments: Vec<&str> =
            [address, protocols].into_iter().chain(services.iter().map(String::as_str)).collect();
        python.node("thrift_client.js", &arguments)
    };
    let plain = call("binary,compact", names("Rust", &rust::FORMATS, "Framed"))?;
    let json = call("json", names("Node", &NODE_JSON, "Json"))?;
    let large = "tea ".repeat(LARGE / 4);
    let mut cases = Vec::new();
    for service in names("Node", &NODE, "Unframed") {
        for format in rust::FORMATS {
            let why = rust::conform(address, &service, format, &large).err().map(|error| format!("{error:#}"));
            let case = format!("rust {format} to {service}");
            cases.push(Case { case, passed: why.is_none(), why: why.unwrap_or_default() });
        }
    }
    cases.extend(plain.lines::<Case>()?);
    cases.extend(json.lines::<Case>()?);
    Ok(cases)
}

/// Starts and registers a server for each format. The Node.js servers run until the result is dropped.
fn serve(python: &Python, node: &str, is_faulty: bool) -> Result<Client> {
    let fault_argument = is_faulty.to_string();
    let formats: Vec<&str> = NODE.into_iter().chain(NODE_JSON).collect();
    let mut program = python.node("thrift_server.js", &[&[fault_argument.as_str()], &formats[..]].concat())?;
    let listening: Vec<NodeServer> = program.first_lines(formats.len())?;
    let mut servers: Vec<(String, String)> =
        listening.into_iter().map(|it| (name("Node", &it.way), format!("127.0.0.1:{}", it.port))).collect();
    for format in rust::FORMATS {
        servers.push((name("Rust", format), rust::serve(format, is_faulty)?));
    }
    // Register in parallel, because the node's format detection takes a while for each server.
    thread::scope(|scope| {
        let all: Vec<_> =
            servers.iter().map(|(service, address)| scope.spawn(|| register(node, service, address))).collect();
        all.into_iter().try_for_each(|registered| registered.join().expect("registration does not panic"))
    })?;
    Ok(program)
}

/// Returns the service name of the server with this language and format.
fn name(language: &str, format: &str) -> String {
    format!("{language}-{}", format.replace(',', "-"))
}

/// Returns the services of a language, followed by one Python service.
fn names(language: &str, formats: &[&str], python: &str) -> Vec<String> {
    formats.iter().map(|format| name(language, format)).chain([python.to_owned()]).collect()
}
