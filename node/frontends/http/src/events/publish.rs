//! `POST /v1/topics/{topic}/events`: publishes CloudEvents or an arbitrary body.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG};
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use weft_api::checks::{self, PUBLISH_EVENTS_MAX};
use weft_api::{Problem, error, over};
use weft_broker::sessions::polled::QualifiedName;
use weft_cluster_registry::registry::names::shown;
use weft_formats::cloudevents::{self, CloudEventError, JSON_BATCH};
use weft_proto::v1::{Ack, ErrorCode, Event, Handled, HandledAs, PublishRequest, Receipt, publish_result};

use super::{EventsState, json_of, keys};
use crate::request::{RequestContext, invalid};

/// The longest that a client may have its request wait.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Publishes the events in the body, and responds with their receipts.
pub(super) async fn publish(
    State(node): State<EventsState>,
    context: RequestContext,
    body: Body,
) -> Result<Response, Problem> {
    context.check_parameters(&["ack", "groups", "namespace", "timeout"])?;
    let ack = ack(context.get("ack"))?;
    let timeout = context.duration("timeout", TIMEOUT_MAX)?;
    let groups = context.get("groups").unwrap_or_default().split(',').filter(|name| !name.is_empty());
    let condition = keys::condition(&context.headers)?;
    context.check_encoding()?;
    let body = node.read(body).await?;
    let media_type = context.header(CONTENT_TYPE).split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_batch = media_type == JSON_BATCH;
    let is_json = media_type.ends_with("/json") || media_type.ends_with("+json");
    let bytes =
        if is_json { body.bytes.slice_ref(weft_common::text::without_bom(&body.bytes)) } else { body.bytes.clone() };
    let mut events = cloudevents::read(&context.headers, bytes).map_err(unreadable)?;
    fill_from_headers(&context.headers, &mut events)?;

    let QualifiedName { namespace, name: topic } = context.topic();
    let handled = timeout.filter(|_| ack == Ack::Handled).map(|timeout| u32::try_from(timeout.as_millis()));
    let request = PublishRequest {
        topic,
        namespace,
        ack: ack.into(),
        events,
        groups: groups.map(str::to_owned).collect(),
        handled_timeout_ms: handled.map_or(0, |ms| ms.unwrap_or(u32::MAX)),
        condition,
    };
    let published = node.sessions.publish(context.caller, request, timeout).await?;
    let results: Vec<Result<Value, Problem>> = published.results.into_iter().map(|it| result(it.result)).collect();
    let new_offset = condition.and_then(|_| results.first()?.as_ref().ok()?["offset"].as_u64());
    let mut response = build_response(results, is_batch, ack)?;
    response.headers_mut().extend(new_offset.map(|offset| (ETAG, keys::entity_tag(offset))));
    Ok(response)
}

/// Gives events without a key the value of `weft-key`, and events without an ID the value of `Idempotency-Key`.
fn fill_from_headers(headers: &HeaderMap, events: &mut [Event]) -> Result<(), Problem> {
    let key = Bytes::copy_from_slice(single_header(headers, "weft-key")?);
    checks::header_key(&key)?;
    let has_key_attribute = headers.contains_key("ce-partitionkey") || headers.contains_key("ce-weftkeybase64");
    let id = str::from_utf8(single_header(headers, "idempotency-key")?);
    let id = id.map_err(|_| invalid("the header idempotency-key is not UTF-8: send text, such as a UUID"))?;
    // The header is specified as a quoted string, but most clients omit the quotes.
    let id = id.strip_prefix('"').and_then(|id| id.strip_suffix('"')).unwrap_or(id);
    for event in events {
        if has_key_attribute {
            checks::header_key(&event.key)?;
        }
        if event.key.is_empty() {
            event.key = key.clone();
        }
        if event.id.is_empty() {
            event.id = id.to_owned();
        }
    }
    Ok(())
}

/// The value of a header, or nothing if it is absent.
fn single_header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a [u8], Problem> {
    let mut values = headers.get_all(name).into_iter();
    let first = values.next().map(|value| value.as_bytes()).unwrap_or_default();
    match values.next() {
        None => Ok(first),
        Some(_) => Err(invalid(format!("the header {name} appears twice: send it once"))),
    }
}

/// Builds the response: the receipt or problem of a single event, or one result per event of a batch. A batch with any
/// failure gets an error status, because many clients check nothing else.
fn build_response(results: Vec<Result<Value, Problem>>, is_batch: bool, ack: Ack) -> Result<Response, Problem> {
    let is_timed_out = results.iter().flatten().any(|receipt| is_unhandled(receipt, ack));
    if !is_batch {
        let none = || Err(error(ErrorCode::Internal, "the publish has no outcome").into());
        let receipt = results.into_iter().next().unwrap_or_else(none)?;
        return Ok(if is_timed_out { unhandled_response("receipt", receipt) } else { json_of(&receipt) });
    }
    let failed = results.iter().find_map(|result| result.as_ref().err()).cloned();
    let each = |result: &Result<Value, Problem>| match result {
        Ok(receipt) => json!({ "receipt": receipt }),
        Err(problem) => json!({ "error": problem.json() }),
    };
    let results: Vec<Value> = results.iter().map(each).collect();
    Ok(match failed {
        None if is_timed_out => unhandled_response("results", results.into()),
        None => json_of(&json!({ "results": results })),
        Some(problem) => problem.with_results(results).into_response(),
    })
}

