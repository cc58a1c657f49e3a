//! `GET /v1/topics/{topic}/groups/{group}/ws`: a group consumer over WebSocket.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::{sleep, sleep_until, timeout};
use weft_api::{Problem, checks, error};
use weft_broker::sessions::polled::{
    DeliveryPosition, GroupName, SessionFrames, SessionRequests, SessionResponses, abandon, delivery_position, ranges,
    read_tokens,
};
use weft_formats::cloudevents::outputs::Outputs;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{
    AckAnswer, AckFrame, AckPublish, AckPublishFrame, Claims, Delivery, ErrorCode, ExtendFrame, OffsetRange,
    SubscribeOpen, SubscribeRequest,
};

use super::connection::{self, CLOSE_TIMEOUT, CloseReason, FrameReader, FrameWriter, Upgrade};
use super::unacked::UnackedEvents;
use crate::events::EventsState;
use crate::events::accept::DataFormat;
use crate::events::consume::{self, Ack, Extend, Nack};
use crate::request::{RequestContext, invalid};

/// The default and maximum number of unsettled events that a client may hold.
const CREDIT_DEFAULT: u32 = 100;
const CREDIT_MAX: u32 = 10_000;

/// The interval between checks for events whose ack deadline has passed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// A frame from the client.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum ClientFrame {
    Ack(Ack),
    Nack(Nack),
    Extend(Extend),
    /// Grants credit for more events.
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
    let open = SubscribeOpen { credit: credit.into(), claims: Some(Claims::default()), ..consume::open(&context)? };
    let (frames, opened) = SessionFrames::open(node.consumers.opener(), context.caller.clone(), open).await?;
    let held = UnackedEvents::new(Duration::from_millis(opened.ack_deadline_ms.into()));
    let topic = opened.topic.map_or(0, |topic| topic.id);
    let consumer = Consumer { group: context.group(), topic, accepted, unacked: held };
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
    unacked: UnackedEvents,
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
            ended = self.reclaim_credit(requests) => ended,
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
            self.unacked.record_delivery(delivery_position(delivery));
            out.send(frame, waiting).await?;
        }
        Ok(())
    }

    /// Periodically returns the credit of events whose ack deadline has passed, so that a client that never settles
    /// them does not stall.
    async fn reclaim_credit(&self, requests: &SessionRequests) -> Result<Infallible, CloseReason> {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            send_to_session(requests, Request::Credit(self.unacked.expire())).await;
        }
    }

    /// Forwards the client's frames to the session, until one is invalid or the connection closes. A full session queue
    /// applies backpressure.
    async fn listen(&self, mut reader: FrameReader, requests: &SessionRequests) -> Result<Infallible, CloseReason> {
        let mut acks = 0;
        loop {
            for request in self.read(&reader.next().await?, &mut acks)? {
                send_to_session(requests, request).await;
            }
        }
    }

    /// Converts a client's frame into requests for the session. Each settled event returns one credit.
    fn read(&self, text: &[u8], acks: &mut u64) -> Result<Vec<Request>, Problem> {
        const FORM: &str =
            r#"{"type": "ack" or "nack" or "extend", "tokens": ["..."]} or {"type": "credit", "events": 10}"#;
        let malformed = |error: serde_json::Error| invalid(format!("a frame is not {FORM}: {error}"));
        if serde_json::from_slice(text).is_ok_and(|probe: OutputsProbe| probe.publish.is_some()) {
            let AckWithOutputs { r#type, tokens, result, publish } = serde_json::from_slice(text).map_err(malformed)?;
            if r#type != "ack" {
                return Err(invalid("only an ack can have `publish`"));
            }
            let (ranges, credit) = self.settle(&tokens)?;
            *acks += 1;
            let ack = AckPublish { ranges, outputs: publish.0, result: result.into() };
            let frame = AckPublishFrame { request_id: *acks, acks: vec![ack] };
            return Ok(vec![Request::AckPublish(frame), Request::Credit(credit)]);
        }
        let frame = serde_json::from_slice(text).map_err(malformed)?;
        Ok(match frame {
            ClientFrame::Ack(Ack { tokens, result }) => {
                checks::ack_result(result.as_bytes())?;
                let (ranges, credit) = self.settle(&tokens)?;
                *acks += 1;
                vec![
                    Request::Ack(AckFrame { request_id: *acks, ranges, result: result.into(), continued: false }),
                    Request::Credit(credit),
                ]
            }
            ClientFrame::Nack(nack) => {
                let (ranges, credit) = self.settle(&nack.tokens)?;
                vec![Request::Nack(nack.frame(ranges)), Request::Credit(credit)]
            }
            ClientFrame::Extend(Extend { tokens }) => {
                let positions = self.positions(&tokens)?;
                self.unacked.extend(&positions);
                vec![Request::Extend(ExtendFrame { ranges: ranges(positions) })]
            }
            ClientFrame::Credit { events } => vec![Request::Credit(events.into())],
        })
    }

    fn settle(&self, tokens: &[String]) -> Result<(Vec<OffsetRange>, u64), Problem> {
        let positions = self.positions(tokens)?;
        let credit = self.unacked.settle(&positions);
        Ok((ranges(positions), credit))
    }

    fn positions(&self, tokens: &[String]) -> Result<Vec<DeliveryPosition>, Problem> {
        let mut named = read_tokens(tokens)?;
        let positions = named.remove(&(self.group.clone(), self.topic)).filter(|_| named.is_empty());
        positions.ok_or_else(|| {
            invalid("the frame has no token, or a token of another group: send the tokens of the events")
        })
    }
}

