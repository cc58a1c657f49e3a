//! Callers and instances of a Thrift service. They use the framed binary protocol, with one call at a time per
//! connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use rand::RngExt as _;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use weft_batch::codes::{code_of, row_of};
use weft_proto::v1::{ErrorCode, Retry, ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{
    Envelope, Error, Exception, Limits, MessageDecoder, MessageHeader, MessageType, Protocol, Transport,
};

use super::{Phase, RETRY_DELAY, WorkloadContext};
use crate::history::{History, HistoryEvent};
use crate::mix::Activity;
use crate::net::SimTcp;
use crate::plan::Expectation;

/// Where an instance listens.
pub const PORT: u16 = 9_090;
/// The port of each node's Thrift listener.
pub const LISTENER_PORT: u16 = 7_402;
const SERVICE: &str = "Echo";
/// After this time without a response, a client closes its connection.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum work time of a normal call.
const WORK_MS_MAX: u64 = 30;
/// The work time of calls that their client abandons.
pub const LONG_WORK_MS: u64 = 5_000;
/// The error text in the history for a oneway call, which has no response.
pub const ONEWAY: &str = "oneway";
/// The error text for a call whose client disconnected.
pub const ABANDONED: &str = "abandoned";
/// The error of a call whose connection ended before it was sent, or before its response.
pub const CLOSED: &str = "the node closed the connection";

/// One call: `echo(1: i64 id, 2: i64 work_ms)`, which returns the id.
#[derive(Clone, Copy, Debug)]
struct Call {
    id: u64,
    work_ms: u64,
    is_oneway: bool,
    /// The client disconnects after this time.
    cancel_after: Duration,
}

/// Encodes a struct of `i64` fields, given as (field ID, value).
fn numbers(fields: &[(u8, u64)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, value) in fields {
        out.extend_from_slice(&[10, 0, *id]);
        out.extend_from_slice(&value.to_be_bytes());
    }
    out.push(0);
    out
}

/// Returns the field at `index` in a struct that `numbers` encoded.
fn number(body: &[u8], index: usize) -> Option<u64> {
    let at = index * 11 + 3;
    Some(u64::from_be_bytes(body.get(at..at + 8)?.try_into().ok()?))
}

/// Decodes the messages of one direction of a connection.
struct MessageReader {
    messages: MessageDecoder,
    buffer: BytesMut,
    /// From the last reply: the number of calls that the instance had received on its connection.
    served: Option<u64>,
}

impl MessageReader {
    fn new() -> MessageReader {
        MessageReader {
            messages: MessageDecoder::new(Transport::Framed, Limits::default()),
            buffer: BytesMut::new(),
            served: None,
        }
    }

    /// Returns the next message, or `None` if the peer has closed the connection.
    async fn next(&mut self, io: &mut (impl AsyncRead + Unpin)) -> Result<Option<bytes::Bytes>> {
        loop {
            match self.messages.next(&mut self.buffer) {
                Ok(message) => return Ok(Some(message.payload)),
                Err(Error::Incomplete) if io.read_buf(&mut self.buffer).await? == 0 => return Ok(None),
                Err(Error::Incomplete) => {}
                Err(error) => bail!(error),
            }
        }
    }
}

/// Runs an instance on the current simulated host. `name` identifies it in the history.
pub async fn instance(history: History, name: String) -> Result<()> {
    let listener = turmoil::net::TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(serve(history.clone(), name.clone(), stream));
    }
}

/// Records each call as run, and waits for its work time. Returns its ID, and the number of calls on its connection.
async fn serve(history: History, name: String, mut stream: turmoil::net::TcpStream) -> Result<()> {
    let mut reading = MessageReader::new();
    let mut calls = 0;
    while let Some(message) = reading.next(&mut stream).await? {
        calls += 1;
        let (head, body) = MessageHeader::split(&message)?;
        let call = number(&body, 0).context("an id")?;
        let work_ms = number(&body, 1).context("a time")?;
        history.add(&name, HistoryEvent::CallRan { call, instance: name.clone() });
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(work_ms)) => {}
            _ = reading.next(&mut stream), if head.kind == MessageType::Call => {
                history.add(&name, HistoryEvent::CallCancelled { call });
                return Ok(());
            }
        }
        if head.kind == MessageType::Call {
            let answer = MessageHeader { kind: MessageType::Reply, ..head }.join(&numbers(&[(0, call), (1, calls)]));
            stream.write_all(&Envelope::Framed.wrap(answer)).await?;
        }
    }
    Ok(())
}

/// Makes a call. Returns its history entry, and whether the connection is still usable.
async fn call(io: &mut SimTcp, reading: &mut MessageReader, call: Call) -> (HistoryEvent, bool) {
    let Call { id, .. } = call;
    let unknown = |error: String| (HistoryEvent::CallUnknown { call: id, error }, false);
    match tokio::time::timeout(call.cancel_after, exchange(io, reading, call)).await {
        Ok(Ok(what)) => (what, true),
        Ok(Err(error)) => unknown(format!("{error:#}")),
        Err(_) => unknown(ABANDONED.into()),
    }
}

