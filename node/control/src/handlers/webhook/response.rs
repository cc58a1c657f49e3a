//! Interprets responses from webhooks.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, DATE, HeaderMap, HeaderName, LOCATION, RETRY_AFTER};
use http::response::Parts;
use http::{Response, StatusCode, Uri};
use weft_cluster_registry::registry::limits::BACKOFF_MS_MAX;
use weft_cluster_registry::registry::names::shown;
use weft_common::address::{LEFT_OUT, redact_url};
use weft_formats::cloudevents::{self, outputs};
use weft_proto::v1::{Event, HandleResponse, Verdict};

use crate::handlers::call::InvokeError;

/// With status 202, the value `accepted` means that the webhook will finish the event later by its token. Without this
/// header, 202 is an ack like any other 2xx.
const VERDICT: HeaderName = HeaderName::from_static("weft-verdict");

/// Whether a validation response allows events from `origin`.
pub(super) fn allows_origin<B>(response: &Response<B>, origin: &str) -> bool {
    let mut allowed =
        response.headers().get_all("webhook-allowed-origin").iter().filter_map(|value| value.to_str().ok());
    response.status().is_success() && allowed.any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(origin))
}

/// Converts the response of the webhook at `address` into a handler response. `url` is the binding's.
///
/// # Errors
/// The status is neither a success nor a 503 with `Retry-After`. The event is retried, and a failure is counted.
pub(super) fn read(
    address: &str,
    url: &str,
    head: &Parts,
    body: Bytes,
    retry_after: Option<Duration>,
) -> Result<HandleResponse, InvokeError> {
    let is_accepted =
        head.status == StatusCode::ACCEPTED && text(&head.headers, VERDICT).eq_ignore_ascii_case("accepted");
    if head.status.is_success() && outputs::is_content_type(text(&head.headers, CONTENT_TYPE)) {
        let invalid = |problem: &str| InvokeError {
            sent: true,
            is_lost: false,
            reason: format!("{address} returned outputs, but {problem}"),
        };
        // An older node takes any other success for an ack, and would drop the outputs.
        if !is_accepted {
            return Err(invalid("not with status 202 and the header `weft-verdict: accepted`"));
        }
        let outputs =
            outputs::read_response(&body).map_err(|error| invalid(&format!("{error} (at most 256 KiB are read)")))?;
        return Ok(HandleResponse { verdict: Verdict::Publish.into(), outputs, ..HandleResponse::default() });
    }
    if is_accepted {
        return Ok(HandleResponse { verdict: Verdict::Accepted.into(), ..HandleResponse::default() });
    }
    if is_postponement(&head.headers) && (head.status != StatusCode::SERVICE_UNAVAILABLE || retry_after.is_none()) {
        let reason = format!("{address} postponed the job, but not with status 503 and whole seconds in Retry-After");
        return Err(InvokeError { sent: true, is_lost: false, reason });
    }
    if head.status.is_success() {
        let result = result(&head.headers, body);
        return Ok(HandleResponse { verdict: Verdict::Handled.into(), result, ..HandleResponse::default() });
    }
    let reason = reason(address, url, head, &body);
    match retry_after.filter(|_| head.status == StatusCode::SERVICE_UNAVAILABLE) {
        Some(delay) => {
            let delay_ms = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
            let postpone = is_postponement(&head.headers);
            Ok(HandleResponse {
                verdict: Verdict::Retry.into(),
                delay_ms,
                reason,
                postpone,
                ..HandleResponse::default()
            })
        }
        None => Err(InvokeError { sent: true, is_lost: false, reason }),
    }
}

/// Returns the result event in a response. A body that is not a CloudEvent becomes the data of one.
fn result(headers: &HeaderMap, body: Bytes) -> Option<Event> {
    match cloudevents::read(headers, body.clone()).as_deref() {
        _ if body.is_empty() && !headers.contains_key("ce-id") => None,
        Ok([event]) => Some(event.clone()),
        _ => {
            let datacontenttype = text(headers, CONTENT_TYPE).to_owned();
            Some(Event { data: body, datacontenttype, ..Event::default() })
        }
    }
}

