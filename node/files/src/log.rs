//! Reads an upload's events from the log.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_broker::sessions::polled::{PolledObserver, SubscriptionOpener, decode_event};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::retention::compaction::{FILE_CHUNK_TYPE, FILE_PROGRESS_TYPE};
use weft_cluster_events::file_holds::FILE_TYPE;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Event, StartAt, SubscribeOpen};

/// The event types of an upload.
pub(super) const PROGRESS: &str = FILE_PROGRESS_TYPE;
pub(super) const CHUNK: &str = FILE_CHUNK_TYPE;
pub(super) const FILE: &str = FILE_TYPE;
/// The header that holds a chunk's position in the file, in bytes.
pub(super) const FILE_OFFSET_HEADER: &str = "weftfileoffset";

/// Timeout for reading an event that is already in the log.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a partition from an offset up to its end at the time of opening.
pub(super) struct UploadLog {
    observer: PolledObserver,
    /// Cancelled when the node shuts down.
    stop: CancellationToken,
}

/// The position at which an `UploadLog` starts reading.
pub(super) struct LogPosition<'a> {
    pub(super) topic: &'a TopicRecord,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

impl UploadLog {
    /// Opens a reader. `selector` restricts it to an upload's key and, optionally, to one event type.
    ///
    /// # Errors
    /// Any error of opening a subscription, such as `OFFSET_TRIMMED`.
    pub(super) async fn open(
        opener: &SubscriptionOpener,
        caller: &Caller,
        from: LogPosition<'_>,
        selector: Option<(&str, Option<&str>)>,
    ) -> Result<UploadLog, Error> {
        let filter = match selector {
            Some((key, Some(kind))) => format!("key = {key} and type = {kind}"),
            Some((key, None)) => format!("key = {key}"),
            None => String::new(),
        };
        let open = SubscribeOpen {
            topic: from.topic.name.clone(),
            namespace: from.topic.namespace.clone(),
            start: StartAt::Offset.into(),
            offsets: BTreeMap::from([(from.partition, from.offset)]),
            filter,
            until_end: true,
            ..SubscribeOpen::default()
        };
        let observer = PolledObserver::open(opener, caller.clone(), open).await?;
        Ok(UploadLog { observer, stop: opener.sessions.stop_token().clone() })
    }

    /// Returns the next event and its offset, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the subscription has ended, or with `NOT_READY` after `READ_TIMEOUT`.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Event)>, Error> {
        let observed = self.observer.read(1, 1, Instant::now() + READ_TIMEOUT, &self.stop).await?.pop();
        match observed {
            Some(observed) => Ok(Some((observed.offset, decode_event(observed.record)?))),
            None if self.observer.is_finished() => Ok(None),
            None => Err(error(ErrorCode::NotReady, "this node timed out reading the upload; retry at another node")),
        }
    }

    /// Returns the next chunk's log offset, file position and data.
    ///
    /// # Errors
    /// As for `next`.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<(u64, u64, Bytes)>, Error> {
        while let Some((offset, event)) = self.next().await? {
            if let Some((at, data)) = chunk(event) {
                return Ok(Some((offset, at, data)));
            }
        }
        Ok(None)
    }
}

/// Returns a chunk's file position and data, or `None` if the event is not a valid chunk.
pub(super) fn chunk(event: Event) -> Option<(u64, Bytes)> {
    let at = event.headers.get(FILE_OFFSET_HEADER).filter(|_| event.r#type == CHUNK)?.parse().ok()?;
    Some((at, event.data))
}
