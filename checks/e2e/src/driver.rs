//! A driver process, which runs SDK operations on request. `sdk/README.md` describes its JSON protocol.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::ValueEnum;
use clap::builder::PossibleValue;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

/// How long any step may take.
pub const TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Language {
    Rust,
    Python,
    Typescript,
    Go,
    Java,
}

impl Language {
    pub const ALL: [Language; 5] =
        [Language::Rust, Language::Python, Language::Typescript, Language::Go, Language::Java];

    /// Builds the driver if necessary, and returns the command that starts it.
    pub async fn driver_command(self) -> Result<Command> {
        if self == Language::Rust {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("sdk-driver");
            return Ok(command);
        }
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../sdk/{self}/ci.sh"));
        let prepared = Command::new(&script).arg("prepare").stdout(std::io::stderr()).status().await?;
        ensure!(prepared.success(), "sdk/{self}/ci.sh prepare failed with {prepared}");
        let mut command = Command::new(script);
        command.arg("driver");
        Ok(command)
    }
}

impl fmt::Display for Language {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The receivers of a driver's output, by command ID. `None` after the driver has exited.
type Routes = Arc<Mutex<Option<HashMap<u64, UnboundedSender<Value>>>>>;

pub struct Driver {
    pub language: Language,
    commands: UnboundedSender<String>,
    routes: Routes,
    next_id: AtomicU64,
    _process: Child,
}

impl Driver {
    pub async fn start(language: Language, fault: Option<PossibleValue>) -> Result<Driver> {
        let mut command = language.driver_command().await?;
        command.envs(fault.iter().map(|fault| ("WEFT_SDK_FAULT", fault.get_name())));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut input = process.stdin.take().context("stdin is piped")?;
        let mut lines = BufReader::new(process.stdout.take().context("stdout is piped")?).lines();
        let first = timeout(TIMEOUT, lines.next_line()).await.context("it did not start")??;
        ensure!(first.as_ref().is_some_and(|line| line.contains("ready")), "its first line is {first:?}");

        let (commands, mut queued) = unbounded_channel::<String>();
        tokio::spawn(async move {
            while let Some(line) = queued.recv().await
                && input.write_all(line.as_bytes()).await.is_ok()
            {}
        });
        let routes: Routes = Arc::new(Mutex::new(Some(HashMap::new())));
        let receivers = routes.clone();
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await
                && let Ok(message) = serde_json::from_str::<Value>(&line)
            {
                let receivers = receivers.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(receiver) = message["id"].as_u64().and_then(|id| receivers.as_ref()?.get(&id)) {
                    // The scenario may have dropped the operation.
                    let _ = receiver.send(message);
                }
            }
            *receivers.lock().unwrap_or_else(PoisonError::into_inner) = None;
        });
        Ok(Driver { language, commands, routes, next_id: AtomicU64::new(1), _process: process })
    }

    pub async fn connect(&self, name: &str, options: Value) -> Result<DriverClient<'_>> {
        let client = DriverClient { driver: self, name: format!("{name}-{}", self.language) };
        client.call("connect", options).await?;
        Ok(client)
    }
}

/// An SDK client in a driver.
pub struct DriverClient<'a> {
    pub driver: &'a Driver,
    /// Unique in the suite, so scenarios also use it to name their topics.
    pub name: String,
}

impl DriverClient<'_> {
    /// Sends a command without waiting for its result.
    pub fn start(&self, op: &'static str, mut arguments: Value) -> Operation {
        let id = self.driver.next_id.fetch_add(1, Ordering::Relaxed);
        arguments["id"] = json!(id);
        arguments["op"] = json!(op);
        arguments["client"] = json!(self.name);
        let (sender, messages) = unbounded_channel();
        if let Some(routes) = &mut *self.driver.routes.lock().unwrap_or_else(PoisonError::into_inner) {
            routes.insert(id, sender);
        }
        // If the driver has exited, reading the operation reports it.
        let _ = self.driver.commands.send(format!("{arguments}\n"));
        Operation { id, op, messages }
    }

    pub async fn call(&self, op: &'static str, arguments: Value) -> Result<Value> {
        self.start(op, arguments).result().await
    }

    /// Creates the topic that is named after this client.
    pub async fn create_topic(&self, mut settings: Value) -> Result<&str> {
        settings["topic"] = json!(self.name);
        self.call("create_topic", settings).await?;
        Ok(&self.name)
    }

    /// Publishes events, and returns a receipt or an error for each.
    pub async fn try_publish(&self, topic: &str, events: &[Value]) -> Result<Vec<Value>> {
        self.start("publish", json!({ "topic": topic, "events": events })).results(events.len()).await
    }

    /// Publishes events that must all be accepted.
    pub async fn publish(&self, topic: &str, events: &[Value]) -> Result<Vec<Value>> {
        let results = self.try_publish(topic, events).await?;
        match results.iter().find(|result| result["error"].is_object()) {
            Some(failed) => bail!("a publish failed: {failed}"),
            None => Ok(results),
        }
    }

    /// Repeats a command until its outcome satisfies `is_expected`.
    pub async fn call_until(
        &self,
        op: &'static str,
        arguments: Value,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let outcome = self.start(op, arguments.clone()).outcome().await?;
            if is_expected(&outcome) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "after {TIMEOUT:?}, {op} still gives {outcome}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn wait_for_state(&self, state: &str) -> Result<()> {
        let has_state = |outcome: &Value| outcome["ok"]["state"] == state;
        self.call_until("state", json!({}), has_state).await.with_context(|| format!("wait for the state {state}"))
    }

    /// Sends `pause` or `resume` to a consumer.
    pub async fn control(&self, op: &'static str, consumer: &Operation) -> Result<()> {
        self.call(op, json!({ "target": consumer.id })).await.map(drop)
    }

    /// Ends an operation that would otherwise run for ever.
    pub async fn stop(&self, operation: Operation) -> Result<()> {
        self.call("stop", json!({ "target": operation.id })).await?;
        operation.result().await.map(drop)
    }

    pub async fn close(&self) -> Result<()> {
        self.call("close", json!({})).await.map(drop)
    }
}

