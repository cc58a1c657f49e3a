//! `GET /v1/topics/{topic}/keys/{key}`, and the headers that make a publish conditional. A key's entity tag is its offset.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use weft_api::{Problem, error};
use weft_cluster_registry::registry::names::shown;
use weft_formats::cloudevents::{DeliveredEvent, write_headers};
use weft_proto::v1::condition::Expected;
use weft_proto::v1::{Condition, ErrorCode, GetKeyRequest, StoredEvent};

use super::EventsState;
use crate::request::{RequestContext, invalid};

/// Returns a key's latest event as a CloudEvent in binary mode.
pub(super) async fn get(State(node): State<EventsState>, context: RequestContext) -> Result<Response, Problem> {
    context.check_parameters(&["namespace"])?;
    let topic = context.topic();
    let key = context.path_parameter("key");
    let request = GetKeyRequest {
        topic: topic.name.clone(),
        namespace: topic.namespace.clone(),
        key: key.clone().into(),
        wait_absent_ms: 0,
    };
    let latest = node.sessions.get_key(&context.caller, request).await?.latest;
    let Some(StoredEvent { partition, offset, event: Some(event) }) = latest else {
        return Err(
            error(ErrorCode::NotFound, format!("key {} has no value in topic {}", shown(&key), topic.name)).into()
        );
    };

    let tag = entity_tag(offset);
    let mut headers =
        HeaderMap::from_iter([(CACHE_CONTROL, HeaderValue::from_static("private, no-cache")), (ETAG, tag.clone())]);
    let is_cached = |cached: &str| cached == "*" || tag == cached.trim_start_matches("W/");
    if context.header(IF_NONE_MATCH).split(',').map(str::trim).any(is_cached) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }

    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    // A browser must not render the value: it would be a page of this origin.
    headers.insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let namespace = &topic.namespace;
    let delivered =
        DeliveredEvent { namespace, topic: &topic.name, partition, offset, epoch: 0, attempt: None, event: &event };
    write_headers(&delivered, &mut headers);
    // A lookup does not report the epoch.
    headers.remove("ce-weftepoch");
    Ok((headers, event.data).into_response())
}

pub(super) fn entity_tag(offset: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{offset}\"")).expect("digits in quotes are a valid header")
}

/// Returns the condition that `If-Match` or `If-None-Match` sets on a publish.
pub(super) fn condition(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    let values = |name| headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default().trim());
    let if_match: Vec<&str> = values(IF_MATCH).collect();
    let if_none_match: Vec<&str> = values(IF_NONE_MATCH).collect();
    let expected = match (&if_match[..], &if_none_match[..]) {
        ([], []) => return Ok(None),
        ([], ["*"]) => Expected::Absent(true),
        ([], [other]) => {
            return Err(invalid(format!("If-None-Match is {}: use * to require that the key is absent", shown(other))));
        }
        ([tag], []) => {
            // Shells often strip the quotes of an entity tag.
            let digits = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')).unwrap_or(tag);
            let message =
                || format!("If-Match is {}: use one ETag of the key, which is an offset in quotes", shown(tag));
            Expected::Offset(digits.parse().map_err(|_| invalid(message()))?)
        }
        _ => return Err(invalid("a publish takes one condition: send one If-Match or one If-None-Match header")),
    };
    Ok(Some(Condition { expected: Some(expected) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_one_condition_and_rejects_unsupported_ones() {
        let read = |pairs: &[(&'static str, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(*name, HeaderValue::from_static(value));
            }
            let condition = condition(&headers).map_err(|problem| problem.status().as_u16());
            condition.map(|condition| condition.and_then(|condition| condition.expected))
        };
        assert_eq!(read(&[]), Ok(None));
        assert_eq!(read(&[("if-match", "\"17\"")]), Ok(Some(Expected::Offset(17))));
        assert_eq!(read(&[("if-match", "0")]), Ok(Some(Expected::Offset(0))));
        assert_eq!(read(&[("if-none-match", "*")]), Ok(Some(Expected::Absent(true))));
        for tag in ["", "*", "W/\"17\"", "\"1\", \"2\"", "\"-1\"", "\"18446744073709551616\""] {
            assert_eq!(read(&[("if-match", tag)]), Err(400), "{tag}");
        }
        assert_eq!(read(&[("if-none-match", "\"17\"")]), Err(400));
        assert_eq!(read(&[("if-match", "1"), ("if-match", "2")]), Err(400));
        assert_eq!(read(&[("if-match", "1"), ("if-none-match", "*")]), Err(400));
    }
}
