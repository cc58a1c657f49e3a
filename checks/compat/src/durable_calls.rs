//! Upgrades a node that holds idempotency keys and queued calls. A recording would not do, because they expire.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::endpoints;
use crate::node::{Node, wait_until};

const SERVICE: &str = "http:bank";
const HOST: (&str, &str) = ("host", "bank.example");
/// Below feature level 7, an opaque token selects the key's record.
const TOKEN: (&str, &str) = ("authorization", "Bearer opaque");

/// Checks that `binary` replays the responses that `released` has stored, and makes the call that it has left in the queue.
pub(crate) fn check(binary: &Path, released: &Path) -> Result<()> {
    let (address, served) = serve_bank()?;
    let instance = |node: &Node, verb| node.cli(&["service", verb, SERVICE, "--address", &address]);
    let mut cluster = Cluster::bootstrap(released, 1)?;
    let node = cluster.node(0);
    node.cli(&["service", "configure", SERVICE, "--create", "--host", HOST.1, "--idempotency-window", "1h"])?;
    instance(node, "register")?;
    wait_until(|| call(node, "keyed"))?;
    let done = queue(node, "done")?;
    wait_for_response(node, &done, "done")?;
    instance(node, "deregister")?;
    let waiting = queue(node, "waiting")?;

    cluster.crash_and_restart(binary)?;
    let node = cluster.node(0);
    ensure!(queue(node, "waiting")? == waiting, "the key of a queued call was forgotten");
    instance(node, "register")?;
    let head = call(node, "keyed")?;
    ensure!(head.contains("idempotent-replayed: true"), "the stored response was not replayed: {head}");
    wait_for_response(node, &done, "done")?;
    wait_for_response(node, &waiting, "waiting")?;

    let served: Vec<String> = served.try_iter().collect();
    ensure!(served == ["keyed", "done", "waiting"], "the service has received {served:?}");
    Ok(())
}

fn post(node: &Node, key: &str, headers: &[(&str, &str)]) -> Result<(String, String)> {
    let headers = [&[HOST, TOKEN, ("idempotency-key", key), ("content-length", "0")], headers].concat();
    endpoints::send(&node.client_address, &format!("POST /{key}"), &headers)
}

/// Makes a keyed call, and returns the head of its response.
fn call(node: &Node, key: &str) -> Result<String> {
    let (head, body) = post(node, key, &[])?;
    ensure!(body == key, "the call {key} returned {head}\n{body}");
    Ok(head)
}

/// Queues a call, and returns its URL.
fn queue(node: &Node, key: &str) -> Result<String> {
    let (head, body) = post(node, key, &[("prefer", "respond-async")])?;
    let location = head.lines().find_map(|line| line.strip_prefix("location: "));
    Ok(location.with_context(|| format!("the call {key} was not queued: {head}\n{body}"))?.to_owned())
}

fn wait_for_response(node: &Node, location: &str, key: &str) -> Result<()> {
    node.wait_until(|| {
        let (head, body) = endpoints::send(&node.client_address, &format!("GET {location}/response"), &[HOST])?;
        ensure!(body == key, "the queued call {key} returned {head}\n{body}");
        Ok(())
    })
}

/// Serves `POST /KEY` with the body `KEY` until this process exits. Returns the address, and the keys in the order of their requests.
fn serve_bank() -> Result<(String, Receiver<String>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let (sender, served) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            // A health check sends no request, so its connection ends with an error.
            std::thread::spawn(move || respond(&stream, &sender));
        }
    });
    Ok((address, served))
}

fn respond(mut stream: &TcpStream, served: &Sender<String>) -> Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let key = head.first().and_then(|line| line.strip_prefix("POST /")?.split(' ').next()).context("no request")?;
    served.send(key.to_owned())?;
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{key}", key.len());
    Ok(stream.write_all(response.as_bytes())?)
}
