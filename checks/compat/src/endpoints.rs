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
    let (head, body) = send(address, &format!("GET {path}"), &[("host", address)])?;
    ensure!(head.starts_with("HTTP/1.1 200"), "GET {path}: {head}\n{body}");
    Ok(body)
}

/// Sends a request without a body, and returns the head and the body of the response. `target` is the method and the path.
pub(crate) fn send(address: &str, target: &str, headers: &[(&str, &str)]) -> Result<(String, String)> {
    let headers: Vec<String> = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(STEP_TIMEOUT))?;
    stream.write_all(format!("{target} HTTP/1.1\r\n{}connection: close\r\n\r\n", headers.concat()).as_bytes())?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response has no headers")?;
    Ok((head.to_owned(), body.to_owned()))
}

/// The paths that respond, and the operations in the node's OpenAPI document.
pub(crate) fn routes(node: &Node) -> Result<Facts> {
    let mut facts = Facts::new();
    let ports = [("admin", &node.admin_address, &ADMIN_PATHS[..]), ("client", &node.client_address, &CLIENT_PATHS[..])];
    for (port, address, paths) in ports {
        let served = paths.iter().filter(|path| get(address, path).is_ok());
        facts.extend(served.map(|path| format!("GET {path} | is on the {port} port")));
    }
    if let Ok(document) = get(&node.client_address, OPENAPI_PATH) {
        let document: Value = serde_json::from_str(&document)?;
        for (path, methods) in document["paths"].as_object().context("the OpenAPI document has no paths")? {
            let methods = methods.as_object().into_iter().flat_map(|methods| methods.keys());
            facts.extend(methods.map(|method| format!("{} {path} | is on the client port", method.to_uppercase())));
        }
    }
    Ok(facts)
}

/// The type of every metric, and the names of the labels on its samples.
pub(crate) fn metrics(node: &Node) -> Result<Facts> {
    let mut facts = Facts::new();
    let mut metric = String::new();
    for line in get(&node.admin_address, "/metrics")?.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            // The samples of a counter, and therefore queries, have this suffix.
            let suffix = if kind == "counter" { "_total" } else { "" };
            metric = format!("{name}{suffix}");
            facts.insert(format!("{metric} | is a {kind}"));
        } else if !line.starts_with('#')
            && let Some((_, labels)) = line.split_once('{')
        {
            let labels = labels.split("\",").filter_map(|label| label.split_once("=\""));
            facts.extend(labels.map(|(label, _)| format!("{metric} | has the label {label}")));
        }
    }
    Ok(facts)
}
