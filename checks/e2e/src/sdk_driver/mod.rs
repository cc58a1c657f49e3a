//! The Rust driver of the SDK conformance suite. `sdk/README.md` describes its JSON protocol.
//!
//! It uses only the SDK's public API, and never retries.

mod command;
mod consumers;
mod events;
mod operations;
mod services;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::oneshot;
use weft_sdk::{Client, Compression, ConnectionState, PauseSwitch, Tls, Token};

use self::command::Command;

/// Completes when its sender is dropped.
type Signal = oneshot::Receiver<()>;

/// The states that a client's callback has received.
type StateChanges = Arc<Mutex<Vec<ConnectionState>>>;

/// Runs commands from standard input until it ends.
pub async fn run() -> Result<()> {
    let mut driver = Driver::default();
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let (connections, mut connected) = tokio::sync::mpsc::unbounded_channel();
    println!("{}", json!({ "ready": true }));
    while let Some(line) = lines.next_line().await? {
        while let Ok((name, client)) = connected.try_recv() {
            driver.clients.insert(name, client);
        }
        let command: Command = serde_json::from_str(&line)?;
        let id = command.id;
        let operation = if command.op == "connect" {
            let connections = connections.clone();
            let changes = StateChanges::default();
            driver.changes.insert(command.client.clone(), changes.clone());
            async move {
                connections
                    .send((command.client.clone(), connect(command, changes).await?))
                    .ok()
                    .context("the input ended")?;
                Ok(json!({}))
            }
            .boxed()
        } else {
            driver.start(command)?
        };
        tokio::spawn(async move {
            match operation.await {
                Ok(result) => print(id, "ok", result),
                Err(error) => print(id, "error", error_json(&error)),
            }
        });
    }
    Ok(())
}

#[derive(Default)]
struct Driver {
    clients: HashMap<String, Client>,
    changes: HashMap<String, StateChanges>,
    /// By client: completes when its latest `publish` has submitted its events.
    submissions: HashMap<String, Signal>,
    /// By command ID.
    stops: HashMap<u64, oneshot::Sender<()>>,
    /// By command ID.
    switches: HashMap<u64, PauseSwitch>,
}

impl Driver {
    /// Runs a command that does not wait. Returns `None` for the others.
    fn run_at_once(&mut self, command: &Command) -> Option<Value> {
        match command.op.as_str() {
            "stop" => drop(self.stops.remove(&command.target)),
            "close" => drop(self.clients.remove(&command.client)),
            "pause" => self.switches.get(&command.target)?.pause(),
            "resume" => self.switches.get(&command.target)?.resume(),
            "state" => {
                let name = |state: &ConnectionState| format!("{state:?}").to_lowercase();
                let changes = self.changes.get(&command.client)?.lock().unwrap_or_else(PoisonError::into_inner);
                // A Rust client is closed by dropping it.
                let state = self.clients.get(&command.client).map_or(ConnectionState::Closed, Client::state);
                return Some(json!({ "state": name(&state), "changes": changes.iter().map(name).collect::<Value>() }));
            }
            _ => return None,
        }
        Some(json!({}))
    }

    fn start(&mut self, command: Command) -> Result<BoxFuture<'static, Result<Value>>> {
        if let Some(result) = self.run_at_once(&command) {
            return Ok(ready(Ok(result)).boxed());
        }
        let client =
            self.clients.get(&command.client).with_context(|| format!("no client {}", command.client))?.clone();
        let (sender, signal) = oneshot::channel();
        self.stops.retain(|_, stop| !stop.is_closed());
        Ok(match command.op.as_str() {
            "consume" => {
                self.stops.insert(command.id, sender);
                let switch = self.switches.entry(command.id).or_default().clone();
                consumers::consume(client, command, switch, signal).boxed()
            }
            "publish" => {
                let previous = self.submissions.insert(command.client.clone(), signal);
                operations::publish(client, command, previous, sender).boxed()
            }
            _ => {
                self.stops.insert(command.id, sender);
                operations::run(client, command, signal).boxed()
            }
        })
    }
}

async fn connect(command: Command, changes: StateChanges) -> Result<Client> {
    let mut builder = Client::builder()
        .servers(command.servers)
        .shuffle()
        .on_state_change(move |state, _| changes.lock().unwrap_or_else(PoisonError::into_inner).push(state));
    if command.compression {
        builder = builder.compression(Compression::Lz4);
    }
    builder = builder.zone(&command.zone);
    if command.ignore_redirects {
        builder = builder.ignore_redirects();
    }
    if command.seeds_only {
        builder = builder.seeds_only();
    }
    if let Some(token) = command.token {
        builder = builder.token(Token::new(&token)?);
    }
    if let Some(file) = command.token_file {
        builder = builder.token(Token::follow(file)?);
    }
    if let Some(namespace) = command.namespace {
        builder = builder.namespace(namespace);
    }
    if let Some(file) = command.tls_ca {
        let tls = Tls::default().ca_file(file);
        builder = builder.tls(match command.tls_cert.zip(command.tls_key) {
            Some((certificate, key)) => tls.certificate_files(certificate, key),
            None => tls,
        });
    }
    Ok(builder.connect().await?)
}

fn print(id: u64, kind: &str, value: Value) {
    let line =
        Value::Object([("id".to_owned(), id.into()), (kind.to_owned(), value)].into_iter().collect()).to_string();
    println!("{line}");
}

fn error_json(error: &anyhow::Error) -> Value {
    let (code, retry) =
        error.downcast_ref::<weft_sdk::Error>().map_or(("INTERNAL", "NEVER"), |it| (it.code_name(), it.retry_name()));
    json!({ "code": code, "retry": retry, "message": format!("{error:#}") })
}
