//! Follows a collection of objects: lists it in pages, and then watches it from that version.
//!
//! Source: "Kubernetes API Concepts", on the efficient detection of changes.

use std::collections::VecDeque;
use std::fmt::Write;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};
use weft_common::Backoff;
use weft_common::rng::SeededRng;

use super::objects::{Resource, null_as_default};
use super::{ApiClient, ApiError, JSON, ResponseBody, Status, append, decode};

/// Number of objects in one response to a list request.
const PAGE_OBJECTS: u32 = 250;
/// The server ends each watch after this many seconds, which must be below the client's read timeout.
const WATCH_SECONDS: u32 = 30;
/// Minimum interval between two watch requests, in case the server ends them immediately.
const WATCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(500), Duration::from_secs(10));

const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1, application/json";
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1, application/json";

/// A change of a watched collection.
#[derive(Debug, PartialEq)]
pub enum Event<K> {
    /// These objects replace all known ones.
    Listed(Vec<K>),
    /// The object was added or modified.
    Applied(K),
    Deleted(K),
    /// A request failed, and will be retried. Changes may be missing until [`Event::Listed`] or [`Event::Resumed`].
    Failed(ApiError),
    /// The watch continues after a failure, and has missed no change.
    Resumed,
}

/// Returns the endless stream of changes to all objects of a kind, in one namespace or in all.
pub fn watch<K: Resource>(client: &ApiClient, namespace: Option<&str>) -> BoxStream<'static, Event<K>> {
    let scope = namespace.map(|namespace| format!("/namespaces/{namespace}")).unwrap_or_default();
    let watcher = Watcher {
        client: client.clone(),
        path: format!("{}{scope}/{}", K::API_PATH, K::PLURAL),
        version: None,
        body: None,
        lines: LineBuffer::default(),
        next_watch_at: Instant::now(),
        failures: 0,
    };
    futures::stream::unfold(watcher, |mut watcher| async move { Some((watcher.next().await, watcher)) }).boxed()
}

struct Watcher {
    client: ApiClient,
    path: String,
    /// The resource version up to which all changes have been returned, or `None` if the collection must be listed.
    version: Option<String>,
    /// The response of the running watch.
    body: Option<ResponseBody>,
    lines: LineBuffer,
    next_watch_at: Instant,
    /// The number of consecutive failed requests.
    failures: u32,
}

#[derive(Deserialize)]
#[serde(bound = "K: Resource")]
struct Page<K> {
    metadata: PageMetadata,
    #[serde(default, deserialize_with = "null_as_default")]
    items: Vec<K>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    #[serde(default, rename = "continue", deserialize_with = "null_as_default")]
    next_page: String,
}

impl Watcher {
    async fn next<K: Resource>(&mut self) -> Event<K> {
        if self.failures > 0 {
            sleep(RETRY.pause(self.failures - 1, SeededRng::new(self.client.host.random_id()).roll())).await;
        }
        loop {
            let error = match self.advance().await {
                Ok(Some(event)) => {
                    self.failures = 0;
                    return event;
                }
                Ok(None) => continue,
                Err(error) => error,
            };
            self.body = None;

            // The server no longer has the changes since this version, which is routine.
            if error.has_status(StatusCode::GONE) && self.version.take().is_some() {
                continue;
            }
            // Another watch would fail in the same way. A timeout means that the server has not reached this version.
            if matches!(error, ApiError::Invalid(_)) || error.has_status(StatusCode::GATEWAY_TIMEOUT) {
                self.version = None;
            }
            self.failures = self.failures.saturating_add(1);
            return Event::Failed(error);
        }
    }

    /// Makes one request, or reads one part of the running watch.
    async fn advance<K: Resource>(&mut self) -> Result<Option<Event<K>>, ApiError> {
        let Some(version) = &mut self.version else { return self.list().await.map(Some) };
        let Some(body) = &mut self.body else {
            let query = format!("watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}");
            let target = format!("{}?{query}&resourceVersion={}", self.path, escape(version));
            sleep_until(self.next_watch_at).await;
            self.next_watch_at = Instant::now() + WATCH_INTERVAL_MIN;
            self.body = Some(self.client.request(&target, if K::IS_METADATA { METADATA } else { JSON }).await?);
            self.lines = LineBuffer::default();
            return Ok((self.failures > 0).then_some(Event::Resumed));
        };

        if let Some(line) = self.lines.complete.pop_front() {
            return parse_event(&line, version);
        }
        match body.read().await? {
            Some(part) => self.lines.push(&part)?,
            None => self.body = None,
        }
        Ok(None)
    }

