//! A polling observer. Each request carries the client's position, so it can resume at any node.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_batch::{Batch, COMPRESSIONS, is_event};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_host::BoxFuture;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame as Response;
use weft_proto::v1::{Error, ErrorCode, PackedFrame, SubscribeOpen};

use super::SubscriptionOpener;
use super::frames::SessionFrames;

/// An observer of a topic.
pub struct PolledObserver {
    frames: SessionFrames,
    topic: String,
    topic_id: TopicId,
    unreadable: Counter,
    filter: String,
    /// The client's next offset in each partition.
    offsets: BTreeMap<u32, u64>,
    waiting: VecDeque<ObservedEvent>,
    waiting_bytes: usize,
    /// Bytes of batches that were taken from the session, and not yet returned to it as credit.
    owed_credit: u64,
    /// Whether an observer that reads until the end has received the end frame.
    reached_end: bool,
}

/// An event buffered for the client.
pub struct ObservedEvent {
    pub partition: u32,
    pub offset: u64,
    pub epoch: u64,
    /// When it was stored: log time in milliseconds.
    pub stored_ms: i64,
    /// The offset at which the client continues after this event.
    pub next: u64,
    /// The event, encoded.
    pub record: Bytes,
}

impl PolledObserver {
    /// Starts observing.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot be opened.
    pub fn open(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
    ) -> BoxFuture<'_, Result<PolledObserver, Error>> {
        Box::pin(async move {
            let topic = open.topic.clone();
            let unreadable = opener.sessions.metrics().unreadable.clone();
            let filter = open.filter.clone();
            // Accept compressed batches, so that buffered ones use less memory and are shared by all observers.
            let open = SubscribeOpen { compressions: COMPRESSIONS.map(i32::from).to_vec(), ..open };
            let (frames, opened) = SessionFrames::open(opener, caller, open).await?;
            Ok(PolledObserver {
                frames,
                topic,
                topic_id: TopicId(opened.topic.map_or(0, |topic| topic.id)),
                unreadable,
                filter,
                offsets: opened.offsets,
                waiting: VecDeque::new(),
                waiting_bytes: 0,
                owed_credit: 0,
                reached_end: false,
            })
        })
    }

    /// Returns whether this observer can serve a client that resumes at `offsets`.
    pub fn is_at(&self, offsets: &BTreeMap<u32, u64>, filter: &str) -> bool {
        self.offsets == *offsets && self.filter == filter
    }

    /// Returns the bytes of events buffered for the client.
    pub fn bytes(&self) -> usize {
        self.waiting_bytes + self.waiting.len() * size_of::<ObservedEvent>()
    }

    /// Returns the ID of the observed topic.
    pub fn topic_id(&self) -> TopicId {
        self.topic_id
    }

    /// Waits for events and returns at most `events_max`, stopping after `bytes_max` bytes. Returns none at `until` or at shutdown.
    ///
    /// # Errors
    ///
    /// Fails if the subscription has ended.
    pub fn read<'a>(
        &'a mut self,
        events_max: usize,
        bytes_max: usize,
        until: Instant,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Vec<ObservedEvent>, Error>> {
        Box::pin(async move {
            while self.waiting.is_empty() && !self.reached_end {
                self.return_credit().await;
                let frame = tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    frame = self.frames.next() => frame?,
                    () = sleep_until(until) => break,
                };
                self.handle_frame(frame)?;
            }
            while self.waiting.len() < events_max
                && self.bytes() < bytes_max
                && let Some(frame) = self.frames.ready()
            {
                self.handle_frame(frame)?;
            }
            self.return_credit().await;
            let mut events = Vec::new();
            let mut bytes = 0;
            while events.len() < events_max
                && bytes < bytes_max
                && let Some(observed) = self.waiting.pop_front()
            {
                bytes += observed.record.len();
                self.offsets.insert(observed.partition, observed.next);
                events.push(observed);
            }
            self.waiting_bytes -= bytes;
            Ok(events)
        })
    }

    /// Returns the client's position in each partition.
    pub fn offsets(&self) -> &BTreeMap<u32, u64> {
        &self.offsets
    }

    /// Returns whether an observer that reads until the end has reached it.
    pub fn is_finished(&self) -> bool {
        self.reached_end && self.waiting.is_empty()
    }

    /// Returns the consumed bytes to the session as credit. Cancel-safe.
    async fn return_credit(&mut self) {
        if self.owed_credit > 0 {
            self.frames.send(Request::Credit(self.owed_credit)).await;
            self.owed_credit = 0;
        }
    }

    fn handle_frame(&mut self, frame: Response) -> Result<(), Error> {
        let PackedFrame { partition, from_offset, packed, places } = match frame {
            Response::Packed(frame) => frame,
            frame => {
                self.reached_end |= matches!(frame, Response::End(_));
                return Ok(());
            }
        };
        self.owed_credit += packed.len() as u64;
        let corrupt = |reason| error(ErrorCode::Corrupt, format!("cannot decode a stored batch: {reason}"));
        let batch = Batch::parse(packed).map_err(corrupt)?;
        let first = batch.header().base_offset;
        let end = batch.header().base_offset + u64::from(batch.count());
        let epoch = batch.header().term;
        let stored_ms = batch.header().log_time_ms;
        let wanted = |index: u32| {
            first + u64::from(index) >= from_offset && (places.is_empty() || places.binary_search(&index).is_ok())
        };
        let before = self.waiting.len();
        let mut skipped = Vec::new();
        for (index, record) in batch.records().map_err(corrupt)?.filter(|(index, _)| wanted(*index)) {
            let offset = first + u64::from(index);
            if !is_event(&record) {
                skipped.push(offset);
                continue;
            }
            self.waiting_bytes += record.len();
            self.waiting.push_back(ObservedEvent { partition, offset, epoch, stored_ms, next: offset + 1, record });
        }
        if let Some(offset) = skipped.first() {
            let count = skipped.len();
            self.unreadable.inc_by(count as u64);
            tracing::warn!(
                topic = self.topic,
                partition,
                offset,
                count,
                "skipped stored records that are not valid events"
            );
        }
        // The last matching event also advances the client past the filtered-out events after it.
        if let Some(last) = self.waiting.iter_mut().skip(before).next_back() {
            last.next = end;
        }
        Ok(())
    }
}
