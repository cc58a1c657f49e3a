//! Callers and instances of a gRPC service. Both ends use plain HTTP/2, without the SDK.

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use rand::RngExt as _;
use tonic::Status;
use weft_api::from_status;
use weft_proto::v1::{ErrorCode, Retry};

use super::{Phase, RETRY_DELAY, WorkloadContext};
use crate::history::{History, HistoryEvent};

/// The service, by its gRPC name.
pub const SERVICE: &str = "sim.Echo";
/// Where an instance listens.
pub const PORT: u16 = 50_051;
/// After this time a client treats the connection as lost, regardless of the call's deadline.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum work time of a normal call.
const WORK_MS_MAX: u64 = 30;
/// The work time of calls that are meant to time out or be cancelled.
pub const LONG_WORK_MS: u64 = 5_000;
/// The work times of slow calls, which outlast a leadership transfer or the move of an instance.
pub(super) const SLOW_WORK_MS: Range<u64> = 1_000..4_000;
pub(super) const CALL_ID: &str = "call-id";
pub(super) const WORK_MS: &str = "work-ms";

/// A call's outcome, as its client sees it.
#[derive(Debug)]
pub enum Outcome {
    /// The call ran and returned this body.
    Answered(Bytes),
    /// The call certainly did not run.
    NotRun(String),
    /// The call may have run.
    Unknown(String),
}

/// One call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Call {
    /// Its number, unique in the history.
    pub id: u64,
    /// The gRPC service it is for, if not `SERVICE`.
    pub service: Option<&'static str>,
    /// Its `weft-key`.
    pub key: Option<u64>,
    /// Marks the call as safe to run more than once.
    pub idempotent: bool,
    /// How long the instance works before it responds.
    pub work_ms: u64,
    /// Its deadline.
    pub timeout: Option<Duration>,
    /// The client resets the stream after this time.
    pub cancel_after: Option<Duration>,
}

/// Runs an instance on the current simulated host. `name` identifies it in the history.
pub async fn instance(history: History, name: String) -> Result<()> {
    let listener = turmoil::net::TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let history = history.clone();
        let name = name.clone();
        tokio::spawn(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                tokio::spawn(serve(history.clone(), name.clone(), request, respond));
            }
        });
    }
}

/// Records the call as run once its body is complete, waits for the work time, and echoes the body.
async fn serve(
    history: History,
    name: String,
    request: Request<RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
) -> Option<()> {
    let number = |header: &str| request.headers().get(header)?.to_str().ok()?.parse::<u64>().ok();
    let call = number(CALL_ID)?;
    let work_ms = number(WORK_MS).unwrap_or(0);
    let body = read(request.into_body()).await.ok()?.0;
    history.add(&name, HistoryEvent::CallRan { call, instance: name.clone() });
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(work_ms)) => {}
        _ = poll_fn(|context| respond.poll_reset(context)) => {
            history.add(&name, HistoryEvent::CallCancelled { call });
            return None;
        }
    }
    let head = Response::builder().header("content-type", "application/grpc").body(()).ok()?;
    let mut stream = respond.send_response(head, false).ok()?;
    stream.send_data(body, false).ok()?;
    stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().ok()?, "0".parse().ok()?)])).ok()
}

pub(super) async fn read(mut body: RecvStream) -> Result<(Bytes, HeaderMap)> {
    let mut whole = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        whole.extend_from_slice(&data);
    }
    Ok((whole.into(), body.trailers().await?.unwrap_or_default()))
}

/// A client's connection to one node.
pub struct Caller(SendRequest<Bytes>);