    async fn list<K: Resource>(&mut self) -> Result<Event<K>, ApiError> {
        let first_page = format!("{}?limit={PAGE_OBJECTS}", self.path);
        let mut target = first_page.clone();
        let mut objects = Vec::new();
        loop {
            let body = self.client.request(&target, if K::IS_METADATA { METADATA_LIST } else { JSON }).await?;
            let Page { metadata, items } = decode::<Page<K>>(&body.read_to_end().await?)?;
            objects.extend(items);
            if metadata.next_page.is_empty() {
                self.version = Some(metadata.resource_version);
                return Ok(Event::Listed(objects));
            }
            target = format!("{first_page}&continue={}", escape(&metadata.next_page));
        }
    }
}

/// Splits a stream of bytes into its lines, without the empty ones.
#[derive(Default)]
struct LineBuffer {
    complete: VecDeque<Vec<u8>>,
    partial: Vec<u8>,
}

impl LineBuffer {
    fn push(&mut self, bytes: &[u8]) -> Result<(), ApiError> {
        for (index, piece) in bytes.split(|byte| *byte == b'\n').enumerate() {
            if index > 0 && !self.partial.is_empty() {
                self.complete.push_back(std::mem::take(&mut self.partial));
            }
            append(&mut self.partial, piece)?;
        }
        Ok(())
    }
}

/// Parses one line of a watch, and advances `version` to it. Returns `None` for a bookmark.
fn parse_event<K: Resource>(line: &[u8], version: &mut String) -> Result<Option<Event<K>>, ApiError> {
    let line: Value = decode(line)?;
    let object = &line["object"];
    let invalid = |error: serde_json::Error| ApiError::Invalid(error.to_string());
    let event = match line["type"].as_str() {
        Some("ADDED" | "MODIFIED") => Some(Event::Applied(K::deserialize(object).map_err(invalid)?)),
        Some("DELETED") => Some(Event::Deleted(K::deserialize(object).map_err(invalid)?)),
        Some("BOOKMARK") => None,
        Some("ERROR") => {
            let Status { code, message } = Status::deserialize(object).map_err(invalid)?;
            return Err(ApiError::Status { code, message });
        }
        _ => return Err(ApiError::Invalid(format!("a watch event has the type {}", line["type"]))),
    };
    if let Some(newer) = object["metadata"]["resourceVersion"].as_str() {
        newer.clone_into(version);
    }
    Ok(event)
}

/// Percent-encodes an opaque value for a query.
fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(byte.into());
        } else {
            // Writing to a string cannot fail.
            let _ = write!(escaped, "%{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::super::objects::{EndpointSlice, Pod};
    use super::*;

    const STREAM: &str = concat!(
        r#"{"type":"ADDED","object":{"metadata":{"name":"a","resourceVersion":"7"},"endpoints":null,"ports":null}}"#,
        "\n\n",
        r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9"}}}"#,
        "\n",
        r#"{"type":"DELETED","object":{"metadata":{"name":"a","resourceVersion":"12"}}}"#,
        "\n",
        r#"{"type":"ERROR","object":{"kind":"Status","status":"Failure","message":"too old","code":410}}"#,
        "\n",
        r#"{"type":"ADDED","object":{"metadata":{"name":"cut off"#,
    );

    #[test]
    fn events_do_not_depend_on_how_the_stream_is_split() {
        for part_bytes in 1..=STREAM.len() {
            let mut lines = LineBuffer::default();
            STREAM.as_bytes().chunks(part_bytes).try_for_each(|part| lines.push(part)).expect("short lines");

            let mut version = String::new();
            let mut seen = Vec::new();
            for line in &lines.complete {
                let event = match parse_event::<EndpointSlice>(line, &mut version) {
                    Ok(Some(Event::Applied(_))) => "applied",
                    Ok(Some(Event::Deleted(_))) => "deleted",
                    Ok(None) => "nothing",
                    Err(error) if error.has_status(StatusCode::GONE) => "expired",
                    _ => "unexpected",
                };
                seen.push(format!("{event} at {version}"));
            }
            assert_eq!(seen, ["applied at 7", "nothing at 9", "deleted at 12", "expired at 12"], "{part_bytes}");
        }
    }

    #[test]
    fn page_tokens_are_escaped() {
        assert_eq!(escape("a-Z_9+/=&"), "a-Z_9%2B%2F%3D%26");
    }

    #[test]
    fn fuzz_watch_events() {
        weft_fuzz::run(&[STREAM.into()], |input| {
            let mut lines = LineBuffer::default();
            lines.push(input).expect("short lines");
            for line in &lines.complete {
                let mut version = String::new();
                let is_rejected = parse_event::<Pod>(line, &mut version).is_err();
                assert!(!is_rejected || version.is_empty(), "a rejected event advanced the version");
            }
        });
    }
}