fn reason(address: &str, url: &str, head: &Parts, body: &[u8]) -> String {
    let status = head.status;
    if status.is_redirection() {
        let to = shown(&redact_url(&without_secrets(text(&head.headers, LOCATION), url)));
        return format!(
            "{address} returned {status} to {to}, but redirects are not followed: bind the group to the final URL"
        );
    }
    match body.is_empty() {
        true => format!("{address} returned {status}"),
        false => {
            format!("{address} returned {status}: {}", shown(&without_secrets(&String::from_utf8_lossy(body), url)))
        }
    }
}

/// Hides the path and the query of `url`, which redirects and error pages repeat. Every role of the namespace can read a reason.
fn without_secrets(text: &str, url: &str) -> String {
    let Ok(url) = url.parse::<Uri>() else { return text.to_owned() };
    let mut text = text.to_owned();
    for (mark, secret) in [('?', url.query().unwrap_or_default()), ('/', url.path().trim_matches('/'))] {
        if !secret.is_empty() {
            text = text.replace(&format!("{mark}{secret}"), &format!("{mark}{LEFT_OUT}"));
        }
    }
    text
}

fn is_postponement(headers: &HeaderMap) -> bool {
    text(headers, VERDICT).eq_ignore_ascii_case("postpone")
}

/// Returns the delay in `Retry-After`. Unless it postpones a job, it is at most a day.
pub(super) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let date = headers.get(DATE).map(|date| date.as_bytes());
    let delay = weft_mesh::parse_retry_after(headers.get(RETRY_AFTER)?.as_bytes(), date, now)?;
    let ms_max = if is_postponement(headers) { u32::MAX } else { BACKOFF_MS_MAX };
    Some(delay.min(Duration::from_millis(ms_max.into())))
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpret(status: u16, headers: &[(&str, &str)], body: &'static str) -> Result<HandleResponse, String> {
        let mut answer = Response::builder().status(status);
        for (name, value) in headers {
            answer = answer.header(*name, *value);
        }
        let (head, ()) = answer.body(()).expect("an answer").into_parts();
        let now = httpdate::parse_http_date("Sun, 20 Dec 2026 06:00:30 GMT").expect("a date");
        read("h:1", "http://h:1/hooks/5ec2e7?key=7e2ce5", &head, body.into(), retry_after(&head.headers, now)).map_err(
            |error| {
                assert!(error.sent, "it counts as a failure");
                error.reason
            },
        )
    }

    #[test]
    fn maps_status_to_verdict() {
        let handled = interpret(200, &[("content-type", "text/plain")], "tea").expect("handled");
        let result = handled.result.as_ref().map(|event| (&*event.data, &*event.datacontenttype));
        assert_eq!((handled.verdict(), result), (Verdict::Handled, Some((&b"tea"[..], "text/plain"))));
        assert_eq!(interpret(204, &[], "").map(|it| (it.verdict(), it.result)), Ok((Verdict::Handled, None)));
        let later = [("weft-verdict", "accepted")];
        for (status, headers, verdict) in [
            (202, &later[..], Verdict::Accepted),
            (202, &later[..0], Verdict::Handled),
            (200, &later, Verdict::Handled),
        ] {
            assert_eq!(interpret(status, headers, "").map(|it| it.verdict()), Ok(verdict), "{status} {headers:?}");
        }
        let document = r#"{"specversion":"1.0","id":"7","source":"/shop","type":"paid","data":"tea"}"#;
        let headers = [("ce-specversion", "1.0"), ("ce-id", "7"), ("ce-source", "/shop"), ("ce-type", "paid")];
        for (headers, body) in [(&[("content-type", cloudevents::JSON)][..], document), (&headers, "\"tea\"")] {
            let result = interpret(200, headers, body).expect("handled").result.expect("a CloudEvent");
            assert_eq!((&*result.id, &*result.r#type, &*result.data), ("7", "paid", &b"\"tea\""[..]));
        }
        for (status, headers, delay_ms) in [
            (503, vec![("retry-after", "7")], 7_000),
            (503, vec![("retry-after", "99999999999999999999999")], BACKOFF_MS_MAX),
            (503, vec![("retry-after", "Sun, 20 Dec 2026 06:01:00 GMT")], 30_000),
            (503, vec![("retry-after", "Sun Dec 20 06:01:00 2026")], 30_000),
            (503, vec![("retry-after", "Sun, 20 Dec 2026 06:00:00 GMT")], 0),
            (503, vec![("retry-after", "999999999")], BACKOFF_MS_MAX),
            (503, vec![("retry-after", "259200"), ("weft-verdict", "postpone")], 259_200_000),
            (
                503,
                vec![("date", "Sun, 20 Dec 2026 06:00:00 GMT"), ("retry-after", "Sun, 20 Dec 2026 06:01:00 GMT")],
                60_000,
            ),
        ] {
            let later = interpret(status, &headers, "").expect("a time");
            assert_eq!((later.verdict(), later.delay_ms), (Verdict::Retry, delay_ms), "{headers:?}");
        }
        for (status, headers, reason) in [
            (500, vec![("retry-after", "7")], "h:1 returned 500 Internal Server Error: \"no\""),
            (503, vec![], "503"),
            (429, vec![("retry-after", "soon")], "429"),
            (404, vec![], "404"),
            (200, vec![("weft-verdict", "postpone")], "not with status 503"),
            (503, vec![("weft-verdict", "postpone"), ("retry-after", "1.5")], "whole seconds"),
            (302, vec![("location", "https://b/?key=5ec2e7")], "\"https://b/?(left out)\", but redirects"),
        ] {
            let found = interpret(status, &headers, "no").expect_err(reason);
            assert!(found.contains(reason), "{found}");
        }
    }

    #[test]
    fn a_reason_omits_the_path_and_the_query_that_a_response_repeats() {
        for (status, location, body, expected) in [
            (301, "https://h/hooks/5ec2e7?key=7e2ce5", "", "https://h/(left out)?(left out)"),
            (308, "/hooks/5ec2e7/?key=7e2ce5", "", "/(left out)/?(left out)"),
            (404, "", "Cannot POST /hooks/5ec2e7", "Cannot POST /(left out)"),
        ] {
            let reason = interpret(status, &[("location", location)], body).expect_err("a failure");
            assert!(reason.contains(expected), "{reason}");
        }
    }

    #[test]
    fn outputs_need_a_response_that_older_nodes_do_not_take_for_an_ack() {
        let body = r#"{"publish": [{"topic": "t", "event": {"specversion": "1.0", "id": "7", "source": "/s", "type": "paid"}}]}"#;
        let headers = [("content-type", outputs::CONTENT_TYPE), ("weft-verdict", "accepted")];
        let response = interpret(202, &headers, body).expect("valid");
        assert_eq!((response.verdict(), &*response.outputs[0].topic), (Verdict::Publish, "t"));
        for (status, headers, body) in [(200, &headers[..], body), (202, &headers[..1], body), (202, &headers[..], "")]
        {
            assert!(interpret(status, headers, body).is_err_and(|reason| reason.contains("returned outputs")));
        }
    }

    #[test]
    fn validation_accepts_origin_or_wildcard() {
        let answer = |status: u16, allowed: &str| {
            let answer = Response::builder().status(status).header("WebHook-Allowed-Origin", allowed);
            allows_origin(&answer.body(()).expect("an answer"), "weft")
        };
        assert!(answer(200, "*") && answer(204, "Weft"));
        assert!(!answer(200, "other") && !answer(405, "*"));
        assert!(!allows_origin(&Response::new(()), "weft"));
    }
}
