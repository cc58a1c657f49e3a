//! `GET /v1/topics/{topic}/ws`: an observer over WebSocket, with one frame per event.

use std::convert::Infallible;

use axum::extract::State;
use axum::response::Response;
use tokio_util::sync::CancellationToken;
use weft_api::Problem;
use weft_broker::sessions::polled::PolledObserver;
use weft_proto::v1::StartAt;

use super::connection::{self, CloseReason, FrameReader, FrameWriter, Upgrade};
use crate::events::EventsState;
use crate::events::accept::DataFormat;
use crate::events::documents::DocumentEncoder;
use crate::events::event_ids::EventIds;
use crate::events::observe::{SENT_BYTES_MAX, SENT_EVENTS_MAX};
use crate::events::start::{self, PARAMETERS};
use crate::request::RequestContext;

/// Opens the subscription and upgrades the connection. Errors before the upgrade are returned as HTTP statuses.
pub(in crate::events) async fn observe(
    State(node): State<EventsState>,
    context: RequestContext,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let upgrade = connection::require_upgrade(upgrade)?;
    context.check_parameters(&PARAMETERS)?;
    let accepted = DataFormat::from_request(&node, &context)?;
    let open = start::open(&context, StartAt::Now)?;
    let observer = PolledObserver::open(node.consumers.opener(), context.caller.clone(), open).await?;
    let encoder = DocumentEncoder::new(&node, context.topic(), observer.topic_id(), accepted);
    let sender = EventSender { encoder, observer, stop: node.stop };
    let grant = node.memory.grant();
    Ok(upgrade.on_upgrade(move |socket| async move {
        let (mut out, reader) = connection::split(socket, grant);
        let Err(end) = tokio::select! {
            ended = sender.run(&mut out) => ended,
            ended = listen(reader) => ended,
        };
        out.close(end).await;
    }))
}

/// Discards the client's frames until the connection closes.
async fn listen(mut reader: FrameReader) -> Result<Infallible, CloseReason> {
    loop {
        reader.next().await?;
    }
}

/// Sends an observer's events over WebSocket.
struct EventSender {
    encoder: DocumentEncoder,
    observer: PolledObserver,
    stop: CancellationToken,
}

impl EventSender {
    /// Sends events until the subscription ends or the node shuts down.
    async fn run(mut self, out: &mut FrameWriter) -> Result<Infallible, CloseReason> {
        loop {
            // Events for a slow client wait in the session, under its limits.
            let before = self.observer.offsets().clone();
            let read = self.observer.read(SENT_EVENTS_MAX, SENT_BYTES_MAX, out.ping_at(), &self.stop);
            let observed = read.await?;
            if observed.is_empty() && self.stop.is_cancelled() {
                return Err(CloseReason::ShuttingDown);
            }
            let mut waiting: usize =
                self.observer.bytes() + observed.iter().map(|observed| observed.record.len()).sum::<usize>();
            let encode = self.encoder.for_current_schema();
            let mut ids = EventIds::new(before, observed.len());
            for observed in observed {
                waiting -= observed.record.len();
                let mut frame = br#"{"type":"event","#.to_vec();
                if let Some(id) = ids.advance(observed.partition, observed.next) {
                    frame.extend_from_slice(format!(r#""id":"{id}","#).as_bytes());
                }
                frame.extend_from_slice(br#""event":"#);
                frame.extend_from_slice(&encode(observed)?.json);
                frame.push(b'}');
                out.send(frame, waiting).await?;
            }
            out.ping_if_due().await?;
        }
    }
}
