//! Parts of HTTP/1.1 messages that the `http` crate's types cannot hold: unescaped request targets and interim responses.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{Response, Uri};
use parking_lot::Mutex;

use crate::http2::headers::list_bytes;

/// Maximum number of headers in a response. The parser initialises a slot for each on every response, so this limit costs CPU time.
pub const RESPONSE_HEADERS_MAX: usize = 512;

/// How long an idle connection is reused if the server does not announce its keep-alive timeout.
///
/// A request fails if the server closes the connection while it is being sent. Servers' timeouts are whole seconds, and
/// gunicorn's default is only 2.
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_millis(750);

/// Total size of the interim responses that are forwarded for one request. Later ones are dropped.
const INTERIM_BYTES_MAX: usize = 64 << 10;
/// Size that an interim response counts in addition to its headers.
const STATUS_LINE_BYTES: usize = 32;

/// A request's path and query exactly as the client sent them, if a [`Uri`] cannot hold them. Stored in the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawTarget(pub Bytes);

impl RawTarget {
    /// Returns whether `uri` is the escaped form of this target.
    ///
    /// Only such a target may be sent in place of `uri`: it contains no space or line break, and it names the resource that
    /// routing and authorization have seen. Some servers read `#` as part of the path, whereas routing ends the path there.
    pub fn matches(&self, uri: &Uri) -> bool {
        let has_fragment_in_path = self.0.iter().take_while(|byte| **byte != b'?').any(|byte| *byte == b'#');
        if has_fragment_in_path || !self.0.starts_with(b"/") {
            return false;
        }
        let is_visible = self.0.iter().all(|byte| *byte > b' ' && *byte != 0x7f);
        let escaped = PathAndQuery::try_from(escape_target(&self.0)).ok();
        is_visible && escaped.is_some_and(|escaped| uri.path_and_query() == Some(&escaped))
    }
}

/// Percent-encodes the visible characters that a [`Uri`] rejects in a request target, and no others.
pub fn escape_target(target: &[u8]) -> Vec<u8> {
    let is_utf8 = std::str::from_utf8(target).is_ok();
    let mut in_query = false;
    let mut escaped = Vec::with_capacity(target.len());
    for byte in target {
        in_query |= *byte == b'?';
        let is_rejected = match byte {
            b'<' | b'>' => true,
            b'"' => in_query,
            b'`' => !in_query,
            0x80.. => !is_utf8,
            _ => false,
        };
        if is_rejected {
            escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            escaped.push(*byte);
        }
    }
    escaped
}

/// The interim (1xx) responses to one request that have yet to be forwarded. Cheap to clone.
///
/// A push wakes no task: the consumer must be the task that polls the producer, and must check the queue after each
/// poll.
#[derive(Clone, Default)]
pub struct InterimResponses(Arc<Mutex<InterimQueue>>);

#[derive(Default)]
struct InterimQueue {
    responses: VecDeque<Response<()>>,
    /// Includes the responses that have left the queue.
    total_bytes: usize,
}

impl InterimResponses {
    /// Queues a response, or drops it if the request's interim responses exceed 64 KiB in total.
    pub fn push(&self, response: Response<()>) {
        let mut queue = self.0.lock();
        queue.total_bytes = queue.total_bytes.saturating_add(STATUS_LINE_BYTES + list_bytes(response.headers()));
        if queue.total_bytes <= INTERIM_BYTES_MAX {
            queue.responses.push_back(response);
        }
    }

    /// Removes the oldest response.
    pub fn pop(&self) -> Option<Response<()>> {
        self.0.lock().responses.pop_front()
    }

    /// Returns whether no response is queued.
    pub fn is_empty(&self) -> bool {
        self.0.lock().responses.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_byte_survives_escaping() {
        for byte in (b'!'..=u8::MAX).filter(|byte| ![b'#', 0x7f].contains(byte)) {
            for target in [vec![b'/', b'a', byte], vec![b'/', b'?', byte]] {
                let escaped = escape_target(&target);
                let uri = Uri::try_from(&escaped[..]).expect("a valid URI");
                assert_eq!(escaped == target, Uri::try_from(&target[..]).is_ok(), "byte {byte}");
                assert!(RawTarget(target.into()).matches(&uri), "byte {byte}");
            }
        }
    }

    #[test]
    fn raw_target_cannot_name_another_resource_or_add_a_line() {
        let uri = Uri::from_static("/cart?q=%22");
        let matches = |target: &'static str| RawTarget(target.into()).matches(&uri);
        assert!(matches("/cart?q=\""));
        assert!(!matches("/admin?q=\""));
        assert!(!RawTarget("/cart#/../admin".into()).matches(&Uri::from_static("/cart")));
        assert!(!matches("/cart?q=\"# HTTP/1.1\r\nx: y"));
    }

    #[test]
    fn interim_responses_are_limited_per_request() {
        let queue = InterimResponses::default();
        let forwarded = (0..10_000).filter_map(|_| {
            queue.push(Response::new(()));
            queue.pop()
        });
        assert_eq!(forwarded.count(), INTERIM_BYTES_MAX / STATUS_LINE_BYTES);
    }
}
