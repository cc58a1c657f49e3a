//! `GET /v1/topics/{topic}/ws`: an observer over WebSocket, with one frame per event.

use std::convert::Infallible;

use axum::extract::State as With;
use axum::response::Response;
use tokio_util::sync::CancellationToken;
use weft_api::Problem;
use weft_broker::sessions::polled::PolledObserver;
use weft_proto::v1::StartAt;

use super::connection::{self, End, In, Out, Upgrade};
use crate::events::Events;
use crate::events::accept::Accepted;
use crate::events::documents::DocumentEncoder;
use crate::events::event_ids::EventIds;
use crate::events::observe::{SENT_BYTES_MAX, SENT_EVENTS_MAX};
use crate::events::start::{self, PARAMETERS};
use crate::request::RequestContext;

/// Answers what is wrong with a status; then the protocol changes.
pub(in crate::events) async fn observe(
    With(node): With<Events>,
    asked: RequestContext,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let upgrade = connection::wanted(upgrade)?;
    asked.takes(&PARAMETERS)?;
    let accepted = Accepted::of(&node, &asked)?;
    let open = start::open(&asked, StartAt::Now)?;
    let observer = PolledObserver::open(node.consumers.opener(), asked.caller.clone(), open).await?;
    let encoder = DocumentEncoder::new(&node, asked.topic(), observer.topic_id(), accepted);
    let sent = Sent { encoder, observer, stop: node.stop };
    let grant = node.memory.grant();
    Ok(upgrade.on_upgrade(move |socket| async move {
        let (mut out, heard) = connection::split(socket, grant);
        let Err(end) = tokio::select! {
            ended = sent.run(&mut out) => ended,
            ended = listen(heard) => ended,
        };
        out.close(end).await;
    }))
}

/// Returns when the client has gone. What it says means nothing here.
async fn listen(mut heard: In) -> Result<Infallible, End> {
    loop {
        heard.next().await?;
    }
}

/// What an observer is sent.
struct Sent {
    encoder: DocumentEncoder,
    observer: PolledObserver,
    stop: CancellationToken,
}

impl Sent {
    /// Sends events until the subscription ends, or the node leaves.
    async fn run(mut self, out: &mut Out) -> Result<Infallible, End> {
        loop {
            // What waits for a slow client waits in its session, under the session's limits.
            let before = self.observer.offsets().clone();
            let read = self.observer.read(SENT_EVENTS_MAX, SENT_BYTES_MAX, out.ping_at(), &self.stop);
            let seen = read.await?;
            if seen.is_empty() && self.stop.is_cancelled() {
                return Err(End::Leaving);
            }
            let mut waiting: usize = self.observer.bytes() + seen.iter().map(|seen| seen.record.len()).sum::<usize>();
            let encode = self.encoder.for_current_schema();
            let mut ids = EventIds::new(before, seen.len());
            for seen in seen {
                waiting -= seen.record.len();
                let mut frame = br#"{"type":"event","#.to_vec();
                if let Some(id) = ids.advance(seen.partition, seen.next) {
                    frame.extend_from_slice(format!(r#""id":"{id}","#).as_bytes());
                }
                frame.extend_from_slice(br#""event":"#);
                frame.extend_from_slice(&encode(seen)?.json);
                frame.push(b'}');
                out.send(frame, waiting).await?;
            }
            out.ping_if_due().await?;
        }
    }
}
