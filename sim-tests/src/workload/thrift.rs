//! Calls of a Thrift service through any node, and its instances: one call after the other on each connection, in framed binary.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::BytesMut;
use rand::RngExt as _;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use weft_batch::codes::{code_of, row_of};
use weft_proto::v1::{ErrorCode, Retry, ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{Envelope, Error, Exception, Head, Limits, MessageType, Messages, Protocol, Transport};

use super::{AGAIN, Phase, Shared};
use crate::history::{History, What};
use crate::net::SimTcp;

/// Where an instance listens.
pub const PORT: u16 = 9_090;
/// Where nodes do.
pub const DOOR: u16 = 7_402;
const SERVICE: &str = "Echo";
/// How long a client waits for one call: then it ends the connection.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The longest that an instance thinks about most calls.
const WORK_MS_MAX: u64 = 30;
/// How long it thinks about those for which nobody waits to the end.
pub const LONG_WORK_MS: u64 = 5_000;
/// What the history says of a call that has no answer.
pub const ONEWAY: &str = "oneway";
/// And of one whose client hung up.
pub const GIVEN_UP: &str = "given up";

/// One call: `echo(1: i64 id, 2: i64 work_ms)`, which returns the id.
#[derive(Clone, Copy, Debug)]
struct Call {
    id: u64,
    work_ms: u64,
    is_oneway: bool,
    /// The client hangs up after this.
    give_up: Duration,
}

/// Fields with 64 bits each, by their ids.
fn numbers(fields: &[(u8, u64)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (id, value) in fields {
        out.extend_from_slice(&[10, 0, *id]);
        out.extend_from_slice(&value.to_be_bytes());
    }
    out.push(0);
    out
}

/// The number at a place in such a struct.
fn number(body: &[u8], place: usize) -> Option<u64> {
    let at = place * 11 + 3;
    Some(u64::from_be_bytes(body.get(at..at + 8)?.try_into().ok()?))
}

/// Takes messages out of one direction of a connection.
struct Reading {
    messages: Messages,
    buffer: BytesMut,
}

impl Reading {
    fn new() -> Reading {
        Reading { messages: Messages::new(Transport::Framed, Limits::default()), buffer: BytesMut::new() }
    }

    /// The next message; `None` when the other end has hung up.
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

/// Serves as an instance on the simulated host it is called on; `name` is how the history knows it.
pub async fn instance(history: History, name: String) -> Result<()> {
    let listener = turmoil::net::TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(serve(history.clone(), name.clone(), stream));
    }
}

/// Notes each call as run, thinks for a while and sends its id back.
async fn serve(history: History, name: String, mut stream: turmoil::net::TcpStream) -> Result<()> {
    let mut reading = Reading::new();
    while let Some(message) = reading.next(&mut stream).await? {
        let (head, body) = Head::split(&message)?;
        let call = number(&body, 0).context("an id")?;
        let work_ms = number(&body, 1).context("a time")?;
        history.add(&name, What::CallRan { call, instance: name.clone() });
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(work_ms)) => {}
            _ = reading.next(&mut stream), if head.kind == MessageType::Call => {
                history.add(&name, What::CallCancelled { call });
                return Ok(());
            }
        }
        if head.kind == MessageType::Call {
            let answer = Head { kind: MessageType::Reply, ..head }.join(&numbers(&[(0, call)]));
            stream.write_all(&Envelope::Framed.wrap(answer)).await?;
        }
    }
    Ok(())
}

/// What came of a call, and whether its connection goes on.
async fn call(io: &mut SimTcp, reading: &mut Reading, call: Call) -> (What, bool) {
    let Call { id, .. } = call;
    let unknown = |error: String| (What::CallUnknown { call: id, error }, false);
    match tokio::time::timeout(call.give_up, exchange(io, reading, call)).await {
        Ok(Ok(what)) => (what, true),
        Ok(Err(error)) => unknown(format!("{error:#}")),
        Err(_) => unknown(GIVEN_UP.into()),
    }
}

