//! The Rust driver of the SDK conformance suite. `sdk/README.md` describes its JSON protocol.
//!
//! It uses only the SDK's public API, and never retries.

mod command;
mod events;
mod operations;
mod services;

use std::collections::HashMap;

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::oneshot;
use weft_sdk::{Client, Tls, Token};

use self::command::Command;

/// Completes when its sender is dropped.
type Signal = oneshot::Receiver<()>;

/// Runs commands from standard input until it ends.
pub(crate) async fn run() -> Result<()> {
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
            async move {
                connections.send((command.client.clone(), connect(command).await?)).ok().context("the input ended")?;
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
    /// By client: completes when its latest `publish` has submitted its events.
    submissions: HashMap<String, Signal>,
    /// By command ID.
    stops: HashMap<u64, oneshot::Sender<()>>,
}

impl Driver {
    fn start(&mut self, command: Command) -> Result<BoxFuture<'static, Result<Value>>> {
        if command.op == "stop" {
            self.stops.remove(&command.target);
            return Ok(ready(Ok(json!({}))).boxed());
        }
        let client =
            self.clients.get(&command.client).with_context(|| format!("no client {}", command.client))?.clone();
        let (sender, signal) = oneshot::channel();
        self.stops.retain(|_, stop| !stop.is_closed());
        Ok(match command.op.as_str() {
            "close" => {
                self.clients.remove(&command.client);
                ready(Ok(json!({}))).boxed()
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

async fn connect(command: Command) -> Result<Client> {
    let mut builder = Client::builder().servers(command.servers);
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
        builder = builder.tls(Tls::default().ca_file(file));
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
