//! `GET /v1/topics/{topic}/groups/{group}/ws`: a group consumer over WebSocket.

use std::convert::Infallible;
use std::pin::pin;

use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{sleep_until, timeout};
use weft_api::{Problem, checks, error};
use weft_broker::sessions::polled::{
    ClientKind, GroupName, SessionFrames, SessionRequests, SessionResponses, abandon, ranges, read_tokens,
};
use weft_formats::cloudevents::outputs::Outputs;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{
    AckAnswer, AckFrame, AckPublish, AckPublishFrame, Claims, Delivery, ErrorCode, ExtendFrame, OffsetRange,
    SubscribeOpen, SubscribeRequest,
};

use super::connection::{self, CLOSE_TIMEOUT, CloseReason, FrameReader, FrameWriter, Upgrade};
use crate::events::EventsState;
use crate::events::accept::DataFormat;
use crate::events::consume::{self, Ack, Extend, Nack};
use crate::request::{RequestContext, invalid};

/// The default and maximum number of unsettled events that a client may hold.
const CREDIT_DEFAULT: u32 = 100;
const CREDIT_MAX: u32 = 10_000;

/// A frame from the client.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ClientFrame {
    Ack(Ack),
    Nack(Nack),
    Extend(Extend),
    /// Raises the number of unsettled events that the client may hold.
    Credit {
        events: u32,
    },
}

/// Tells an ack with outputs from other frames. It cannot be a [`ClientFrame`], because a tagged enum does not preserve event data.
#[derive(Deserialize)]
struct OutputsProbe {
    publish: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AckWithOutputs {
    r#type: String,
    #[serde(deserialize_with = "consume::bounded_tokens")]
    tokens: Vec<String>,
    #[serde(default)]
    result: String,
    publish: Outputs,
}

/// Opens the subscription and upgrades the connection. Errors before the upgrade are returned as HTTP statuses.
pub(in crate::events) async fn consume(
    State(node): State<EventsState>,
    context: RequestContext,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let upgrade = connection::require_upgrade(upgrade)?;
    context.check_parameters(&["accept", "credit", "filter", "namespace", "start"])?;
    let accepted = DataFormat::for_consumer(&node, &context)?;
    let credit = context.number("credit", 1..=CREDIT_MAX)?.unwrap_or(CREDIT_DEFAULT);
    let open = SubscribeOpen { window: Some(credit), claims: Some(Claims::default()), ..consume::open(&context)? };
    let (frames, opened) =
        SessionFrames::open_for(node.consumers.opener(), context.caller.clone(), open, ClientKind::Streaming).await?;
    let topic = opened.topic.map_or(0, |topic| topic.id);
    let consumer = Consumer { group: context.group(), topic, accepted, credit };
    let grant = node.memory.grant();
    let response = upgrade.on_upgrade(move |socket| async move {
        let (requests, mut responses) = frames.into_channels();
        let (mut out, reader) = connection::split(socket, grant);
        let (end, has_crashed) = consumer.relay(&mut out, reader, &requests, &mut responses).await;
        let leave = async move {
            if has_crashed {
                abandon(requests).await;
            }
        };
        tokio::join!(leave, out.close(end), async { while responses.recv().await.is_some() {} });
    });
    Ok(consume::with_warnings(response, &opened.warnings))
}

/// The state of one WebSocket consumer.
struct Consumer {
    group: GroupName,
    /// The id of the group's topic.
    topic: u32,
    accepted: DataFormat,
    /// The initial number of unsettled events that the client may hold.
    credit: u32,
}

/// What the client's frames have changed so far.
struct FrameCounts {
    acks: u64,
    credit: u32,
}

impl Consumer {
    /// Relays in both directions. Returns why that ended, and whether the client is at fault.
    async fn relay(
        &self,
        out: &mut FrameWriter,
        reader: FrameReader,
        requests: &SessionRequests,
        responses: &mut SessionResponses,
    ) -> (CloseReason, bool) {
        let mut listening = pin!(self.listen(reader, requests));
        let Err(end) = tokio::select! {
            ended = &mut listening => ended,
            Err(end) = self.send(out, responses) => match end {
                // The client's last acks and its close frame may still be unread.
                CloseReason::Gone => timeout(CLOSE_TIMEOUT, listening).await.unwrap_or(Err(CloseReason::Gone)),
                end => return (end, false),
            },
        };
        let has_crashed = !matches!(end, CloseReason::Closed);
        (end, has_crashed)
    }