async fn exchange(io: &mut SimTcp, reading: &mut Reading, call: Call) -> Result<What> {
    let Call { id, work_ms, is_oneway, .. } = call;
    let kind = if is_oneway { MessageType::Oneway } else { MessageType::Call };
    let name = format!("{SERVICE}:echo");
    let head = Head { protocol: Protocol::Binary, kind, name: &name, seqid: 1 };
    io.write_all(&Envelope::Framed.wrap(head.join(&numbers(&[(1, id), (2, work_ms)])))).await?;
    if is_oneway {
        return Ok(What::CallUnknown { call: id, error: ONEWAY.into() });
    }
    let answer = reading.next(io).await?.context("the node has hung up")?;
    let (head, body) = Head::split(&answer)?;
    if head.kind == MessageType::Reply {
        anyhow::ensure!(number(&body, 0) == Some(id), "the answer of another call");
        return Ok(What::CallOk { call: id });
    }
    let error = Exception::read(head.protocol, &body)?.message;
    let code = error.split(':').next().and_then(code_of).with_context(|| format!("{error:?} has a code"))?;
    let has_not_run = code != ErrorCode::Deadline && matches!(row_of(code).retry, Retry::Same | Retry::Never);
    Ok(if has_not_run { What::CallFail { call: id, error } } else { What::CallUnknown { call: id, error } })
}

/// Calls through one node after the other until the storm is over.
pub(super) async fn caller(shared: Shared) {
    let who = "thrift-caller";
    let mut rng = shared.rng(45);
    for turn in 0.. {
        if shared.phase() != Phase::Storm {
            break;
        }
        let node: SocketAddr = shared.servers[turn % shared.servers.len()].parse().expect("servers are IP addresses");
        let connected = crate::net::connect(None, (node.ip(), DOOR).into());
        let Ok(Ok(mut io)) = tokio::time::timeout(Duration::from_secs(1), connected).await else {
            tokio::time::sleep(AGAIN).await;
            continue;
        };
        let mut reading = Reading::new();
        for _ in 0..rng.random_range(5..40) {
            // Nobody waits for a call that begins later.
            if shared.phase() != Phase::Storm {
                break;
            }
            let id = shared.next_id();
            let is_oneway = rng.random_bool(0.1);
            let work_ms = rng.random_range(0..WORK_MS_MAX);
            let mut next = Call { id, work_ms, is_oneway, give_up: TIMEOUT };
            if !is_oneway && rng.random_bool(0.05) {
                (next.work_ms, next.give_up) = (LONG_WORK_MS, Duration::from_millis(200));
            }
            shared.open.fetch_add(1, Ordering::Relaxed);
            shared
                .history
                .add(who, What::CallInvoke { call: id, idempotent: false, work_ms: next.work_ms, timeout_ms: 0 });
            let (what, goes_on) = call(&mut io, &mut reading, next).await;
            shared.history.add(who, what);
            shared.open.fetch_sub(1, Ordering::Relaxed);
            if !goes_on {
                break;
            }
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..60))).await;
        }
    }
    std::future::pending().await
}

/// Registers the instances, each through another node, so that they have different homes.
pub(super) async fn register(shared: Shared, instances: Vec<IpAddr>) {
    let speaks = ThriftInstance {
        protocol: ThriftProtocol::Binary.into(),
        transport: ThriftTransport::Framed.into(),
        ..ThriftInstance::default()
    };
    for (number, instance) in instances.into_iter().enumerate() {
        let client = shared.connect_surely(if shared.one_home { 0 } else { number }).await;
        let service = format!("thrift:{SERVICE}");
        let address = format!("{instance}:{PORT}");
        let builder = client.services().instance(&service, &address).thrift(speaks.clone()).ttl(Duration::ZERO);
        while let Err(error) = builder.register_once().await {
            tracing::warn!(%error, "register a Thrift instance again");
            tokio::time::sleep(AGAIN).await;
        }
    }
}
