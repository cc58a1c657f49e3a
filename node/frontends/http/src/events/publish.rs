//! `POST /v1/topics/{topic}/events`: publishes CloudEvents or an arbitrary body.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State as With;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde_json::{Value, json};
use weft_api::checks::PUBLISH_EVENTS_MAX;
use weft_api::{Problem, error, over};
use weft_broker::sessions::polled::QualifiedName;
use weft_cluster::registry::names::shown;
use weft_formats::cloudevents::{self, JSON_BATCH, Unreadable};
use weft_proto::v1::{Ack, ErrorCode, Handled, HandledAs, PublishRequest, Receipt, publish_result};

use super::{Events, json_of};
use crate::request::{RequestContext, invalid};

/// The longest that a client may have its request wait.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// Publishes what the body holds, and answers when it has the receipts.
pub(super) async fn publish(With(node): With<Events>, asked: RequestContext, body: Body) -> Result<Response, Problem> {
    asked.takes(&["ack", "groups", "namespace", "timeout"])?;
    let ack = ack(asked.get("ack"))?;
    let timeout = asked.duration("timeout", TIMEOUT_MAX)?;
    let groups = asked.get("groups").unwrap_or_default().split(',').filter(|name| !name.is_empty());
    asked.check_encoding()?;
    let body = node.read(body).await?;
    let events = cloudevents::read(&asked.headers, body.bytes.clone()).map_err(unreadable)?;
    let QualifiedName { namespace, name: topic } = asked.topic();
    let handled = timeout.filter(|_| ack == Ack::Handled).map(|timeout| u32::try_from(timeout.as_millis()));
    let request = PublishRequest {
        topic,
        namespace,
        ack: ack.into(),
        events,
        groups: groups.map(str::to_owned).collect(),
        handled_timeout_ms: handled.map_or(0, |ms| ms.unwrap_or(u32::MAX)),
    };
    let is_batch = asked.header(CONTENT_TYPE).to_ascii_lowercase().starts_with(JSON_BATCH);
    let published = node.sessions.publish(asked.caller, request, timeout).await?;
    let results: Vec<Result<Value, Problem>> = published.results.into_iter().map(|it| result(it.result)).collect();
    answer(results, is_batch)
}

/// One event has its receipt or its problem; a batch has a result for each. If any has failed, the answer says so with its status,
/// since many clients look at nothing else.
fn answer(results: Vec<Result<Value, Problem>>, is_batch: bool) -> Result<Response, Problem> {
    if !is_batch {
        let none = || Err(error(ErrorCode::Internal, "the publish has no outcome").into());
        return results.into_iter().next().unwrap_or_else(none).map(|receipt| json_of(&receipt));
    }
    let failed = results.iter().find_map(|result| result.as_ref().err()).cloned();
    let each = |result: &Result<Value, Problem>| match result {
        Ok(receipt) => json!({ "receipt": receipt }),
        Err(problem) => json!({ "error": problem.json() }),
    };
    let results: Vec<Value> = results.iter().map(each).collect();
    Ok(match failed {
        None => json_of(&json!({ "results": results })),
        Some(problem) => problem.with_results(results).into_response(),
    })
}

/// What `ack` in the query says.
pub(crate) fn ack(named: Option<&str>) -> Result<Ack, Problem> {
    match named {
        None => Ok(Ack::Unspecified),
        Some("accepted") => Ok(Ack::Accepted),
        Some("committed") => Ok(Ack::Committed),
        Some("handled") => Ok(Ack::Handled),
        Some(other) => Err(invalid(format!("ack is {}: use accepted, committed or handled", shown(other)))),
    }
}

fn unreadable(wrong: Unreadable) -> Problem {
    let message = wrong.to_string();
    match wrong {
        Unreadable::MediaType(_) => Problem::of_http(StatusCode::UNSUPPORTED_MEDIA_TYPE, message),
        Unreadable::TooMany => {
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

/// A receipt as clients see it; what does not apply is left out.
pub(crate) fn receipt(receipt: &Receipt) -> Value {
    let lower = |name: &str, prefix: &str| name.strip_prefix(prefix).unwrap_or(name).to_ascii_lowercase();
    let mut shown = json!({
        "partition": receipt.partition,
        "epoch": receipt.epoch,
        "ack": lower(receipt.ack().as_str_name(), "ACK_"),
    });
    let mut add = |name: &str, value: Option<Value>| {
        if let Some(value) = value {
            shown[name] = value;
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
        let mut shown = json!({ "group": it.group, "outcome": lower(outcome.as_str_name(), "HANDLED_AS_") });
        match std::str::from_utf8(&it.result) {
            Ok("") => {}
            Ok(text) => shown["result"] = text.into(),
            Err(_) => shown["result_base64"] = STANDARD.encode(&it.result).into(),
        }
        if !it.reason.is_empty() {
            shown["reason"] = it.reason.as_str().into();
        }
        shown
    };
    add("handled", (!receipt.handled.is_empty()).then(|| receipt.handled.iter().map(handled).collect()));
    shown
}