    /// Forwards the session's deliveries and ack results to the client, until either fails.
    async fn send(&self, out: &mut FrameWriter, responses: &mut SessionResponses) -> Result<Infallible, CloseReason> {
        loop {
            let response = tokio::select! {
                biased;
                () = sleep_until(out.ping_at()) => {
                    out.ping_if_due().await?;
                    continue;
                }
                response = responses.recv() => response,
            };
            let ended = || error(ErrorCode::NotReady, "the subscription has ended: subscribe again");
            match response.ok_or_else(ended)??.frame {
                Some(Frame::Deliveries(frame)) => self.deliver(out, &frame.deliveries).await?,
                Some(Frame::Ack(AckAnswer { request_id, refused })) => {
                    let refused = refused.into_iter().filter_map(|refusal| refusal.error);
                    let refused: Vec<_> = refused.map(|error| Problem::from(error).json()).collect();
                    let acked = json!({"type": "acked", "ack": request_id, "refused": refused});
                    out.send(acked.to_string().into(), 0).await?;
                }
                Some(Frame::Cancelled(job)) => {
                    let cancelled = json!({"type": "cancelled", "partition": job.partition, "offset": job.offset});
                    out.send(cancelled.to_string().into(), 0).await?;
                }
                _ => {}
            }
        }
    }

    async fn deliver(&self, out: &mut FrameWriter, deliveries: &[Delivery]) -> Result<(), CloseReason> {
        let mut waiting: usize = deliveries.iter().map(|delivery| delivery.event.len()).sum();
        for delivery in deliveries {
            waiting -= delivery.event.len();
            let mut frame = br#"{"type":"event","#.to_vec();
            consume::write(&self.group, self.topic, delivery, &self.accepted, &mut frame)?;
            frame.push(b'}');
            out.send(frame, waiting).await?;
        }
        Ok(())
    }

    /// Forwards the client's frames to the session, until one is invalid or the connection closes. A full session queue
    /// applies backpressure.
    async fn listen(&self, mut reader: FrameReader, requests: &SessionRequests) -> Result<Infallible, CloseReason> {
        let mut counts = FrameCounts { acks: 0, credit: self.credit };
        loop {
            let frame = Some(self.read(&reader.next().await?, &mut counts)?);
            // A session that has ended reports its error on the response channel.
            let _ = requests.send(Ok(SubscribeRequest { frame })).await;
        }
    }

    /// Converts a client's frame into a request for the session.
    fn read(&self, text: &[u8], counts: &mut FrameCounts) -> Result<Request, Problem> {
        const FORM: &str =
            r#"{"type": "ack" or "nack" or "extend", "tokens": ["..."]} or {"type": "credit", "events": 10}"#;
        let malformed = |error: serde_json::Error| invalid(format!("a frame is not {FORM}: {error}"));
        if serde_json::from_slice(text).is_ok_and(|probe: OutputsProbe| probe.publish.is_some()) {
            let AckWithOutputs { r#type, tokens, result, publish } = serde_json::from_slice(text).map_err(malformed)?;
            if r#type != "ack" {
                return Err(invalid("only an ack can have `publish`"));
            }
            let ack = AckPublish { ranges: self.ranges(&tokens)?, outputs: publish.0, result: result.into() };
            counts.acks += 1;
            return Ok(Request::AckPublish(AckPublishFrame { request_id: counts.acks, acks: vec![ack] }));
        }
        let frame = serde_json::from_slice(text).map_err(malformed)?;
        Ok(match frame {
            ClientFrame::Ack(Ack { tokens, result }) => {
                checks::ack_result(result.as_bytes())?;
                let ranges = self.ranges(&tokens)?;
                counts.acks += 1;
                Request::Ack(AckFrame { request_id: counts.acks, ranges, result: result.into(), continued: false })
            }
            ClientFrame::Nack(nack) => {
                let ranges = self.ranges(&nack.tokens)?;
                Request::Nack(nack.frame(ranges))
            }
            ClientFrame::Extend(Extend { tokens }) => Request::Extend(ExtendFrame { ranges: self.ranges(&tokens)? }),
            ClientFrame::Credit { events } => {
                counts.credit = counts.credit.saturating_add(events).min(CREDIT_MAX);
                Request::Window(counts.credit)
            }
        })
    }

