//! Reads an upload's events from the log.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Event, StartAt, SubscribeOpen};

use crate::sessions::polled::{PolledObserver, SubscriptionOpener, event};

/// The types of these events.
pub(super) const PROGRESS: &str = "dev.weft.file.progress";
pub(super) const CHUNK: &str = "dev.weft.file.chunk";
pub(super) const FILE: &str = "dev.weft.file";
/// The header of a chunk that says at which byte of the file it begins.
pub(super) const AT: &str = "weftfileoffset";

/// How long the next event may take that is in the log already.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Events of a partition, from an offset to the end that it has now.
pub(super) struct Log {
    observer: PolledObserver,
    /// The node leaves.
    stop: CancellationToken,
}

/// All events from an offset on.
pub(super) struct LogReader<'a> {
    pub(super) topic: &'a TopicRecord,
    pub(super) partition: u32,
    pub(super) offset: u64,
}

impl Log {
    /// `of`: an upload's key, and the type of those of its events that are wanted (`None`: each); `None`: all events.
    ///
    /// # Errors
    /// Those of a subscription, as `OFFSET_TRIMMED`.
    pub(super) async fn open(
        opener: &SubscriptionOpener,
        caller: &Caller,
        from: LogReader<'_>,
        of: Option<(&str, Option<&str>)>,
    ) -> Result<Log, Error> {
        let filter = match of {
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
        Ok(Log { observer, stop: opener.sessions.inner.stop.clone() })
    }

    /// The next one and its offset; `None` at the end.
    ///
    /// # Errors
    /// The subscription has ended, or nothing comes of it.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Event)>, Error> {
        let seen = self.observer.read(1, 1, Instant::now() + READ_TIMEOUT, &self.stop).await?.pop();
        match seen {
            Some(seen) => Ok(Some((seen.offset, event(seen.record)?))),
            None if self.observer.is_over() => Ok(None),
            None => Err(error(ErrorCode::NotReady, "this node timed out reading the upload; retry at another node")),
        }
    }

    /// The next chunk: its offset, the byte of the file at which it begins, and its data.
    ///
    /// # Errors
    /// As of `next`.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<(u64, u64, Bytes)>, Error> {
        while let Some((offset, event)) = self.next().await? {
            if let Some((at, data)) = chunk(event) {
                return Ok(Some((offset, at, data)));
            }
        }
        Ok(None)
    }
}

/// The byte of the file at which a chunk begins, and its data. `None`: the event is none.
pub(super) fn chunk(event: Event) -> Option<(u64, Bytes)> {
    let at = event.headers.get(AT).filter(|_| event.r#type == CHUNK)?.parse().ok()?;
    Some((at, event.data))
}