/// Sends `frame` to the session, unless it grants no credit. Failure is ignored, because an ended session reports its
/// error on the response channel.
async fn send_to_session(requests: &SessionRequests, frame: Request) {
    if frame != Request::Credit(0) {
        let _ = requests.send(Ok(SubscribeRequest { frame: Some(frame) })).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_broker::sessions::polled::{QualifiedName, write_token};

    fn consumer(name: &str) -> Consumer {
        let topic = QualifiedName { namespace: "default".into(), name: "orders".into() };
        let group = GroupName { topic, name: name.into() };
        Consumer {
            group,
            topic: 3,
            accepted: DataFormat::default(),
            unacked: UnackedEvents::new(Duration::from_secs(30)),
        }
    }

    #[test]
    fn converts_client_frames_to_session_requests() {
        let delivery = Delivery { partition: 1, epoch: 2, offset: 7, dispatch: 3, ..Delivery::default() };
        let consumer = consumer("billing");
        let token = write_token(&consumer.group, consumer.topic, &delivery);
        let ranges = vec![OffsetRange { partition: 1, epoch: 2, first: 7, last: 7, dispatch: 3 }];
        let mut acks = 0;
        let mut read = |text: String| consumer.read(text.as_bytes(), &mut acks);
        consumer.unacked.record_delivery(delivery_position(&delivery));
        // A repeated ack returns no further credit.
        for (number, credit) in [(1, 1), (2, 0)] {
            let ack = AckFrame { request_id: number, ranges: ranges.clone(), result: "paid".into(), continued: false };
            let found = read(format!(r#"{{"type": "ack", "tokens": ["{token}"], "result": "paid"}}"#));
            assert_eq!(found.ok(), Some(vec![Request::Ack(ack), Request::Credit(credit)]));
        }
        let output = r#"{"topic": "t", "event": {"specversion": "1.0", "id": "1", "source": "/s", "type": "x"}}"#;
        let found = read(format!(r#"{{"type": "ack", "tokens": ["{token}"], "publish": [{output}]}}"#));
        let has_output =
            matches!(found.as_deref(), Ok([Request::AckPublish(frame), _]) if frame.acks[0].outputs.len() == 1);
        assert!(has_output, "{found:?}");
        assert!(read(format!(r#"{{"type": "nack", "tokens": ["{token}"], "publish": []}}"#)).is_err());
        let found = read(format!(r#"{{"type": "extend", "tokens": ["{token}"]}}"#));
        assert_eq!(found.ok(), Some(vec![Request::Extend(ExtendFrame { ranges })]));
        let found = read(format!(r#"{{"type": "nack", "tokens": ["{token}"], "delay": "5s", "park": true}}"#));
        let nacked = matches!(found.as_deref(), Ok([Request::Nack(nack), _]) if nack.delay_ms == 5_000 && nack.park);
        assert!(nacked, "{found:?}");
        assert_eq!(read(r#"{"type": "credit", "events": 5}"#.into()).ok(), Some(vec![Request::Credit(5)]));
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
            let _ = consumer.read(input, &mut 0);
        });
    }
}
