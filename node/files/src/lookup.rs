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
use super::log::{CHUNK, FILE, LogPosition, PROGRESS, UploadLog, chunk};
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
    /// `NOT_FOUND`, `OFFSET_TRIMMED`, or `FAILED_PRECONDITION` if several files have the ID. Also fails if its events cannot be read.
    pub(super) async fn read(opener: &SubscriptionOpener, caller: &Caller, id: FileId) -> Result<UploadLookup, Error> {
        let mut first_error = None;
        let mut confirmed = Vec::new();
        let mut unconfirmed = Vec::new();
        for topic in topics(opener, id).await?.into_iter().filter(|topic| id.partition < topic.partitions) {
            match UploadLookup::read_in(opener, caller, id, topic).await {
                Ok(found) => match found.issued_topic_id(opener, caller).await? {
                    Some(issued) if issued == id.topic => confirmed.push(found),
                    Some(_) => {}
                    None => unconfirmed.push(found),
                },
                // After a transient error the file may still be in this topic, and another topic may hold another file.
                Err(error) if error.retry() != Retry::Never => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        let mut matches = if confirmed.is_empty() { unconfirmed } else { confirmed }.into_iter();
        let first = matches.next().ok_or_else(|| first_error.unwrap_or_else(|| not_found(id)))?;
        // Copies of one topic hold the same upload.
        match matches.find(|other| other.history.key != first.history.key) {
            Some(other) => Err(ambiguous(id, &first.topic, &other.topic)),
            None => Ok(first),
        }
    }

    /// Returns the topic ID with which this upload's ID was issued, or `None` if that is unknown.
    ///
    /// A restore can give a topic the ID that another one had at the source. Only a file's announcement records its original ID.
    async fn issued_topic_id(&self, opener: &SubscriptionOpener, caller: &Caller) -> Result<Option<u32>, Error> {
        if self.topic.former_ids.is_empty() {
            return Ok(Some(self.topic.id));
        }
        if !self.history.is_complete() {
            return Ok(None);
        }

        let from = LogPosition { topic: &self.topic, partition: self.id.partition, offset: self.history.offset + 1 };
        let mut log = UploadLog::open(opener, caller, from, Some((&self.history.key, Some(FILE)))).await?;
        let Some((_, announcement)) = log.next().await? else { return Ok(None) };
        let file: serde_json::Value = serde_json::from_slice(&announcement.data).unwrap_or_default();
        Ok(file["id"].as_str().and_then(FileId::parse).map(|id| id.topic))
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

fn ambiguous(id: FileId, one: &TopicRecord, other: &TopicRecord) -> Error {
    let message = format!(
        "file ID {id} is ambiguous, because topics {} and {} both had its topic ID; use a token that can read only one of them",
        one.name, other.name
    );
    error(ErrorCode::FailedPrecondition, message)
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
