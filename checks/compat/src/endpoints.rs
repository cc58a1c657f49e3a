//! The HTTP routes and the metrics that a running node offers.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::facts::Facts;
use crate::node::{Node, STEP_TIMEOUT};

/// Routes that the OpenAPI document does not list.
const ADMIN_PATHS: [&str; 5] = ["/", "/livez", "/readyz", "/metrics", "/debug/view"];
const OPENAPI_PATH: &str = "/v1/openapi.json";
const CLIENT_PATHS: [&str; 2] = ["/", OPENAPI_PATH];

/// Returns the body of a successful response.
pub(crate) fn get(address: &str, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (headers, body) = response.split_once("\r\n\r\n").context("the response has no headers")?;
    ensure!(headers.starts_with("HTTP/1.1 200"), "GET {path}: {response}");
    Ok(body.to_owned())
}

/// The paths that respond, and the operations in the node's OpenAPI document.
pub(crate) fn routes(node: &Node) -> Result<Facts> {
    let mut facts = Facts::new();
    let ports = [("admin", &node.admin_address, &ADMIN_PATHS[..]), ("client", &node.client_address, &CLIENT_PATHS[..])];
    for (port, address, paths) in ports {
        let served = paths.iter().filter(|path| get(address, path).is_ok());
        facts.extend(served.map(|path| format!("{port} GET {path}")));
    }
    if let Ok(document) = get(&node.client_address, OPENAPI_PATH) {
        let document: Value = serde_json::from_str(&document)?;
        for (path, methods) in document["paths"].as_object().context("the OpenAPI document has no paths")? {
            let methods = methods.as_object().into_iter().flat_map(|methods| methods.keys());
            facts.extend(methods.map(|method| format!("client {} {path}", method.to_uppercase())));
        }
    }
    Ok(facts)
}

/// The type of every metric, and the names of the labels on its samples.
pub(crate) fn metrics(node: &Node) -> Result<Facts> {
    let mut facts = Facts::new();
    for line in get(&node.admin_address, "/metrics")?.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            facts.insert(format!("{name} = {kind}"));
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
            facts.extend(labels.map(|(label, _)| format!("{name} label {label}")));
        }
    }
    Ok(facts)
}
