//! Converts the record of a queued call into what clients see.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::durable;
use weft_proto::internal::v1::{CallWhole, KeyedCallRecord};
use weft_proto::v1::{CallResponse, QueuedCall};

use crate::call_id::CallId;
use crate::request::GRPC_PREFIX_BYTES;

/// The gRPC status of a response that has none.
const GRPC_UNKNOWN: u32 = 2;

/// The state of a queued call.
#[derive(Clone, Debug)]
pub struct CallReport {
    /// The form that the API returns.
    pub call: QueuedCall,
    /// The response exactly as the instance sent it.
    pub response: Option<CallWhole>,
}

impl CallReport {
    pub(crate) fn new(id: &CallId, record: KeyedCallRecord) -> CallReport {
        let state = record.state();
        let submission = record.submission.unwrap_or_default();
        let call = QueuedCall {
            id: id.to_text(),
            state: state.into(),
            service: submission.service,
            namespace: id.key.namespace.clone(),
            method: submission.method,
            submitted_ms: submission.submitted_ms,
            ended_ms: if durable::is_final(state) { record.written_ms } else { 0 },
            response: record.response.as_ref().map(|response| public_response(&id.key.service, response)),
            error: record.error,
        };
        CallReport { call, response: record.response }
    }
}

pub(crate) fn public_response(service: &str, response: &CallWhole) -> CallResponse {
    let mut headers = BTreeMap::<String, String>::new();
    for header in response.headers.iter().chain(&response.trailers) {
        let value = String::from_utf8_lossy(&header.value);
        let entry = headers.entry(String::from_utf8_lossy(&header.name).to_ascii_lowercase());
        entry.and_modify(|known| *known = format!("{known}, {value}")).or_insert_with(|| value.to_string());
    }
    let body = response.data.clone();
    if !names::is_grpc(service) {
        return CallResponse { status: response.status, message: String::new(), headers, body };
    }
    let status = headers.remove("grpc-status").and_then(|status| status.parse().ok()).unwrap_or(GRPC_UNKNOWN);
    let message = headers.remove("grpc-message").unwrap_or_default();
    let message = percent_decode_str(&message).decode_utf8_lossy().into_owned();
    CallResponse { status, message, headers, body: body.slice(GRPC_PREFIX_BYTES.min(body.len())..) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::copy_headers;

    #[test]
    fn a_grpc_response_loses_its_framing_and_an_http_response_does_not() {
        let headers = |all: &[(&str, &str)]| copy_headers(all.iter().map(|it| (it.0.as_bytes(), it.1.as_bytes())));
        let whole = CallWhole {
            status: 200,
            headers: headers(&[("x-id", "1"), ("x-id", "2")]),
            trailers: headers(&[("grpc-status", "5"), ("grpc-message", "no%20cart")]),
            data: "\0\0\0\0\x02hi".into(),
        };
        let headers = [("x-id".to_owned(), "1, 2".to_owned())].into();
        let expected = CallResponse { status: 5, message: "no cart".into(), headers, body: "hi".into() };
        assert_eq!(public_response("shop.Cart", &whole), expected);
        let http = public_response("http:shop", &whole);
        assert_eq!((http.status, http.body), (200, whole.data));
    }
}