async fn exchange(io: &mut SimTcp, reading: &mut MessageReader, call: Call) -> Result<HistoryEvent> {
    let Call { id, work_ms, is_oneway, .. } = call;
    let kind = if is_oneway { MessageType::Oneway } else { MessageType::Call };
    let name = format!("{SERVICE}:echo");
    let head = MessageHeader { protocol: Protocol::Binary, kind, name: &name, seqid: 1 };
    io.write_all(&Envelope::Framed.wrap(head.join(&numbers(&[(1, id), (2, work_ms)])))).await.ok().context(CLOSED)?;
    if is_oneway {
        return Ok(HistoryEvent::CallUnknown { call: id, error: ONEWAY.into() });
    }
    let answer = match reading.next(io).await {
        Err(error) if error.is::<std::io::Error>() => None,
        answer => answer?,
    };
    let answer = answer.context(CLOSED)?;
    let (head, body) = MessageHeader::split(&answer)?;
    if head.kind == MessageType::Reply {
        anyhow::ensure!(number(&body, 0) == Some(id), "the response of another call");
        reading.served = number(&body, 1);
        return Ok(HistoryEvent::CallOk { call: id });
    }
    let error = Exception::read(head.protocol, &body)?.message;
    let code = error.split(':').next().and_then(code_of).with_context(|| format!("{error:?} has a code"))?;
    let has_not_run = code != ErrorCode::Deadline && matches!(row_of(code).retry, Retry::Same | Retry::Never);
    Ok(if has_not_run {
        HistoryEvent::CallFail { call: id, error }
    } else {
        HistoryEvent::CallUnknown { call: id, error }
    })
}

/// Makes calls through each node in turn until the storm ends.
pub(super) async fn caller(shared: WorkloadContext) {
    let who = "thrift-caller";
    let mut rng = shared.rng(45);
    for turn in 0.. {
        if shared.phase() != Phase::Storm {
            break;
        }
        let node: SocketAddr = shared.servers[turn % shared.servers.len()].parse().expect("servers are IP addresses");
        let connected = crate::net::connect(None, (node.ip(), LISTENER_PORT).into());
        let Ok(Ok(mut io)) = tokio::time::timeout(Duration::from_secs(1), connected).await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let mut reading = MessageReader::new();
        // A client that only logs never reads, so it cannot see a half-close.
        let only_logs = shared.plan.expects == Expectation::NoErrors && rng.random_bool(0.3);
        // Whether every call so far has gone to one server connection, as far as the client knows.
        let mut is_session = shared.plan.thrift_sessions;
        let mut oneway_calls = Vec::new();
        let count: u64 = rng.random_range(5..40);
        for index in 0..count {
            // The drain phase would not wait for a call that begins after the storm.
            if shared.phase() != Phase::Storm {
                break;
            }
            let id = shared.next_id();
            // The last call waits until the node has passed on the oneway calls before it.
            let is_oneway = index + 1 < count && (only_logs || rng.random_bool(0.1));
            let work_ms = if only_logs { 0 } else { rng.random_range(0..WORK_MS_MAX) };
            let mut next = Call { id, work_ms, is_oneway, cancel_after: TIMEOUT };
            if !is_oneway && rng.random_bool(0.05) {
                (next.work_ms, next.cancel_after) = (LONG_WORK_MS, Duration::from_millis(200));
            }
            shared.open.fetch_add(1, Ordering::Relaxed);
            shared.history.add(
                who,
                HistoryEvent::CallInvoke { call: id, idempotent: false, work_ms: next.work_ms, timeout_ms: 0 },
            );
            let (what, is_usable) = call(&mut io, &mut reading, next).await;
            if is_session && index > 0 && matches!(what, HistoryEvent::CallOk { .. }) {
                let expected = index + 1 - rejected_by_quota(&shared, &oneway_calls);
                assert_eq!(reading.served, Some(expected), "call {id} left its session");
            }
            if is_oneway && is_usable {
                oneway_calls.push(id);
                let client = io.local().expect("the socket is bound");
                shared.history.add(who, HistoryEvent::OnewayWritten { call: id, client, bytes: io.written_bytes });
            }
            is_session &= matches!(what, HistoryEvent::CallOk { .. }) || (is_oneway && index > 0);
            shared.history.add(who, what);
            shared.open.fetch_sub(1, Ordering::Relaxed);
            if !is_usable {
                break;
            }
            shared.pause(rng.random_range(0..60)).await;
        }
    }
    std::future::pending().await
}

/// Counts the oneway calls that have not reached an instance, if a quota can reject calls. Their client gets no error, and its
/// session continues.
fn rejected_by_quota(shared: &WorkloadContext, oneway_calls: &[u64]) -> u64 {
    if !shared.plan.activities.contains(&Activity::ChangeQuotas) {
        return 0;
    }
    let has_run =
        |id: u64| shared.history.has_since(0, |it| matches!(it, HistoryEvent::CallRan { call, .. } if *call == id));
    oneway_calls.iter().filter(|id| !has_run(**id)).count() as u64
}

/// Registers the instances, each through another node, so that they have different homes.
pub(super) async fn register(shared: WorkloadContext, instances: Vec<IpAddr>) {
    let wire_format = ThriftInstance {
        protocol: ThriftProtocol::Binary.into(),
        transport: ThriftTransport::Framed.into(),
        ..ThriftInstance::default()
    };
    for (number, instance) in instances.into_iter().enumerate() {
        let client = shared.connect_with_retry(if shared.plan.one_home { 0 } else { number }).await;
        let service = format!("thrift:{SERVICE}");
        let address = format!("{instance}:{PORT}");
        let mut builder =
            client.services().instance(&service, &address).thrift(wire_format.clone()).ttl(Duration::ZERO);
        if !shared.plan.thrift_sessions {
            builder = builder.metadata("thrift-connections", "pooled");
        } else if shared.plan.feature_level < weft_cluster_base::Feature::DefaultThriftSessions.level() {
            builder = builder.metadata("thrift-connections", "session");
        }
        shared.deployed(number, &service, &address, &builder);
        while let Err(error) = builder.register_once().await {
            tracing::warn!(%error, "register a Thrift instance again");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
