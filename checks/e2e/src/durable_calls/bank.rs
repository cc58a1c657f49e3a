//! A running `bank_server.py`, and a plain HTTP/1.1 client for it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_e2e::cluster::weft;

/// How long a condition may take to hold.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
pub(super) const ASYNC: (&str, &str) = ("Prefer", "respond-async");

/// A bank, and the service that owns all paths of the host `NAME.example`. Dropping it kills the process.
pub(super) struct Bank {
    pub(super) service: String,
    pub(super) site: Site,
    address: String,
    process: Child,
}

/// The IDs of the transfers that a bank has applied, in order, and its balances.
#[derive(Deserialize)]
pub(super) struct Ledger {
    pub(super) applied: Vec<String>,
    pub(super) balances: BTreeMap<String, i64>,
}

impl Bank {
    /// Starts a bank, and creates its service without an instance.
    pub(super) fn start(name: &str, node: &str) -> Result<Bank> {
        let mut command = Command::new("python3");
        command.arg("-B").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("python/bank_server.py"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start python3")?;
        let mut port = String::new();
        BufReader::new(process.stdout.take().context("stdout is piped")?).read_line(&mut port)?;
        let address = format!("127.0.0.1:{}", port.trim());
        let bank = Bank { service: format!("http:{name}"), site: Site(format!("{name}.example")), address, process };
        bank.configure(node, &["--create", "--host", &bank.site.0, "--idempotency-window", "1h"])?;
        Ok(bank)
    }

    pub(super) fn configure(&self, node: &str, flags: &[&str]) -> Result<()> {
        weft(&[&["--server", node, "service", "configure", &self.service], flags].concat()).map(drop)
    }

    pub(super) fn register(&self, node: &str) -> Result<()> {
        weft(&["--server", node, "service", "register", &self.service, "--address", &self.address]).map(drop)
    }

    pub(super) fn deregister(&self, node: &str) -> Result<()> {
        weft(&["--server", node, "service", "deregister", &self.service, "--address", &self.address]).map(drop)
    }

    /// Reads the ledger directly from the server.
    pub(super) async fn ledger(&self) -> Result<Ledger> {
        Ok(serde_json::from_value(self.site.send(&self.address, "GET /bank/ledger", &[], "").await?.body)?)
    }

    pub(super) async fn times_applied(&self, id: &str) -> Result<usize> {
        Ok(self.ledger().await?.applied.iter().filter(|applied| *applied == id).count())
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a transfer of one unit, with further fields.
pub(super) fn transfer(id: &str, more: Value) -> String {
    let mut transfer = json!({"id": id, "from": "a", "to": "b", "amount": 1});
    more.as_object().into_iter().flatten().for_each(|(name, value)| transfer[name] = value.clone());
    transfer.to_string()
}

/// An HTTP response with a JSON body.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Value,
}

impl Reply {
    pub(super) fn is_replay(&self) -> bool {
        self.headers.get("idempotent-replayed").is_some_and(|value| value == "true")
    }

    /// Checks that this is one of Weft's errors.
    pub(super) fn expect_error(&self, status: u16, code: &str) -> Result<()> {
        ensure!(self.status == status && self.body["code"] == code, "expected {status} {code}, got {self:?}");
        Ok(())
    }

    /// Returns the URL in a 202 response.
    pub(super) fn location(&self) -> Result<String> {
        ensure!(self.status == 202, "the call was not queued: {self:?}");
        self.headers.get("location").cloned().context("202 has no location")
    }
}

/// A host name.
#[derive(Clone)]
pub(super) struct Site(pub(super) String);

impl Site {
    /// Returns a host that no service owns.
    pub(super) fn of_weft() -> Site {
        Site("localhost".into())
    }

    /// Sends a request on a new connection. `target` is the method and the path.
    pub(super) async fn send(&self, node: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Result<Reply> {
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let own = format!("host: {}\r\nconnection: close\r\ncontent-length: {}", self.0, body.len());
        let mut stream = TcpStream::connect(node).await?;
        stream.write_all(format!("{target} HTTP/1.1\r\n{headers}{own}\r\n\r\n{body}").as_bytes()).await?;
        let mut response = String::new();
        tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await??;
        let (head, body) = response.split_once("\r\n\r\n").context("the response is incomplete")?;
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        Ok(Reply {
            status: head.split(' ').nth(1).context("the response has no status")?.parse()?,
            headers: headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect(),
            body: serde_json::from_str(body).with_context(|| format!("the body is not JSON: {head}"))?,
        })
    }

    /// Posts a transfer with an idempotency key.
    pub(super) async fn post(&self, node: &str, key: &str, headers: &[(&str, &str)], body: &str) -> Result<Reply> {
        self.send(node, "POST /bank/transfers", &[&[("Idempotency-Key", key)], headers].concat(), body).await
    }

    /// Waits until a queued call has ended, and returns it.
    pub(super) async fn ended(&self, node: &str, location: &str) -> Result<Value> {
        let began = Instant::now();
        loop {
            let reply = self.send(node, &format!("GET {location}?waitMs=5000"), &[], "").await?;
            let state = reply.body["state"].as_str().unwrap_or_default();
            if reply.status == 200 && !["CALL_STATE_QUEUED", "CALL_STATE_RUNNING"].contains(&state) {
                return Ok(reply.body);
            }
            ensure!(
                [200, 503].contains(&reply.status) && began.elapsed() < TIMEOUT,
                "the call has not ended: {reply:?}"
            );
        }
    }
}
