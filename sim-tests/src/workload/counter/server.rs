//! The instances of the counter service. They take no locks and ignore cancellation, so only Weft orders the updates of a key.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::future::join_all;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use tonic::Code;
use weft_proto::v1::{HandleBatchRequest, HandleBatchResponse};
use weft_sdk::handlers::{handled, retry};

use super::PORT;
use crate::history::{History, HistoryEvent};
use crate::workload::calls::{CALL_ID, WORK_MS, read};

/// The time between the read and the write of a handler delivery.
const DELIVERY_WORK: Duration = Duration::from_millis(10);

/// The database that all instances share. It rejects a key's reads and writes once it has seen a newer epoch for that key.
#[derive(Clone, Default)]
pub struct CounterStore(Arc<Mutex<StoreState>>);

#[derive(Default)]
struct StoreState {
    rows: BTreeMap<String, CounterRow>,
    runs: u64,
}

#[derive(Default)]
struct CounterRow {
    value: u64,
    epoch: u64,
}

impl CounterStore {
    fn lock(&self) -> MutexGuard<'_, StoreState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_run(&self) -> u64 {
        let mut state = self.lock();
        state.runs += 1;
        state.runs
    }

    /// Stores `value` if there is one, and returns the key's value. Returns `None` if `epoch` is stale.
    fn access(&self, key: &str, epoch: u64, value: Option<u64>) -> Option<u64> {
        let mut state = self.lock();
        let row = state.rows.entry(key.to_owned()).or_default();
        (epoch >= row.epoch).then(|| {
            *row = CounterRow { value: value.unwrap_or(row.value), epoch };
            row.value
        })
    }
}

/// One instance.
#[derive(Clone)]
pub struct CounterServer {
    /// The instance's name in the history.
    pub name: String,
    /// Records the runs.
    pub history: History,
    /// The counters.
    pub store: CounterStore,
}

impl CounterServer {
    /// Serves calls and `HandleBatch` on the current simulated host.
    pub async fn serve(self) -> Result<()> {
        let listener = turmoil::net::TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PORT)).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            let server = self.clone();
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, respond))) = connection.accept().await {
                    tokio::spawn(server.clone().respond(request, respond));
                }
            });
        }
    }

    async fn respond(self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> Option<()> {
        let (head, body) = request.into_parts();
        let body = read(body).await.ok()?.0;
        let (code, body) = if head.uri.path().ends_with("/HandleBatch") {
            (Code::Ok, self.handle_batch(&head.headers, &body).await?)
        } else {
            let call = number(&head.headers, CALL_ID);
            let key = head.headers.get("weft-key")?.to_str().ok()?;
            let work = Duration::from_millis(number(&head.headers, WORK_MS));
            self.history.add(&self.name, HistoryEvent::CallRan { call, instance: self.name.clone() });
            let is_written = self.increment(&head.headers, call, key, work).await;
            (if is_written { Code::Ok } else { Code::Aborted }, body)
        };

        let head = Response::builder().header("content-type", "application/grpc").body(()).ok()?;
        let mut stream = respond.send_response(head, false).ok()?;
        stream.send_data(body, false).ok()?;
        stream.send_trailers(HeaderMap::from_iter([("grpc-status".parse().ok()?, (code as i32).into())])).ok()
    }

    /// Handles a batch's events concurrently, as the SDK does.
    async fn handle_batch(&self, headers: &HeaderMap, body: &[u8]) -> Option<Bytes> {
        let request = <HandleBatchRequest as prost::Message>::decode(body.get(5..)?).ok()?;
        let handling = request.events.into_iter().map(|pushed| async move {
            let event = pushed.event.unwrap_or_default();
            let id = event.id.parse().unwrap_or_default();
            let is_written = self.increment(headers, id, &String::from_utf8_lossy(&event.key), DELIVERY_WORK).await;
            if is_written { handled() } else { retry(DELIVERY_WORK) }
        });
        let message = prost::Message::encode_to_vec(&HandleBatchResponse { responses: join_all(handling).await });
        Some([&[0], &u32::try_from(message.len()).ok()?.to_be_bytes()[..], &message].concat().into())
    }

    /// Reads a counter, works, and writes it. Returns false if the store rejected the epoch.
    async fn increment(&self, headers: &HeaderMap, call: u64, key: &str, work: Duration) -> bool {
        let run = self.store.next_run();
        let slot = number(headers, "weft-slot") as u32;
        let epoch = number(headers, "weft-epoch");
        self.history.add(&self.name, HistoryEvent::KeyBegan { run, call, key: key.to_owned(), slot, epoch });
        let value = self.store.access(key, epoch, None);
        tokio::time::sleep(work).await;
        let written = value.and_then(|value| self.store.access(key, epoch, Some(value + 1)));
        self.history.add(&self.name, HistoryEvent::KeyEnded { run, key: key.to_owned(), written });
        written.is_some()
    }
}

/// Returns a numeric header, or 0 if it is absent.
fn number(headers: &HeaderMap, name: &str) -> u64 {
    headers.get(name).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0)
}
