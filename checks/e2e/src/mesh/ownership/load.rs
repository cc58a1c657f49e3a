//! Clients that increment a few keys through every node, so that the calls of one key meet.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Number of keys.
pub(super) const KEYS: u64 = 24;
const CLIENTS_PER_NODE: usize = 3;
const THINK_TIME: Duration = Duration::from_millis(20);
/// Calls for a key without an owner must end, so that the client goes on to other keys.
const CALL_TIMEOUT: &str = "1500ms";
/// A paused node does not enforce the call's timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// One finished call.
pub(super) struct Increment {
    pub(super) key: String,
    pub(super) began: Instant,
    pub(super) took: Duration,
    /// The counter's new value, or the error.
    pub(super) result: Result<u64>,
}

/// The running clients. Dropping it stops them.
pub(super) struct CounterLoad {
    calls: Arc<Mutex<Vec<Increment>>>,
    _clients: JoinSet<()>,
}

impl CounterLoad {
    pub(super) fn start(nodes: &[String]) -> CounterLoad {
        let calls = Arc::<Mutex<_>>::default();
        let mut clients = JoinSet::new();
        for (number, node) in nodes.iter().cycle().take(nodes.len() * CLIENTS_PER_NODE).enumerate() {
            clients.spawn(run_client(node.clone(), number as u64, calls.clone()));
        }
        CounterLoad { calls, _clients: clients }
    }

    pub(super) fn calls(&self) -> MutexGuard<'_, Vec<Increment>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn run_client(node: String, seed: u64, calls: Arc<Mutex<Vec<Increment>>>) {
    let mut connection = None;
    for turn in seed << 32..=u64::MAX {
        let key = format!("key-{}", weft_common::rng::mix(turn) % KEYS);
        let began = Instant::now();
        let result = timeout(CLIENT_TIMEOUT, increment(&node, &mut connection, &key)).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let call = Increment { key, began, took: began.elapsed(), result };
        calls.lock().unwrap_or_else(PoisonError::into_inner).push(call);
        sleep(THINK_TIME).await;
    }
}

/// Leaves a connection in `idle` only if the call succeeds.
async fn increment(node: &str, idle: &mut Option<SendRequest<Empty<Bytes>>>, key: &str) -> Result<u64> {
    let mut sender = match idle.take() {
        Some(sender) => sender,
        None => {
            let (sender, connection) = handshake(TokioIo::new(TcpStream::connect(node).await?)).await?;
            tokio::spawn(connection);
            sender
        }
    };
    let request = Request::post("/counter").header("host", node).header("weft-key", key);
    // The node must replace this epoch. If it did not, the store would see several owners in it.
    let request = request.header("weft-timeout", CALL_TIMEOUT).header("weft-epoch", u64::MAX);
    sender.ready().await?;
    let response = sender.send_request(request.body(Empty::new())?).await?;
    let status = response.status();
    let body = String::from_utf8(response.collect().await?.to_bytes().into())?;
    ensure!(status.is_success(), "{status}: {body}");
    *idle = Some(sender);
    Ok(body.parse()?)
}
