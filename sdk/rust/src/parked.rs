//! Parked (dead-lettered) events.
//!
//! The list is read from the group's dead-letter topic. An event leaves the list when a group of the same name acks it
//! in that topic.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_batch::parked;
use weft_proto::v1::{Event, GroupCursor, Settlement};

use crate::client::Client;
use crate::error::{Error, ErrorCode};
use crate::subscriber::StartAt;

/// Maximum number of offset ranges in one request.
const RANGES_MAX: usize = 4_096;
/// The number of events, and the bytes of their data, that one request retries. The node reads each of them.
const RETRIES_MAX: usize = 1_000;
const RETRY_BYTES_MAX: usize = 8 << 20;
/// How long to poll for a partition's cursor, and the polling interval.
const CURSOR_TIMEOUT: Duration = Duration::from_secs(10);
const CURSOR_PAUSE: Duration = Duration::from_millis(100);

/// A group's parked events. Returned by [`Groups::parked`](crate::Groups::parked).
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let mut parked = client.groups().parked("orders", "billing", "").await?;
/// parked.events.retain(|event| event.reason.contains("timeout"));
/// let left = parked.retry().await?;
/// println!("{} events could not be retried and are still listed", left.len());
/// # Ok(())
/// # }
/// ```
pub struct Parked {
    /// The events, sorted by partition and offset. Remove any that [`Parked::retry`] or [`Parked::discard`] should not
    /// affect.
    pub events: Vec<ParkedEvent>,
    /// The name of the dead-letter topic.
    pub dead_letter_topic: String,
    client: Client,
    topic: String,
    group: String,
}

/// An event that was moved to a dead-letter topic.
#[derive(Clone, Debug)]
pub struct ParkedEvent {
    /// The event's partition in the original topic.
    pub partition: u32,
    /// The event's offset in the original topic.
    pub offset: u64,
    /// The number of failed deliveries.
    pub failures: u32,
    /// Why the event was parked.
    pub reason: String,
    /// When the event was parked, as Unix time in milliseconds.
    pub parked_ms: u64,
    /// The copy in the dead-letter topic. Its headers repeat the fields above.
    pub event: Event,
    /// Partition and offset of the copy.
    copy_position: (u32, u64),
}

impl Parked {
    pub(crate) async fn read(client: Client, topic: &str, group: &str, filter: &str) -> Result<Parked, Error> {
        let settings = client.groups().describe(topic, group).await?.group.and_then(|group| group.settings);
        let dead_letter_topic = settings.unwrap_or_default().dead_letter_topic().to_owned();
        let topic = topic.to_owned();
        let group = group.to_owned();
        let mut list = Parked { events: Vec::new(), dead_letter_topic, client, topic, group };
        let mut done = match list.cursors().await {
            Ok(cursors) => Some(cursors),
            // The dead-letter topic is created when the first event is parked.
            Err(error) if error.code() == ErrorCode::UnknownTopic => return Ok(list),
            Err(error) if error.code() == ErrorCode::UnknownGroup => None,
            Err(error) => return Err(error),
        };
        let subscriber = list.client.subscriber(&list.dead_letter_topic).filter(filter);
        let mut observer = subscriber.start(StartAt::Earliest).until_end().observe().await?;
        while let Some(observed) = observer.next().await? {
            let is_done = match &mut done {
                Some(done) => is_acked(list.cursor(done, observed.partition).await?, observed.offset),
                None => false,
            };
            if !is_done {
                let event = list.parse_own(observed.event()?, (observed.partition, observed.offset));
                list.events.extend(event);
            }
        }
        list.events.sort_by_key(|event| (event.partition, event.offset));
        Ok(list)
    }

