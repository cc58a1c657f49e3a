//! Polling consumers: `GET .../groups/{group}/next`, and `POST .../ack`, `nack` and `extend` with the events' tokens.

use std::fmt;
use std::iter::Enumerate;
use std::sync::Arc;
use std::time::Duration;
use std::vec::IntoIter;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::de::{DeserializeOwned, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tokio::time::Instant;
use weft_api::Problem;
use weft_api::checks::{self, ACK_RANGES_MAX};
use weft_broker::sessions::polled::{
    GroupName, QualifiedName, SettleAction, decode_event, read_acks, read_tokens, write_token,
};
use weft_cluster_registry::registry::names::shown;
use weft_formats::cloudevents::outputs::Outputs;
use weft_formats::cloudevents::{self, DeliveredEvent};
use weft_net::budget::MemoryBudget;
use weft_proto::v1::subscribe_request::Frame;
use weft_proto::v1::{Delivery, Error, ExtendFrame, NackFrame, OffsetRange, StartAt, SubscribeOpen};

use super::accept::DataFormat;
use super::observe::ENCODED_BYTES_MAX;
use super::{EventsState, json_body};
use crate::body::with_reservation;
use crate::cors::check_get;
use crate::request::{RequestContext, invalid};

/// The default and maximum number of events per response.
const EVENTS_DEFAULT: u32 = 1;
const EVENTS_MAX: u32 = 1_000;
/// The default and maximum time to wait for events.
const WAIT_DEFAULT: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Bytes of a nack's reason that are passed on. Each shard gets a copy, and stores no more than this.
const REASON_BYTES_MAX: usize = 1_024;

/// Returns the group's next events, each with its token. The list is empty if none arrive within `wait`.
pub(super) async fn next(
    State(node): State<EventsState>,
    method: Method,
    context: RequestContext,
) -> Result<Response, Problem> {
    if method == Method::GET {
        check_get(&context.headers)?;
    }
    context.check_parameters(&["accept", "filter", "max", "namespace", "start", "wait"])?;
    let accepted = DataFormat::for_consumer(&node, &context)?;
    let max = context.number("max", 1..=EVENTS_MAX)?.unwrap_or(EVENTS_DEFAULT) as usize;
    let wait = context.duration("wait", WAIT_MAX)?.unwrap_or(WAIT_DEFAULT);
    let open = open(&context)?;
    let polled = node.consumers.poll(&context.caller, open.clone(), max, Instant::now() + wait).await?;
    let warnings = node.sessions.warnings(&open);
    let mut body = DeliveriesBody {
        group: context.group(),
        topic: polled.topic,
        accepted,
        deliveries: polled.events.into_iter().enumerate(),
        memory: node.memory.clone(),
    };
    let first = body.next_chunk(br#"{"events":["#)?;
    if body.is_complete() {
        return Ok(with_warnings(json_body(first), &warnings));
    }
    // These events are already assigned to the client, so all must be sent. Encode the rest as the client reads.
    let rest = std::iter::from_fn(move || (!body.is_complete()).then(|| body.next_chunk(b"")));
    let chunks =
        std::iter::once(Ok(first)).chain(rest).map(|chunk| chunk.map_err(|problem| problem.json().to_string()));
    Ok(with_warnings(json_body(Body::from_stream(futures::stream::iter(chunks))), &warnings))
}

/// Adds a `weft-warning` header for each warning.
pub(super) fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    for warning in warnings {
        let printable = warning.replace(|c: char| !c.is_ascii() || c.is_ascii_control(), "?");
        if let Ok(value) = axum::http::HeaderValue::try_from(printable) {
            response.headers_mut().append("weft-warning", value);
        }
    }
    response
}

/// Encodes the response of [`next`] in chunks of bounded size.
struct DeliveriesBody {
    group: GroupName,
    topic: u32,
    accepted: DataFormat,
    deliveries: Enumerate<IntoIter<Delivery>>,
    memory: MemoryBudget,
}

impl DeliveriesBody {
    fn is_complete(&self) -> bool {
        self.deliveries.len() == 0
    }

    fn next_chunk(&mut self, prefix: &[u8]) -> Result<Bytes, Problem> {
        let mut chunk = prefix.to_vec();
        while chunk.len() < ENCODED_BYTES_MAX
            && let Some((index, delivery)) = self.deliveries.next()
        {
            chunk.extend_from_slice(if index == 0 { b"{" } else { b",{" });
            write(&self.group, self.topic, &delivery, &self.accepted, &mut chunk)?;
            chunk.push(b'}');
        }
        if self.is_complete() {
            chunk.extend_from_slice(b"]}");
        }
        with_reservation(chunk, self.memory.grant())
    }
}

/// Builds the subscription that a request specifies, without credit.
pub(super) fn open(context: &RequestContext) -> Result<SubscribeOpen, Problem> {
    let start = match context.get("start") {
        None | Some("earliest") => StartAt::Earliest,
        Some("latest") => StartAt::Now,
        Some(other) => return Err(invalid(format!("start is {}: use earliest or latest", shown(other)))),
    };
    let GroupName { topic: QualifiedName { namespace, name: topic }, name: group } = context.group();
    checks::name("group", &group)?;
    let filter = context.get("filter").unwrap_or_default().to_owned();
    Ok(SubscribeOpen { topic, namespace, group, start: start.into(), filter, ..SubscribeOpen::default() })
}

/// Writes a delivery as the JSON members `token` and `event`. `topic` is the ID of the group's topic.
pub(super) fn write(
    group: &GroupName,
    topic: u32,
    delivery: &Delivery,
    accepted: &DataFormat,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    // Names have no characters that JSON escapes.
    out.extend_from_slice(format!(r#""token":"{}","event":"#, write_token(group, topic, delivery)).as_bytes());
    let event = accepted.convert(decode_event(delivery.event.clone())?);
    let delivered = DeliveredEvent {
        namespace: &group.topic.namespace,
        topic: &group.topic.name,
        partition: delivery.partition,
        offset: delivery.offset,
        epoch: delivery.epoch,
        attempt: Some(delivery.attempt),
        event: &event,
    };
    cloudevents::write_json(&delivered, out);
    Ok(())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ack {
    #[serde(deserialize_with = "bounded_tokens")]
    pub(super) tokens: Vec<String>,
    /// The result for publishers that wait for this group with `ack=handled`.
    #[serde(default)]
    pub(super) result: String,
}

/// An ack that can have outputs. Older nodes reject the fields that they do not know, so they never ack without publishing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AckBody {
    #[serde(default, deserialize_with = "bounded_tokens")]
    tokens: Vec<String>,
    #[serde(default)]
    result: String,
    publish: Option<Outputs>,
    /// Several acks, instead of the other fields.
    acks: Option<Vec<AckWithOutputs>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AckWithOutputs {
    #[serde(deserialize_with = "bounded_tokens")]
    tokens: Vec<String>,
    #[serde(default)]
    result: String,
    #[serde(default)]
    publish: Outputs,
}

/// Acks events, and responds once the acks are committed.
pub(super) async fn ack(
    State(node): State<EventsState>,
    context: RequestContext,
    body: Body,
) -> Result<StatusCode, Problem> {
    let form = r#"{"tokens": ["..."], "result": "...", "publish": [{"topic": "...", "event": {...}}]}"#;
    let AckBody { tokens, result, publish, acks } = read(&node, body, form).await?;
    match (publish, acks) {
        (None, None) => {
            checks::ack_result(result.as_bytes())?;
            let result = Bytes::from(result);
            settle(&node, &context, &tokens, || SettleAction::Ack(result.clone())).await
        }
        (Some(publish), None) => ack_publish(&node, &context, vec![AckWithOutputs { tokens, result, publish }]).await,
        (None, Some(acks)) if tokens.is_empty() && result.is_empty() => ack_publish(&node, &context, acks).await,
        _ => Err(invalid("the body has `acks` and other members: move them into one of the acks")),
    }
}

async fn ack_publish(
    node: &EventsState,
    context: &RequestContext,
    acks: Vec<AckWithOutputs>,
) -> Result<StatusCode, Problem> {
    context.check_parameters(&["namespace"])?;
    let ((group, topic), acks) = read_acks(acks.into_iter().map(|ack| (ack.tokens, ack.publish.0, ack.result.into())))?;
    if group != context.group() {
        return Err(other_group(&group));
    }
    // The consumer is shared, so the outputs are authorized here, for this caller.
    let prepared = node.sessions.prepare_acks(&context.caller, &group.topic.namespace, acks).await;
    node.consumers.settle(&context.caller, &group, (topic, Vec::new()), SettleAction::AckPublish(prepared)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn other_group(other: &GroupName) -> Problem {
    let group = shown(&other.name);
    let topic = shown(&other.topic.name);
    invalid(format!("a token belongs to group {group} of topic {topic}: send it to that group"))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Nack {
    #[serde(deserialize_with = "bounded_tokens")]
    pub(super) tokens: Vec<String>,
    /// The minimum delay before redelivery. Defaults to the group's backoff.
    #[serde(default, rename = "delay", deserialize_with = "delay_ms")]
    delay_ms: u32,
    #[serde(default)]
    reason: String,
    /// Dead-letters the events instead of redelivering them.
    #[serde(default)]
    park: bool,
    /// Redelivers the events after `delay` without using an attempt.
    #[serde(default)]
    postpone: bool,
}

fn delay_ms<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    let delay: Option<Duration> = humantime_serde::deserialize(deserializer)?;
    u32::try_from(delay.unwrap_or_default().as_millis())
        .map_err(|_| serde::de::Error::custom("delay is too long: use at most 49 days"))
}

impl Nack {
    /// Builds the nack frame for `ranges`.
    pub(super) fn frame(&self, ranges: Vec<OffsetRange>) -> NackFrame {
        let delay_ms = self.delay_ms;
        let reason = self.reason[..self.reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned();
        NackFrame { ranges, delay_ms, reason, park: self.park, postpone: self.postpone, ..NackFrame::default() }
    }
}

/// Nacks events, so that they are redelivered or dead-lettered.
pub(super) async fn nack(
    State(node): State<EventsState>,
    context: RequestContext,
    body: Body,
) -> Result<StatusCode, Problem> {
    let form = r#"{"tokens": ["..."], "delay": "5s", "reason": "...", "park": false}"#;
    let nack = Arc::new(read::<Nack>(&node, body, form).await?);
    let frame = || {
        let nack = nack.clone();
        SettleAction::Update(Box::new(move |ranges| Frame::Nack(nack.frame(ranges))))
    };
    settle(&node, &context, &nack.tokens, frame).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Extend {
    #[serde(deserialize_with = "bounded_tokens")]
    pub(super) tokens: Vec<String>,
}

/// Restarts the ack deadline of events.
pub(super) async fn extend(
    State(node): State<EventsState>,
    context: RequestContext,
    body: Body,
) -> Result<StatusCode, Problem> {
    let Extend { tokens } = read(&node, body, r#"{"tokens": ["..."]}"#).await?;
    let frame = || SettleAction::Update(Box::new(|ranges| Frame::Extend(ExtendFrame { ranges })));
    settle(&node, &context, &tokens, frame).await
}

/// Applies `action` to the events that `tokens` identify. Returns the first error, but still settles the other events.
async fn settle(
    node: &EventsState,
    context: &RequestContext,
    tokens: &[String],
    action: impl Fn() -> SettleAction,
) -> Result<StatusCode, Problem> {
    context.check_parameters(&["namespace"])?;
    let target = context.group();
    let named = read_tokens(tokens)?;
    if named.is_empty() {
        return Err(invalid("the body contains no token: send the tokens of the events"));
    }
    if let Some((other, _)) = named.keys().find(|(group, _)| *group != target) {
        return Err(other_group(other));
    }
    let mut outcome = Ok(StatusCode::NO_CONTENT);
    for ((group, topic), positions) in named {
        let settled = node.consumers.settle(&context.caller, &group, (topic, positions), action()).await;
        outcome = outcome.and(settled.map(|()| StatusCode::NO_CONTENT).map_err(Problem::from));
    }
    outcome
}

async fn read<T: DeserializeOwned>(node: &EventsState, body: Body, form: &str) -> Result<T, Problem> {
    let body = node.read(body).await?;
    serde_json::from_slice(weft_common::text::without_bom(&body.bytes))
        .map_err(|error| invalid(format!("the body is not {form}: {error}")))
}

/// Reads at most one token more than a request may have, which is enough to reject it. Holding all tokens of a large body would take
/// many times its size.
pub(super) fn bounded_tokens<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct TokenList;

    impl<'de> Visitor<'de> for TokenList {
        type Value = Vec<String>;

        fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
            formatter.write_str("a list of tokens")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<String>, A::Error> {
            let mut tokens = Vec::new();
            while let Some(token) = list.next_element()? {
                tokens.push(token);
                if tokens.len() > ACK_RANGES_MAX {
                    while list.next_element::<IgnoredAny>()?.is_some() {}
                    break;
                }
            }
            Ok(tokens)
        }
    }

    deserializer.deserialize_seq(TokenList)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_of_a_nack_is_kept_or_rejected() {
        let parse = |delay: &str| serde_json::from_str::<Nack>(&format!(r#"{{"tokens": [], "delay": {delay}}}"#));
        assert_eq!(parse("null").map(|nack| nack.delay_ms).ok(), Some(0));
        assert_eq!(parse(r#""3d""#).map(|nack| nack.delay_ms).ok(), Some(259_200_000));
        assert!(parse(r#""50d""#).is_err_and(|error| error.to_string().contains("at most 49 days")));
    }

    #[test]
    fn excess_tokens_are_rejected_without_being_held() {
        let body = format!(r#"{{"tokens": [""{}], "result": "paid"}}"#, r#","""#.repeat(10 * ACK_RANGES_MAX));
        let ack: Ack = serde_json::from_str(&body).expect("valid JSON");
        assert_eq!((ack.tokens.len(), ack.result.as_str()), (ACK_RANGES_MAX + 1, "paid"));
        assert_eq!(read_tokens(&ack.tokens).expect_err("too many").limit, "ack_ranges_max");
    }
}