impl Caller {
    /// Connects to a node's client port.
    pub async fn connect(server: &str) -> Result<Caller> {
        let to: SocketAddr = crate::host::resolve(server)?;
        let stream = crate::net::connect(None, to).await?;
        let (send, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(connection);
        Ok(Caller(send.ready().await?))
    }

    /// Makes a call and returns its outcome.
    pub async fn call(&self, call: Call) -> Outcome {
        match tokio::time::timeout(TIMEOUT, self.exchange(call)).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(error)) if is_untouched(&error) => Outcome::NotRun(format!("{error:#}; {RECONNECT}")),
            Ok(Err(error)) => Outcome::Unknown(format!("{error:#}")),
            Err(_) => Outcome::Unknown("no response".into()),
        }
    }

    /// Sends a call. Returns its response future, and the request stream, whose reset cancels the call.
    pub async fn send(&self, call: Call) -> Result<(h2::client::ResponseFuture, SendStream<Bytes>)> {
        let service = call.service.unwrap_or(SERVICE);
        let mut request = Request::post(format!("http://sim/{service}/Echo"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header(CALL_ID, call.id.to_string())
            .header(WORK_MS, call.work_ms.to_string());
        if let Some(key) = call.key {
            request = request.header("weft-key", key);
        }
        if call.idempotent {
            request = request.header("weft-idempotent", "true");
        }
        if let Some(timeout) = call.timeout {
            request = request.header("grpc-timeout", format!("{}m", timeout.as_millis()));
        }
        let mut sender = self.0.clone().ready().await.context(NOT_SENT)?;
        let (answer, mut stream) = sender.send_request(request.body(())?, false).context(NOT_SENT)?;
        let message = call.id.to_be_bytes();
        let mut framed = vec![0, 0, 0, 0, message.len() as u8];
        framed.extend_from_slice(&message);
        stream.send_data(framed.into(), true)?;
        Ok((answer, stream))
    }

    async fn exchange(&self, call: Call) -> Result<Outcome> {
        let (answer, mut stream) = self.send(call).await?;
        let answer = match call.cancel_after {
            None => answer.await,
            Some(after) => match tokio::time::timeout(after, answer).await {
                Ok(answer) => answer,
                Err(_) => {
                    stream.send_reset(h2::Reason::CANCEL);
                    return Ok(Outcome::Unknown("abandoned".into()));
                }
            },
        };
        let (head, body) = answer?.into_parts();
        if head.headers.contains_key("grpc-status") {
            return outcome(&head.headers, Bytes::new());
        }
        let (body, trailers) = read(body).await?;
        outcome(&trailers, body)
    }
}

/// The error context for a failure before any byte of the call was sent.
pub const NOT_SENT: &str = "the connection accepts no more calls";

/// Ends the error text of a call that a closing connection did not take.
pub const RECONNECT: &str = "the client must reconnect";

/// Returns whether no node processed the call: it was not sent, its stream was refused, or a GOAWAY excluded it.
fn is_untouched(error: &anyhow::Error) -> bool {
    let by_node = |error: &h2::Error| {
        error.reason() == Some(h2::Reason::REFUSED_STREAM) || (error.is_go_away() && error.is_remote())
    };
    error.to_string() == NOT_SENT || error.downcast_ref::<h2::Error>().is_some_and(by_node)
}

fn outcome(trailers: &HeaderMap, body: Bytes) -> Result<Outcome> {
    let status = Status::from_header_map(trailers).context("a response without a status")?;
    if status.code() == tonic::Code::Ok {
        return Ok(Outcome::Answered(body));
    }
    let error = from_status(&status);
    let text = format!("{:?}: {}", error.code(), error.message);
    Ok(match (error.code(), error.retry()) {
        (ErrorCode::Deadline, _) => Outcome::Unknown(text),
        (_, Retry::Same | Retry::Never) => Outcome::NotRun(text),
        _ => Outcome::Unknown(text),
    })
}

/// Makes calls through each node in turn until the storm ends.
pub(super) async fn caller(shared: WorkloadContext, number: usize) {
    let who = format!("caller-{number}");
    let mut rng = shared.rng(40 + number as u64);
    let mut turn = number;
    while shared.phase() == Phase::Storm {
        turn += 1;
        let server = &shared.servers[turn % shared.servers.len()];
        let connected = tokio::time::timeout(Duration::from_secs(1), Caller::connect(server)).await;
        let Ok(Ok(caller)) = connected else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        for _ in 0..rng.random_range(5..40) {
            // The drain phase would not wait for a call that begins after the storm.
            if shared.phase() != Phase::Storm {
                break;
            }
            let mut call = Call {
                id: shared.next_id(),
                service: None,
                key: None,
                idempotent: rng.random_bool(0.3),
                work_ms: rng.random_range(0..WORK_MS_MAX),
                timeout: rng.random_bool(0.5).then(|| Duration::from_millis(rng.random_range(500..3_000))),
                cancel_after: None,
            };
            match rng.random_range(0..20) {
                0 => (call.work_ms, call.timeout) = (LONG_WORK_MS, Some(Duration::from_millis(200))),
                1 => (call.work_ms, call.cancel_after) = (LONG_WORK_MS, Some(Duration::from_millis(200))),
                _ => {}
            }
            shared.open.fetch_add(1, Ordering::Relaxed);
            let is_usable = note(&shared.history, &who, &caller, call).await;
            shared.open.fetch_sub(1, Ordering::Relaxed);
            if !is_usable {
                break;
            }
            shared.pause(rng.random_range(0..60)).await;
        }
    }
    std::future::pending().await
}

/// Starts a slow call through each node in turn until the storm ends, and waits for their outcomes.
pub(super) async fn slow_caller(shared: WorkloadContext) {
    let mut rng = shared.rng(46);
    let mut calls = tokio::task::JoinSet::new();
    for server in shared.servers.iter().cycle().take_while(|_| shared.phase() == Phase::Storm) {
        if let Ok(Ok(caller)) = tokio::time::timeout(Duration::from_secs(1), Caller::connect(server)).await {
            let call = Call { id: shared.next_id(), work_ms: rng.random_range(SLOW_WORK_MS), ..Call::default() };
            let history = shared.history.clone();
            calls.spawn(async move { record(&history, "slow-caller", &caller, call).await });
        }
        shared.pause(100).await;
    }
    calls.join_all().await;
}

/// Makes a call and records it. Returns false if the connection may be broken.
pub async fn note(history: &History, who: &str, caller: &Caller, call: Call) -> bool {
    !matches!(record(history, who, caller, call).await, Outcome::Unknown(_))
}

/// Makes a call, records it and returns its outcome.
pub(super) async fn record(history: &History, who: &str, caller: &Caller, call: Call) -> Outcome {
    let idempotent = call.idempotent;
    let work_ms = call.work_ms;
    let timeout_ms = call.timeout.map_or(0, |timeout| timeout.as_millis() as u64);
    history.add(who, HistoryEvent::CallInvoke { call: call.id, idempotent, work_ms, timeout_ms });
    let outcome = match caller.call(call).await {
        Outcome::Answered(body) if !body.ends_with(&call.id.to_be_bytes()) => {
            Outcome::Unknown("the response of another call".into())
        }
        outcome => outcome,
    };
    let what = match &outcome {
        Outcome::Answered(_) => HistoryEvent::CallOk { call: call.id },
        Outcome::NotRun(error) => HistoryEvent::CallFail { call: call.id, error: error.clone() },
        Outcome::Unknown(error) => HistoryEvent::CallUnknown { call: call.id, error: error.clone() },
    };
    history.add(who, what);
    outcome
}

/// Registers each instance through a different node, so that they have different home nodes, unless the plan sets
/// `one_home`.
pub(super) async fn register(shared: WorkloadContext, instances: Vec<IpAddr>) {
    for (number, instance) in instances.into_iter().enumerate() {
        let client = shared.connect_with_retry(if shared.plan.one_home { 0 } else { number }).await;
        let address = format!("{instance}:{PORT}");
        let builder = client.services().instance(SERVICE, &address).ttl(Duration::ZERO);
        shared.deployed(number, SERVICE, &address, &builder);
        while let Err(error) = builder.register_once().await {
            tracing::warn!(%error, "register an instance again");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