/// Returns whether a request for `ack` has stopped waiting before the groups handled the event of this JSON receipt.
pub(crate) fn is_unhandled(receipt: &Value, ack: Ack) -> bool {
    ack == Ack::Handled && receipt["ack"] != "handled"
}

/// Builds the problem of a request that has stopped waiting for groups. Its member `name` describes what was stored.
pub(crate) fn unhandled_response(name: &str, stored: Value) -> Response {
    let message = "the event is stored and will still be delivered, but not all groups have handled it in time: \
                   check their consumers, or raise timeout";
    let problem = Problem::from(error(ErrorCode::Deadline, message));
    let mut body = problem.json();
    body[name] = stored;
    problem.into_response().map(|_| Body::from(body.to_string()))
}

/// Parses the `ack` query parameter.
pub(crate) fn ack(named: Option<&str>) -> Result<Ack, Problem> {
    match named {
        None => Ok(Ack::Unspecified),
        Some("accepted") => Ok(Ack::Accepted),
        Some("committed") => Ok(Ack::Committed),
        Some("handled") => Ok(Ack::Handled),
        Some(other) => Err(invalid(format!("ack is {}: use accepted, committed or handled", shown(other)))),
    }
}

fn unreadable(error: CloudEventError) -> Problem {
    let message = error.to_string();
    match error {
        CloudEventError::MediaType(_) => Problem::from_http_status(StatusCode::UNSUPPORTED_MEDIA_TYPE, message),
        CloudEventError::TooMany => {
            over(ErrorCode::TooLarge, "publish_events_max", PUBLISH_EVENTS_MAX as u64, message).into()
        }
        _ => invalid(message),
    }
}

fn result(result: Option<publish_result::Result>) -> Result<Value, Problem> {
    match result {
        Some(publish_result::Result::Receipt(it)) => Ok(receipt(&it)),
        Some(publish_result::Result::Error(error)) => Err(error.into()),
        None => Err(error(ErrorCode::Internal, "the event has no outcome").into()),
    }
}

/// Converts a receipt to JSON, omitting fields that do not apply.
pub(crate) fn receipt(receipt: &Receipt) -> Value {
    let lower = |name: &str, prefix: &str| name.strip_prefix(prefix).unwrap_or(name).to_ascii_lowercase();
    let mut object = json!({
        "partition": receipt.partition,
        "epoch": receipt.epoch,
        "ack": lower(receipt.ack().as_str_name(), "ACK_"),
    });
    let mut add = |name: &str, value: Option<Value>| {
        if let Some(value) = value {
            object[name] = value;
        }
    };
    let some = |list: &[String]| (!list.is_empty()).then(|| json!(list));
    add("offset", receipt.offset.map(Value::from));
    add("ticket", receipt.ticket.map(Value::from));
    add("duplicate", receipt.duplicate.then_some(Value::Bool(true)));
    add("fsynced_nodes", some(&receipt.fsynced_nodes));
    add("fsynced_zones", some(&receipt.fsynced_zones));
    let handled = |it: &Handled| {
        let outcome = HandledAs::try_from(it.outcome).unwrap_or_default();
        let mut object = json!({ "group": it.group, "outcome": lower(outcome.as_str_name(), "HANDLED_AS_") });
        match std::str::from_utf8(&it.result) {
            Ok("") => {}
            Ok(text) => object["result"] = text.into(),
            Err(_) => object["result_base64"] = STANDARD.encode(&it.result).into(),
        }
        if !it.reason.is_empty() {
            object["reason"] = it.reason.as_str().into();
        }
        object
    };
    add("handled", (!receipt.handled.is_empty()).then(|| receipt.handled.iter().map(handled).collect()));
    object
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn respond(acks: &[&str], is_batch: bool, ack: Ack) -> (u16, Value) {
        let results = acks.iter().map(|ack| Ok(json!({ "ack": ack }))).collect();
        let (head, body) = build_response(results, is_batch, ack).expect("a response").into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        (head.status.as_u16(), serde_json::from_slice(&body).expect("JSON"))
    }

    #[tokio::test]
    async fn unhandled_event_fails_with_its_receipt() {
        let (status, problem) = respond(&["committed"], false, Ack::Handled).await;
        assert_eq!((status, &problem["code"]), (504, &json!("DEADLINE")));
        assert_eq!(problem["receipt"]["ack"], "committed");

        let (status, problem) = respond(&["handled", "committed"], true, Ack::Handled).await;
        assert_eq!((status, &problem["results"][0]["receipt"]["ack"]), (504, &json!("handled")));

        assert_eq!(respond(&["handled"], false, Ack::Handled).await.0, 200);
        assert_eq!(respond(&["committed"], true, Ack::Unspecified).await.0, 200);
    }
}