/// A command in progress.
pub struct Operation {
    id: u64,
    op: &'static str,
    messages: UnboundedReceiver<Value>,
}

impl Operation {
    async fn message(&mut self) -> Result<Value> {
        let op = self.op;
        let message = timeout(TIMEOUT, self.messages.recv()).await;
        let message = message.ok().with_context(|| format!("{op} printed nothing for {TIMEOUT:?}"))?;
        message.with_context(|| format!("the driver exited or printed invalid JSON during {op}"))
    }

    /// Returns the next notification. Fails if the operation ends.
    pub async fn notification(&mut self) -> Result<Value> {
        let message = self.message().await?;
        ensure!(!is_final(&message), "{} ended early: {message}", self.op);
        Ok(message)
    }

    /// Returns the next notification of one kind, and skips the others.
    pub async fn next(&mut self, kind: &str) -> Result<Value> {
        loop {
            if let Some(value) = self.notification().await.with_context(|| format!("wait for `{kind}`"))?.get(kind) {
                return Ok(value.clone());
            }
        }
    }

    /// Fails if a message has arrived that was not read.
    pub fn expect_silence(&mut self) -> Result<()> {
        self.messages.try_recv().map_or(Ok(()), |message| bail!("{} printed {message}", self.op))
    }

    /// Waits for the end, and returns the final message.
    pub async fn outcome(mut self) -> Result<Value> {
        loop {
            let message = self.message().await?;
            if is_final(&message) {
                return Ok(message);
            }
        }
    }

    /// Waits for the operation to succeed.
    pub async fn result(self) -> Result<Value> {
        let op = self.op;
        let mut outcome = self.outcome().await?;
        outcome.get_mut("ok").map(Value::take).with_context(|| format!("{op} failed: {}", outcome["error"]))
    }

    /// Waits for the results of a publish of `count` events.
    pub async fn results(self, count: usize) -> Result<Vec<Value>> {
        let results: Vec<Value> = serde_json::from_value(self.result().await?["results"].take())?;
        ensure!(results.len() == count, "{} results for {count} events", results.len());
        Ok(results)
    }

    /// Waits for the operation to fail with `code`. A publish may report the error for its first event instead.
    pub async fn fails_with(self, code: &str) -> Result<()> {
        let op = self.op;
        let outcome = self.outcome().await?;
        let error = outcome.get("error").unwrap_or(&outcome["ok"]["results"][0]["error"]);
        ensure!(error["code"] == code && error["retry"] == "NEVER", "{op} must fail with {code}, but gave {outcome}");
        Ok(())
    }
}

fn is_final(message: &Value) -> bool {
    message.get("ok").is_some() || message.get("error").is_some()
}

/// Encodes a key or a payload for a driver.
pub fn encoded(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// An event with only a key and a payload.
pub fn event(key: &str, data: impl AsRef<[u8]>) -> Value {
    json!({ "key": encoded(key), "data": encoded(data) })
}

/// An event whose header tells the driver's handler what to do.
pub fn directed(key: &str, header: &str, value: &str) -> Value {
    json!({ "key": encoded(key), "data": encoded(key), "headers": { header: value } })
}

/// The partition and offset of a receipt or an event. Drivers may omit zeros.
pub fn position(value: &Value) -> (u64, u64) {
    (value["partition"].as_u64().unwrap_or(0), value["offset"].as_u64().unwrap_or(0))
}
