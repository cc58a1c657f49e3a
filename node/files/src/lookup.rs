//! Read-only lookup of uploads and files in the log.

use weft_api::error;
use weft_broker::sessions::polled::SubscriptionOpener;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Retry};

use super::FileId;
use super::file::StoredFile;
use super::history::History;
use super::log::{CHUNK, LogPosition, PROGRESS, UploadLog, chunk};
use super::progress::{Progress, Turn};
use super::window::StoredPrefix;
use super::writer::superseded;

/// An upload or file that was found in the log.
pub(super) struct UploadLookup {
    pub(super) topic: TopicRecord,
    pub(super) id: FileId,
    pub(super) history: History,
}

impl UploadLookup {
    /// Finds an upload or file, and replays its progress events.
    ///
    /// # Errors
    /// `NOT_FOUND` or `OFFSET_TRIMMED`. Also fails if its events cannot be read.
    pub(super) async fn read(opener: &SubscriptionOpener, caller: &Caller, id: FileId) -> Result<UploadLookup, Error> {
        let mut first_error = None;
        for topic in topics(opener, id).await?.into_iter().filter(|topic| id.partition < topic.partitions) {
            match UploadLookup::read_in(opener, caller, id, topic).await {
                Ok(found) => return Ok(found),
                // After a transient error the file may still be in this topic, and another topic may hold another file.
                Err(error) if error.retry() != Retry::Never => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| not_found(id)))
    }

    async fn read_in(
        opener: &SubscriptionOpener,
        caller: &Caller,
        id: FileId,
        topic: TopicRecord,
    ) -> Result<UploadLookup, Error> {
        let missing = || not_found(id);
        let from = |offset| LogPosition { topic: &topic, partition: id.partition, offset };
        let first = async { UploadLog::open(opener, caller, from(id.offset), None).await?.next().await }.await;
        // The offset of an invented ID can be past the end of the partition.
        let first =
            first.map_err(|error| if error.code() == ErrorCode::InvalidArgument { missing() } else { error })?;
        let (offset, event) = first.filter(|(offset, _)| *offset == id.offset).ok_or_else(missing)?;
        let mut history = History::begin(offset, &event).ok_or_else(missing)?;
        if !history.is_complete() {
            let mut log =
                UploadLog::open(opener, caller, from(offset + 1), Some((&history.key, Some(PROGRESS)))).await?;
            while !history.is_complete()
                && let Some((offset, event)) = log.next().await?
            {
                history.add(offset, &event.data);
            }
        }
        Ok(UploadLookup { topic, id, history })
    }

    /// Returns the stored prefix of the file, including the chunks that follow the latest progress event.
    ///
    /// # Errors
    /// Fails if the upload's events cannot be read.
    pub(super) async fn stored(&self, opener: &SubscriptionOpener, caller: &Caller) -> Result<StoredPrefix, Error> {
        let mut stored = self.history.stored()?;
        let from = LogPosition { topic: &self.topic, partition: self.id.partition, offset: stored.mark.offset };
        let mut log = UploadLog::open(opener, caller, from, Some((&self.history.key, Some(CHUNK)))).await?;
        while let Some((offset, at, data)) = log.next_chunk().await? {
            stored.add(offset, at, &data);
        }
        Ok(stored)
    }

    /// Adds to `stored` the chunks that earlier writers stored before the writer `turn` took over at log `offset`. They
    /// may have completed the file.
    ///
    /// # Errors
    /// `PRODUCER_FENCED` if another request won the takeover. Also fails if the upload's events cannot be read.
    pub(super) async fn catch_up(
        &mut self,
        opener: &SubscriptionOpener,
        caller: &Caller,
        stored: &mut StoredPrefix,
        (offset, turn): (u64, &Turn),
    ) -> Result<(), Error> {
        let from = LogPosition { topic: &self.topic, partition: self.id.partition, offset: stored.mark.offset };
        let mut log = UploadLog::open(opener, caller, from, Some((&self.history.key, None))).await?;
        while let Some((at, event)) = log.next().await? {
            if at == offset {
                let is_ours = Progress::decode(&event.data).is_ok_and(|progress| progress.turn == *turn);
                return if is_ours { Ok(()) } else { Err(superseded()) };
            }
            if event.r#type == PROGRESS {
                self.history.add(at, &event.data);
            } else if let Some((byte, data)) = chunk(event) {
                stored.add(at, byte, &data);
            }
        }
        Err(error(ErrorCode::NotReady, "this node has not caught up with the upload's progress; retry at another node"))
    }

    /// Converts a complete upload into its file.
    pub(super) fn file(self) -> StoredFile {
        let History { key, progress, offset, .. } = self.history;
        StoredFile { topic: self.topic, id: FileId { offset, ..self.id }, key, progress }
    }
}

fn not_found(id: FileId) -> Error {
    error(ErrorCode::NotFound, format!("there is no file {id}"))
}

/// The topics that can hold a file: the one that its ID names, and those that were restored from a topic with that ID.
///
/// If this node knows none, the topic may be new, so the registry's leader is queried.
async fn topics(opener: &SubscriptionOpener, id: FileId) -> Result<Vec<TopicRecord>, Error> {
    let sessions = &opener.sessions;
    let topic = TopicId(id.topic);
    let known: Vec<TopicRecord> = sessions.forwarder().view().registry.topics_known_as(topic).cloned().collect();
    if !known.is_empty() {
        return Ok(known);
    }
    sessions.registry().check_caught_up()?;
    Ok(sessions.registry().read(sessions.config().open_timeout).await?.topics_known_as(topic).cloned().collect())
}
