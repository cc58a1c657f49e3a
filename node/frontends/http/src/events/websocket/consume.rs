//! `GET /v1/topics/{topic}/groups/{group}/ws`: a group consumer over WebSocket.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use axum::extract::State as With;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{sleep, sleep_until, timeout};
use weft_api::{Problem, checks, error};
use weft_broker::sessions::polled::{
    DeliveryPosition, GroupName, SessionFrames, SessionRequests, SessionResponses, abandon, place, ranges, read_tokens,
};
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{
    AckAnswer, AckFrame, Delivery, ErrorCode, ExtendFrame, OffsetRange, SubscribeOpen, SubscribeRequest,
};

use super::connection::{self, CLOSE_TIMEOUT, End, In, Out, Upgrade};
use super::unacked::Held;
use crate::events::Events;
use crate::events::accept::Accepted;
use crate::events::consume::{self, Ack, Extend, Nack};
use crate::request::{RequestContext, invalid};

/// Events that may be with the client, not settled, where it names no number, and at most.
const CREDIT_DEFAULT: u32 = 100;
const CREDIT_MAX: u32 = 10_000;

/// Events whose ack deadline has passed are looked for so often.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// What a client says.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Told {
    Ack(Ack),
    Nack(Nack),
    Extend(Extend),
    /// Grants credit for more events.
    Credit {
        events: u32,
    },
}

/// Answers what is wrong with a status; then the protocol changes.
pub(in crate::events) async fn consume(
    With(node): With<Events>,
    asked: RequestContext,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let upgrade = connection::wanted(upgrade)?;
    asked.takes(&["accept", "credit", "filter", "namespace", "start"])?;
    let accepted = Accepted::of_consumer(&node, &asked)?;
    let credit = asked.number("credit", 1..=CREDIT_MAX)?.unwrap_or(CREDIT_DEFAULT);
    let open = SubscribeOpen { credit: credit.into(), ..consume::open(&asked)? };
    let (frames, opened) = SessionFrames::open(node.consumers.opener(), asked.caller.clone(), open).await?;
    let held = Held::new(Duration::from_millis(opened.ack_deadline_ms.into()));
    let topic = opened.topic.map_or(0, |topic| topic.id);
    let consumer = Consumer { group: asked.group(), topic, accepted, held };
    let grant = node.memory.grant();
    Ok(upgrade.on_upgrade(move |socket| async move {
        let (requests, mut responses) = frames.apart();
        let (mut out, heard) = connection::split(socket, grant);
        let (end, has_crashed) = consumer.serve(&mut out, heard, &requests, &mut responses).await;
        let leave = async move {
            if has_crashed {
                abandon(requests).await;
            }
        };
        tokio::join!(leave, out.close(end), async { while responses.recv().await.is_some() {} });
    }))
}

/// What is known of a client.
struct Consumer {
    group: GroupName,
    /// The id of the group's topic.
    topic: u32,
    accepted: Accepted,
    held: Held,
}

impl Consumer {
    /// Relays in both directions. Returns why that ended, and whether the client is at fault.
    async fn serve(
        &self,
        out: &mut Out,
        heard: In,
        requests: &SessionRequests,
        responses: &mut SessionResponses,
    ) -> (End, bool) {
        let mut listening = pin!(self.listen(heard, requests));
        let Err(end) = tokio::select! {
            ended = &mut listening => ended,
            Err(end) = self.send(out, responses) => match end {
                // The client's last acks and its close frame may still be unread.
                End::Gone => timeout(CLOSE_TIMEOUT, listening).await.unwrap_or(Err(End::Gone)),
                end => return (end, false),
            },
            ended = self.renew(requests) => ended,
        };
        let has_crashed = !matches!(end, End::Closed);
        (end, has_crashed)
    }

