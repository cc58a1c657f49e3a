//! A gRPC service that records every run, and its clients. Neither the instances nor the keyed calls use the SDK.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Buf, BufMut, Bytes};
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tonic::Status;
use turmoil::net::TcpListener;
use weft_proto::v1::Error;
use weft_sdk::calls::{QueuedCall, SubmitCallRequest};
use weft_sdk::{Client, ConfigureServiceRequest, DurableCalls, Policy};

use crate::cluster::CLIENTS;
use crate::history::{History, HistoryEvent};
use crate::workload::ms;
use crate::workload::{WorkloadContext, dial};

pub const SERVICE: &str = "sim.Bank";
pub const HOUR_MS: u32 = 3_600_000;
const PORTS: [u16; 2] = [9000, 9001];

/// A request. The response is the number of its run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Transfer {
    /// The idempotency key.
    pub key: u64,
    pub work_ms: u64,
    /// The instance resets the call after it has run.
    pub aborts: bool,
    pub idempotent: bool,
    /// The instance declines the call until `turmoil::elapsed` reaches this.
    pub ready_at_ms: u64,
}

impl Transfer {
    pub fn new(key: u64) -> Transfer {
        Transfer { key, ..Transfer::default() }
    }

    fn method(self) -> &'static str {
        if self.idempotent { "Set" } else { "Add" }
    }

    fn encode(self) -> Vec<u8> {
        [self.key, self.work_ms, self.aborts.into(), self.ready_at_ms]
            .iter()
            .flat_map(|field| field.to_be_bytes())
            .collect()
    }

    /// Returns the submission with the `weft-key` `order`.
    pub fn queued(self, order: u64) -> SubmitCallRequest {
        SubmitCallRequest {
            service: SERVICE.into(),
            method: self.method().into(),
            body: self.encode().into(),
            idempotency_key: self.key.to_string(),
            key: order.to_string(),
            ..SubmitCallRequest::default()
        }
    }
}

/// Returns the run that a queued call's response comes from.
pub fn run_of(call: &QueuedCall) -> Option<u64> {
    Some(u64::from_be_bytes(*call.response.as_ref()?.body.first_chunk()?))
}

/// Returns how often the call with a key has run.
pub fn runs(shared: &WorkloadContext, wanted: u64) -> usize {
    let entries = shared.history.entries();
    entries.iter().filter(|it| matches!(it.what, HistoryEvent::DurableBegan { key, .. } if key == wanted)).count()
}

pub fn settings(durable: DurableCalls) -> ConfigureServiceRequest {
    ConfigureServiceRequest {
        service: SERVICE.into(),
        create: true,
        idempotent_methods: vec![format!("{SERVICE}/Set")],
        set_idempotent_methods: true,
        policies: vec![Policy { durable: Some(durable), ..Policy::default() }],
        set_policies: true,
        ..ConfigureServiceRequest::default()
    }
}

/// Starts two instances, and creates their service without registering them.
pub async fn start(shared: &WorkloadContext, durable: DurableCalls) -> Result<Client> {
    let next_run = Rc::new(Cell::new(0));
    for port in PORTS {
        spawn_local(listen(TcpListener::bind(("0.0.0.0", port)).await?, shared.history.clone(), next_run.clone()));
    }
    let client = shared.connect_with_retry(0).await;
    while client.services().update(settings(durable.clone())).await.is_err() {
        sleep(ms(100)).await;
    }
    Ok(client)
}

/// Registers the instances, each through another node.
pub async fn register(shared: &WorkloadContext) {
    for (node, port) in PORTS.into_iter().enumerate() {
        let services = shared.connect_with_retry(node).await.services();
        let address = format!("{}:{port}", turmoil::lookup(CLIENTS));
        let instance = services.instance(SERVICE, &address).ttl(Duration::ZERO);
        shared.deployed(node, SERVICE, &address, &instance);
        while instance.register_once().await.is_err() {
            sleep(ms(100)).await;
        }
    }
}

async fn listen(listener: TcpListener, history: History, next_run: Rc<Cell<u64>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let history = history.clone();
        let next_run = next_run.clone();
        spawn_local(async move {
            let Ok(mut connection) = h2::server::handshake(stream).await else { return };
            while let Some(Ok((request, respond))) = connection.accept().await {
                let run = next_run.replace(next_run.get() + 1);
                spawn_local(serve(history.clone(), run, request.into_body(), respond));
            }
        });
    }
}

/// Runs a call to its end, even if it is cancelled.
async fn serve(history: History, run: u64, body: RecvStream, mut respond: SendResponse<Bytes>) -> Option<()> {
    let mut request = read(body).await.ok()?.0;
    let [key, work_ms, aborts, ready_at_ms] = [(); 4].map(|()| request.try_get_u64().ok());
    let key = key?;
    if turmoil::elapsed() < ms(ready_at_ms?) {
        let head = Response::builder().header("content-type", "application/grpc").header("grpc-status", "14");
        return respond.send_response(head.header("grpc-retry-pushback-ms", "500").body(()).ok()?, true).ok().map(drop);
    }

    history.add("bank", HistoryEvent::DurableBegan { key, run });
    sleep(ms(work_ms?)).await;
    history.add("bank", HistoryEvent::DurableEnded { key, run });
    if aborts? == 1 {
        respond.send_reset(h2::Reason::INTERNAL_ERROR);
        return None;
    }
    let head = Response::builder().header("content-type", "application/grpc").body(()).ok()?;
    let mut stream = respond.send_response(head, false).ok()?;
    stream.send_data(framed(&run.to_be_bytes()), false).ok()?;
    stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().ok()?, "0".parse().ok()?)])).ok()
}

fn framed(message: &[u8]) -> Bytes {
    let mut body = vec![0];
    body.put_u32(message.len() as u32);
    body.put_slice(message);
    body.into()
}

/// Returns a body's message and its trailers.
async fn read(mut body: RecvStream) -> Result<(Bytes, HeaderMap)> {
    let mut whole = Vec::new();
    while let Some(data) = body.data().await {
        whole.extend_from_slice(&data?);
    }
    let message = Bytes::copy_from_slice(whole.get(5..).unwrap_or_default());
    Ok((message, body.trailers().await?.unwrap_or_default()))
}

/// Makes a keyed call through one node, on a new connection. Returns the number of the run or Weft's error, and fails if neither
/// arrives within `patience`.
pub async fn call(
    server: &str,
    transfer: Transfer,
    token: Option<&str>,
    patience: Duration,
) -> Result<Result<u64, Error>> {
    let exchange = async {
        let (sender, connection) = h2::client::handshake(dial(server.to_owned()).await?).await?;
        spawn_local(connection);
        let mut request = Request::post(format!("http://sim/{SERVICE}/{}", transfer.method()))
            .header("content-type", "application/grpc")
            .header("weft-key", "0")
            .header("idempotency-key", transfer.key);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut sender = sender.ready().await?;
        let (response, mut stream) = sender.send_request(request.body(())?, false)?;
        stream.send_data(framed(&transfer.encode()), true)?;
        let (head, body) = response.await?.into_parts();
        let (mut message, trailers) = read(body).await?;
        let status = Status::from_header_map(&head.headers).or(Status::from_header_map(&trailers));
        let status = status.context("a response without a status")?;
        anyhow::Ok(match status.code() {
            tonic::Code::Ok => Ok(message.try_get_u64()?),
            _ => Err(weft_api::from_status(&status)),
        })
    };
    timeout(patience, exchange).await?
}
