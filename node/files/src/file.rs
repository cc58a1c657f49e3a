//! A stored file: its metadata and a reader for its bytes.

use std::ops::Range;

use bytes::Bytes;
use serde_json::{Value, json};
use weft_api::error;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::SubscriptionOpener;
use weft_cluster_base::caller::Caller;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Event, Receipt};
use weft_telemetry::{TRACEPARENT, TRACESTATE};

use super::assembly::Assembly;
use super::id::producers;
use super::log::{CHUNK, FILE, LogPosition, UploadLog};
use super::progress::{FileMetadata, Progress};
use super::store::{HandledWait, store};
use super::{CHUNK_BYTES, FileId};

/// A file in a topic.
pub struct StoredFile {
    pub(super) topic: TopicRecord,
    /// The log position of the upload's last progress event.
    pub(super) id: FileId,
    pub(super) key: String,
    pub(super) progress: Progress,
}

/// Streams a file's bytes at the rate that the client reads them.
pub struct FileReader {
    log: UploadLog,
    assembly: Assembly,
    /// The end of the requested byte range, exclusive.
    end: u64,
}

impl StoredFile {
    /// Returns the file's ID.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// Returns the file's name and content type.
    pub fn metadata(&self) -> &FileMetadata {
        &self.progress.about
    }

    /// Returns the file's size in bytes.
    pub fn bytes(&self) -> u64 {
        self.progress.bytes()
    }

    /// Returns the file's SHA-256 in hexadecimal.
    pub fn sha256(&self) -> &str {
        self.progress.sha256.as_deref().unwrap_or_default()
    }

    /// Returns the description of the file that subscribers receive.
    pub fn json(&self) -> Value {
        let FileMetadata { name, media_type, fields, .. } = self.metadata();
        let first = self.progress.mark_before(0).map_or(0, |mark| mark.offset);
        let mut description = json!({
            "id": self.id.to_string(),
            "name": name,
            "media_type": media_type,
            "size": self.bytes(),
            "sha256": self.sha256(),
            "chunks": self.progress.chunks,
            "partition": self.id.partition,
            "first_offset": first,
        });
        if !fields.is_empty() {
            description["fields"] = json!(fields);
        }
        description
    }

    /// Publishes the event that announces the file. It is stored once, even if several requests announce the file.
    pub(super) async fn announce(
        &self,
        sessions: &SessionManager,
        caller: &Caller,
        handling: &HandledWait,
    ) -> Result<Receipt, Error> {
        let trace = [(TRACEPARENT, caller.trace.parent().unwrap_or_default()), (TRACESTATE, caller.trace.state())];
        let trace = trace.into_iter().filter(|(_, value)| !value.is_empty());
        let event = Event {
            key: self.key.clone().into(),
            // Lets a deduplicating topic drop a repeated announcement.
            id: self.key.clone(),
            r#type: FILE.to_owned(),
            subject: self.metadata().name.clone(),
            datacontenttype: "application/json".to_owned(),
            headers: trace.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            data: self.json().to_string().into(),
            ..Event::default()
        };
        store(sessions, caller, (&self.topic, &event), producers(&self.key).1, handling).await
    }

    /// Whether the file's announcement is in the log.
    pub(super) async fn is_announced(&self, opener: &SubscriptionOpener, caller: &Caller) -> Result<bool, Error> {
        let from = LogPosition { topic: &self.topic, partition: self.id.partition, offset: self.id.offset + 1 };
        let mut log = UploadLog::open(opener, caller, from, Some((&self.key, Some(FILE)))).await?;
        Ok(log.next().await?.is_some())
    }

    /// Starts reading `range`, which must be within the file.
    pub(super) async fn read(
        &self,
        opener: &SubscriptionOpener,
        caller: &Caller,
        range: Range<u64>,
    ) -> Result<FileReader, Error> {
        let corrupt = || error(ErrorCode::Corrupt, "the file record has no start offset");
        let mark = self.progress.mark_before(range.start).ok_or_else(corrupt)?;
        // A chunk has at most `CHUNK_BYTES` and its own offset, so this many offsets can be skipped.
        let offset = mark.offset + (range.start - mark.bytes) / CHUNK_BYTES as u64;
        let from = LogPosition { topic: &self.topic, partition: self.id.partition, offset };
        let log = UploadLog::open(opener, caller, from, Some((&self.key, Some(CHUNK)))).await?;
        Ok(FileReader { log, assembly: Assembly::new(range.start), end: range.end })
    }
}

impl FileReader {
    /// Returns the next bytes, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the chunks cannot be read.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        while self.assembly.bytes() < self.end {
            let missing = || error(ErrorCode::Corrupt, "a chunk of the file is missing");
            let (_, at, data) = self.log.next_chunk().await?.ok_or_else(missing)?;
            // The last chunk may extend past the requested range.
            let wanted = usize::try_from(self.end.saturating_sub(at)).unwrap_or(usize::MAX).min(data.len());
            if let Some(data) = self.assembly.take(at, &data.slice(..wanted)) {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}