    /// Redelivers the events to this group only, and removes them from the list.
    ///
    /// If the topic no longer holds an original, the group receives the copy from the dead-letter topic, under an offset of
    /// 2^52 or more. Returns the events that stay on the list because that is impossible: the copy is larger than 3 MiB or
    /// was deleted.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if too many events await redelivery; retry the rest once consumers have caught up. After an error, some
    /// events may have been redelivered but still be listed.
    pub async fn retry(mut self) -> Result<Vec<ParkedEvent>, Error> {
        let largest = self.events.iter().map(|parked| parked.event.data.len()).max().unwrap_or(0);
        let mut retried = 0;
        for events in self.events.chunks((RETRY_BYTES_MAX / largest.max(1)).clamp(1, RETRIES_MAX)) {
            let ranges: Vec<_> = events
                .iter()
                .map(|event| (event.copy_position.0, event.copy_position.1, event.copy_position.1))
                .collect();
            retried += self.client.groups().settle(&self.topic, &self.group, &ranges, Settlement::RetryParked).await?;
        }
        if retried >= self.events.len() as u64 {
            return Ok(Vec::new());
        }

        let mut cursors = self.cursors().await?;
        let mut left = Vec::new();
        for event in std::mem::take(&mut self.events) {
            if !is_acked(self.cursor(&mut cursors, event.copy_position.0).await?, event.copy_position.1) {
                left.push(event);
            }
        }
        Ok(left)
    }

    /// Removes the events from the list. They stay in the dead-letter topic.
    ///
    /// # Errors
    ///
    /// See [`Groups::skip`](crate::Groups::skip).
    pub async fn discard(self) -> Result<(), Error> {
        for events in self.events.chunks(RANGES_MAX) {
            let ranges: Vec<_> = events
                .iter()
                .map(|event| (event.copy_position.0, event.copy_position.1, event.copy_position.1))
                .collect();
            self.client.groups().skip(&self.dead_letter_topic, &self.group, &ranges).await?;
        }
        Ok(())
    }

    /// Returns the group's cursor in each partition of the dead-letter topic. Partitions whose owner did not respond
    /// are missing.
    async fn cursors(&self) -> Result<BTreeMap<u32, GroupCursor>, Error> {
        let description = self.client.groups().describe(&self.dead_letter_topic, &self.group).await?;
        Ok(description.cursors.into_iter().map(|cursor| (cursor.partition, cursor)).collect())
    }

    /// Returns a partition's cursor, polling while it is missing from `known`. Without it, resolved events would be
    /// listed again.
    async fn cursor<'a>(
        &self,
        known: &'a mut BTreeMap<u32, GroupCursor>,
        partition: u32,
    ) -> Result<&'a GroupCursor, Error> {
        let deadline = Instant::now() + CURSOR_TIMEOUT;
        while !known.contains_key(&partition) && Instant::now() < deadline {
            sleep(CURSOR_PAUSE).await;
            known.extend(self.cursors().await?);
        }
        known.get(&partition).ok_or_else(|| {
            let topic = &self.dead_letter_topic;
            let message =
                format!("the owner of partition {partition} of {topic} did not report which events are resolved");
            Error::refused(ErrorCode::NotReady, message)
        })
    }

    /// Parses a dead letter. Returns `None` for events of other groups or producers that share the dead-letter topic.
    fn parse_own(&self, event: Event, position: (u32, u64)) -> Option<ParkedEvent> {
        let header = |name: &str| event.headers.get(name).map_or("", String::as_str);
        if header(parked::TOPIC) != self.topic || header(parked::GROUP) != self.group {
            return None;
        }
        Some(ParkedEvent {
            partition: header(parked::PARTITION).parse().ok()?,
            offset: header(parked::OFFSET).parse().ok()?,
            failures: header(parked::FAILURES).parse().unwrap_or(0),
            reason: header(parked::REASON).to_owned(),
            parked_ms: header(parked::PARKED_MS).parse().unwrap_or(0),
            event,
            copy_position: position,
        })
    }
}

fn is_acked(cursor: &GroupCursor, offset: u64) -> bool {
    offset < cursor.acked_below || cursor.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
}
