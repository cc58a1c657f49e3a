//! The connection on which this node tells an instance's agent which callers to admit.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, split};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use weft_host::capacity;
use weft_net::endpoint::AppProtocol;
use weft_tunnel::messages::{self, GrantRequest, GrantResponse};

use crate::call::failure::CallError;
use crate::protocols::http1::Http1Pool;

/// How long a channel is kept after its last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most requests that wait to be written. Further callers wait.
const QUEUE_MAX: usize = 256;

/// Opens its connection on demand.
#[derive(Default)]
pub(crate) struct GrantChannel {
    /// Locked while a connection is opened, so that concurrent callers share it.
    open: tokio::sync::Mutex<Option<Arc<OpenChannel>>>,
    used_at: Mutex<Option<Instant>>,
}

/// The connection closes when this is dropped.
struct OpenChannel {
    requests: mpsc::Sender<GrantRequest>,
    waiting: Arc<Mutex<BTreeMap<u64, oneshot::Sender<GrantResponse>>>>,
    last_id: AtomicU64,
}

impl GrantChannel {
    pub(crate) fn is_in_use(&self) -> bool {
        self.used_at.lock().is_some_and(|used_at| used_at.elapsed() < IDLE_TIMEOUT)
    }

    /// Returns the secret of a new grant, or nothing for a renewal.
    ///
    /// # Errors
    /// `UNREACHABLE` if the agent or its workload cannot be reached, or `OVERLOADED` if the caller has too many connections there.
    pub(super) async fn request(&self, pool: &Http1Pool, request: &GrantRequest) -> Result<Bytes, CallError> {
        *self.used_at.lock() = Some(Instant::now());
        let within = pool.shared.config.connect_timeout;
        let Ok(response) = timeout(within, self.exchange(pool, request)).await else {
            // The agent's host may be lost, and TCP would not notice that for minutes.
            if let Ok(mut open) = self.open.try_lock() {
                *open = None;
            }
            return Err(CallError::unreachable(format!("no connection within {within:?}")));
        };

        let response = response.map_err(CallError::unreachable)?;
        let failure = weft_common::text::escape(&response.failure, &[]).chars().take(300).collect::<String>();
        if response.connections_max > 0 {
            return Err(capacity::overloaded("agent.connections_max", response.connections_max.into(), failure).into());
        }
        if !failure.is_empty() {
            return Err(CallError::unreachable(format!("the agent cannot connect to its application: {failure}")));
        }
        Ok(response.secret)
    }

    /// A connection may have broken while it was idle, so a second one is tried.
    async fn exchange(&self, pool: &Http1Pool, request: &GrantRequest) -> Result<GrantResponse, String> {
        for _ in 0..2 {
            if let Some(response) = self.connected(pool).await?.exchange(request).await {
                return Ok(response);
            }
        }
        Err("the agent closed the connection, or rejects this node's certificate".into())
    }

    async fn connected(&self, pool: &Http1Pool) -> Result<Arc<OpenChannel>, String> {
        let mut open = self.open.lock().await;
        if let Some(channel) = open.as_ref().filter(|channel| !channel.requests.is_closed()) {
            return Ok(channel.clone());
        }

        let (from_agent, to_agent) = split(pool.dial(AppProtocol::AgentGrants).await?);
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        let channel = Arc::new(OpenChannel { requests, waiting: Arc::default(), last_id: AtomicU64::new(0) });
        let waiting = channel.waiting.clone();
        pool.shared.tasks.spawn("grant channel", async move {
            let ended = tokio::select! {
                biased;
                ended = messages::write_all(to_agent, queue) => ended,
                ended = dispatch(from_agent, &waiting) => ended,
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "the grant channel to an agent has closed");
            }
            waiting.lock().clear();
        });
        Ok(open.insert(channel).clone())
    }
}

impl OpenChannel {
    /// Returns `None` if the connection ends first.
    async fn exchange(&self, request: &GrantRequest) -> Option<GrantResponse> {
        let slot = self.requests.reserve().await.ok()?;
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (respond, response) = oneshot::channel();
        self.waiting.lock().insert(id, respond);
        slot.send(GrantRequest { id, ..request.clone() });
        tokio::select! {
            biased;
            response = response => response.ok(),
            () = self.requests.closed() => None,
        }
    }
}

async fn dispatch(
    mut from_agent: impl AsyncRead + Unpin,
    waiting: &Mutex<BTreeMap<u64, oneshot::Sender<GrantResponse>>>,
) -> io::Result<()> {
    loop {
        let response: GrantResponse = messages::read(&mut from_agent).await?;
        if let Some(respond) = waiting.lock().remove(&response.id) {
            // The caller may have given up. Its grant then expires.
            let _ = respond.send(response);
        }
    }
}