    fn ranges(&self, tokens: &[String]) -> Result<Vec<OffsetRange>, Problem> {
        let mut named = read_tokens(tokens)?;
        let positions = named.remove(&(self.group.clone(), self.topic)).filter(|_| named.is_empty());
        positions.map(ranges).ok_or_else(|| {
            invalid("the frame has no token, or a token of another group: send the tokens of the events")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_broker::sessions::polled::{QualifiedName, write_token};

    fn consumer(name: &str) -> Consumer {
        let topic = QualifiedName { namespace: "default".into(), name: "orders".into() };
        let group = GroupName { topic, name: name.into() };
        Consumer { group, topic: 3, accepted: DataFormat::default(), credit: 1 }
    }

    #[test]
    fn converts_client_frames_to_session_requests() {
        let delivery = Delivery { partition: 1, epoch: 2, offset: 7, dispatch: 3, ..Delivery::default() };
        let consumer = consumer("billing");
        let token = write_token(&consumer.group, consumer.topic, &delivery);
        let ranges = vec![OffsetRange { partition: 1, epoch: 2, first: 7, last: 7, dispatch: 3 }];
        let mut counts = FrameCounts { acks: 0, credit: 1 };
        let mut read = |text: String| consumer.read(text.as_bytes(), &mut counts);
        for number in [1, 2] {
            let ack = AckFrame { request_id: number, ranges: ranges.clone(), result: "paid".into(), continued: false };
            let found = read(format!(r#"{{"type": "ack", "tokens": ["{token}"], "result": "paid"}}"#));
            assert_eq!(found.ok(), Some(Request::Ack(ack)));
        }
        let output = r#"{"topic": "t", "event": {"specversion": "1.0", "id": "1", "source": "/s", "type": "x"}}"#;
        let found = read(format!(r#"{{"type": "ack", "tokens": ["{token}"], "publish": [{output}]}}"#));
        let has_output = matches!(&found, Ok(Request::AckPublish(frame)) if frame.acks[0].outputs.len() == 1);
        assert!(has_output, "{found:?}");
        assert!(read(format!(r#"{{"type": "nack", "tokens": ["{token}"], "publish": []}}"#)).is_err());
        let found = read(format!(r#"{{"type": "extend", "tokens": ["{token}"]}}"#));
        assert_eq!(found.ok(), Some(Request::Extend(ExtendFrame { ranges })));
        let found = read(format!(r#"{{"type": "nack", "tokens": ["{token}"], "delay": "5s", "park": true}}"#));
        let nacked = matches!(&found, Ok(Request::Nack(nack)) if nack.delay_ms == 5_000 && nack.park);
        assert!(nacked, "{found:?}");
        assert_eq!(read(r#"{"type": "credit", "events": 5}"#.into()).ok(), Some(Request::Window(6)));
        let other = write_token(&self::consumer("stock").group, 3, &delivery);
        for wrong in [
            String::new(),
            r#"{"type": "ack", "tokens": []}"#.into(),
            r#"{"type": "ack", "token": "x"}"#.into(),
            r#"{"type": "park"}"#.into(),
            format!(r#"{{"type": "nack", "tokens": ["{token}", "{other}"]}}"#),
        ] {
            assert!(read(wrong.clone()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn fuzz_frames_of_clients() {
        let seeds = [
            r#"{"type":"ack","tokens":["default/orders/billing/3.1.2.7"],"result":"x"}"#,
            r#"{"type":"nack","tokens":[],"delay":"5s","park":true}"#,
            r#"{"type":"credit","events":5}"#,
        ];
        let consumer = consumer("billing");
        weft_fuzz::run(&seeds.map(|seed| seed.as_bytes().to_vec()), |input| {
            let _ = consumer.read(input, &mut FrameCounts { acks: 0, credit: 1 });
        });
    }
}