    /// Sends what the session has, until it ends.
    async fn send(&self, out: &mut Out, responses: &mut SessionResponses) -> Result<Infallible, End> {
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

    async fn deliver(&self, out: &mut Out, deliveries: &[Delivery]) -> Result<(), End> {
        let mut waiting: usize = deliveries.iter().map(|delivery| delivery.event.len()).sum();
        for delivery in deliveries {
            waiting -= delivery.event.len();
            let mut frame = br#"{"type":"event","#.to_vec();
            consume::write(&self.group, self.topic, delivery, &self.accepted, &mut frame)?;
            frame.push(b'}');
            self.held.give(place(delivery));
            out.send(frame, waiting).await?;
        }
        Ok(())
    }

    /// Has others take the place of events that the client has forgotten.
    async fn renew(&self, requests: &SessionRequests) -> Result<Infallible, End> {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            tell(requests, Request::Credit(self.held.expire())).await;
        }
    }

    /// Tells the session what the client says, until that is wrong. Who says more than the session takes waits.
    async fn listen(&self, mut heard: In, requests: &SessionRequests) -> Result<Infallible, End> {
        let mut acks = 0;
        loop {
            for request in self.read(&heard.next().await?, &mut acks)? {
                tell(requests, request).await;
            }
        }
    }

    /// What a client's frame is for the session. What is settled makes room for as many events.
    fn read(&self, text: &[u8], acks: &mut u64) -> Result<Vec<Request>, Problem> {
        const FORM: &str =
            r#"{"type": "ack" or "nack" or "extend", "tokens": ["..."]} or {"type": "credit", "events": 10}"#;
        let told = serde_json::from_slice(text).map_err(|wrong| invalid(format!("a frame is not {FORM}: {wrong}")))?;
        Ok(match told {
            Told::Ack(Ack { tokens, result }) => {
                checks::ack_result(result.as_bytes())?;
                let (ranges, room) = self.settle(&tokens)?;
                *acks += 1;
                vec![
                    Request::Ack(AckFrame { request_id: *acks, ranges, result: result.into(), continued: false }),
                    Request::Credit(room),
                ]
            }
            Told::Nack(nack) => {
                let (ranges, room) = self.settle(&nack.tokens)?;
                vec![Request::Nack(nack.frame(ranges)), Request::Credit(room)]
            }
            Told::Extend(Extend { tokens }) => {
                let places = self.places(&tokens)?;
                self.held.extend(&places);
                vec![Request::Extend(ExtendFrame { ranges: ranges(places) })]
            }
            Told::Credit { events } => vec![Request::Credit(events.into())],
        })
    }

    fn settle(&self, tokens: &[String]) -> Result<(Vec<OffsetRange>, u64), Problem> {
        let places = self.places(tokens)?;
        let room = self.held.settle(&places);
        Ok((ranges(places), room))
    }

    fn places(&self, tokens: &[String]) -> Result<Vec<DeliveryPosition>, Problem> {
        let mut named = read_tokens(tokens)?;
        let places = named.remove(&(self.group.clone(), self.topic)).filter(|_| named.is_empty());
        places.ok_or_else(|| {
            invalid("the frame has no token, or a token of another group: send the tokens of the events")
        })
    }
}

/// A session that has ended says why itself.
async fn tell(requests: &SessionRequests, frame: Request) {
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
        Consumer { group, topic: 3, accepted: Accepted::default(), held: Held::new(Duration::from_secs(30)) }
    }

    #[test]
    fn frames_are_those_of_a_session() {
        let delivery = Delivery { partition: 1, epoch: 2, offset: 7, dispatch: 3, ..Delivery::default() };
        let consumer = consumer("billing");
        let token = write_token(&consumer.group, consumer.topic, &delivery);
        let ranges = vec![OffsetRange { partition: 1, epoch: 2, first: 7, last: 7, dispatch: 3 }];
        let mut acks = 0;
        let mut read = |text: String| consumer.read(text.as_bytes(), &mut acks);
        consumer.held.give(place(&delivery));
        // Said twice, it makes room once.
        for (number, room) in [(1, 1), (2, 0)] {
            let ack = AckFrame { request_id: number, ranges: ranges.clone(), result: "paid".into(), continued: false };
            let found = read(format!(r#"{{"type": "ack", "tokens": ["{token}"], "result": "paid"}}"#));
            assert_eq!(found.ok(), Some(vec![Request::Ack(ack), Request::Credit(room)]));
        }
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
