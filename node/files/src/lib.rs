//! Protocol-independent file storage in topics. All state of an upload is in the log, so any node can resume it:
//!
//! | event | |
//! |---|---|
//! | `dev.weft.file.progress` | starts the upload; its offset is the upload's id |
//! | `dev.weft.file.chunk` | a part of the file |
//! | `dev.weft.file.progress` | periodic progress; the last one covers the whole file, and its offset is the file's id |
//! | `dev.weft.file` | announces the complete file; handlers subscribe to it |
//!
//! All have one key, so they are in one partition, in order. One request at a time writes to an upload: see [`writer`].

mod assembly;
mod file;
mod hash;
mod history;
mod id;
mod log;
mod lookup;
mod name;
mod progress;
mod store;
mod topic;
mod upload;
mod window;
mod writer;

use std::ops::Range;

use tokio::sync::oneshot;
use weft_api::error;
use weft_broker::sessions::polled::{QualifiedName, SubscriptionOpener};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::hashing::key_partition;
use weft_proto::v1::{Ack, Error, ErrorCode, Receipt};

pub use file::{FileReader, StoredFile};
pub use id::FileId;
pub use name::sanitize_file_name;
pub use progress::FileMetadata;
pub use store::HandledWait;
pub use upload::FileUpload;

use lookup::UploadLookup;
use progress::{Mark, Progress, Turn};
use store::may_publish;
use upload::check_size;
use window::StoredPrefix;
use writer::UploadWriter;

/// Chunk size in bytes, if the topic allows events that large.
pub const CHUNK_BYTES: usize = 512 << 10;

/// Stores and reads files. Cheap to clone.
#[derive(Clone)]
pub struct FileStore {
    opener: SubscriptionOpener,
}

/// The result of resuming an upload.
pub enum ResumedUpload {
    /// The upload continues at the requested offset.
    Upload(Box<FileUpload>),
    /// The upload has this many bytes, so the client must resume at that offset.
    OffsetMismatch(u64),
    /// The upload was already complete.
    File(Box<StoredFile>, Option<Receipt>),
}

/// The progress of an upload.
pub enum UploadStatus {
    /// The upload is incomplete. `length` is the file's declared size in bytes, if any.
    Upload { bytes: u64, length: Option<u64>, metadata: FileMetadata },
    /// The upload is complete.
    File(Box<StoredFile>),
}

impl FileStore {
    /// Creates a store whose uploads and downloads run on `opener`.
    pub fn new(opener: SubscriptionOpener) -> FileStore {
        FileStore { opener }
    }

    /// Starts an upload. `length` is the file's size in bytes, if known.
    ///
    /// # Errors
    ///
    /// `UNKNOWN_TOPIC`, `UNKNOWN_GROUP`, `TOO_LARGE` or a publish error. `FAILED_PRECONDITION` if the topic cannot store files.
    pub async fn begin(
        &self,
        caller: &Caller,
        topic: &QualifiedName,
        (about, length): (FileMetadata, Option<u64>),
        handling: &HandledWait,
    ) -> Result<FileUpload, Error> {
        let sessions = &self.opener.sessions;
        check_size(sessions, length.unwrap_or_default())?;
        let topic = sessions.topic(&topic.namespace, &topic.name).await?;
        may_publish(sessions, caller, &topic)?;
        // Validate the groups to wait for before the client sends the file, not after.
        sessions.handled_spec(caller, &topic, handling.ack, (&handling.groups, handling.timeout_ms)).await?;
        let chunk_bytes = topic::prepare(sessions, &topic).await?;
        let host = sessions.host();
        let key = format!("{:016x}{:016x}", host.random_id(), host.random_id());
        let mut writer = UploadWriter::new(sessions, caller, &topic, &key, 0);
        let mut progress = Progress { about, length, ..Progress::default() };
        let offset = writer.commit_progress(&progress).await?;
        let id = FileId { topic: topic.id, partition: key_partition(&topic, key.as_bytes()), offset };
        let mark = Mark { bytes: 0, offset: offset + 1 };
        progress.mark(mark);
        writer.resume_from(StoredPrefix { mark, ..StoredPrefix::default() });
        Ok(FileUpload::new(id, progress, writer, chunk_bytes))
    }

    /// Returns an upload's progress without changing it.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND` or `OFFSET_TRIMMED`. Also fails if the upload's events cannot be read.
    pub async fn status(&self, caller: &Caller, id: FileId) -> Result<UploadStatus, Error> {
        let found = UploadLookup::read(&self.opener, caller, id).await?;
        if found.history.is_complete() {
            return Ok(UploadStatus::File(found.file().into()));
        }
        let stored = found.stored(&self.opener, caller).await?;
        let Progress { length, about, .. } = found.history.progress;
        Ok(UploadStatus::Upload { bytes: stored.mark.bytes, length, metadata: about })
    }

    /// Returns an upload's progress. If all its bytes are stored, first completes and announces the file if necessary,
    /// because some clients treat a full offset as success. Changes nothing if the caller may not publish.
    ///
    /// # Errors
    ///
    /// As for [`FileStore::status`], [`FileStore::resume`] and [`FileStore::finish`].
    pub async fn status_and_complete(&self, caller: &Caller, id: FileId) -> Result<UploadStatus, Error> {
        let status = self.status(caller, id).await?;
        let bytes = match &status {
            UploadStatus::Upload { bytes, length, .. } if *length == Some(*bytes) => *bytes,
            UploadStatus::Upload { .. } => return Ok(status),
            UploadStatus::File(file) => file.bytes(),
        };
        let handling = HandledWait { ack: Ack::Committed, groups: Vec::new(), timeout_ms: 0 };
        match self.resume(caller, id, bytes, &handling).await {
            Ok(ResumedUpload::Upload(upload)) => Ok(UploadStatus::File(self.finish(*upload, handling).await?.0.into())),
            Ok(ResumedUpload::File(file, _)) => Ok(UploadStatus::File(file)),
            Ok(ResumedUpload::OffsetMismatch(_)) => Ok(status),
            Err(error) if error.code() == ErrorCode::PermissionDenied => Ok(status),
            Err(error) => Err(error),
        }
    }

    /// Returns the maximum size of a file in bytes: `events.file_bytes_max`.
    pub fn file_bytes_max(&self) -> u64 {
        self.opener.sessions.config().file_bytes_max.as_u64()
    }

    /// Resumes an upload from any node at byte `offset`, fencing any other request that writes to it.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, `OFFSET_TRIMMED`, `UNKNOWN_GROUP`, or `PRODUCER_FENCED` if another request resumed it first. Also fails if its
    /// events cannot be read or its topic no longer accepts files.
    pub async fn resume(
        &self,
        caller: &Caller,
        id: FileId,
        offset: u64,
        handling: &HandledWait,
    ) -> Result<ResumedUpload, Error> {
        let mut found = UploadLookup::read(&self.opener, caller, id).await?;
        may_publish(&self.opener.sessions, caller, &found.topic)?;
        if !found.history.is_complete() {
            // Validate the groups to wait for before the client sends more data, not after the last byte.
            let groups = (handling.groups.as_slice(), handling.timeout_ms);
            self.opener.sessions.handled_spec(caller, &found.topic, handling.ack, groups).await?;
            let chunk_bytes = topic::prepare(&self.opener.sessions, &found.topic).await?;
            let mut stored = found.stored(&self.opener, caller).await?;
            // A request with the wrong offset must not fence the current writer.
            if stored.mark.bytes != offset {
                return Ok(ResumedUpload::OffsetMismatch(stored.mark.bytes));
            }
            let (writer, progress) = self.take_over(caller, &mut found, &mut stored).await?;
            if !found.history.is_complete() {
                // The previous writer may have stored more before it was fenced.
                if stored.mark.bytes != offset {
                    return Ok(ResumedUpload::OffsetMismatch(stored.mark.bytes));
                }
                return Ok(ResumedUpload::Upload(FileUpload::new(id, progress, writer, chunk_bytes).into()));
            }
        }
        let file = found.file();
        // The node that completed the upload may have died before announcing the file.
        let is_announced = file.is_announced(&self.opener, caller).await?;
        let receipt =
            if is_announced { None } else { Some(file.announce(&self.opener.sessions, caller, handling).await?) };
        Ok(ResumedUpload::File(file.into(), receipt))
    }

    /// Fences the previous writer, and updates `stored` with the chunks that it stored before the fence.
    async fn take_over(
        &self,
        caller: &Caller,
        found: &mut UploadLookup,
        stored: &mut StoredPrefix,
    ) -> Result<(UploadWriter, Progress), Error> {
        let sessions = &self.opener.sessions;
        let turn =
            Turn { epoch: found.history.next_epoch()?, request: format!("{:016x}", sessions.host().random_id()) };
        let mut writer = UploadWriter::new(sessions, caller, &found.topic, &found.history.key, turn.epoch);
        let mut progress = Progress { turn, ..found.history.progress.clone() };
        progress.advance_to(stored);
        let offset = writer.commit_progress(&progress).await?;
        found.catch_up(&self.opener, caller, stored, (offset, &progress.turn)).await?;
        writer.resume_from(stored.clone());
        Ok((writer, progress))
    }

    /// Stores the rest of an upload and announces the file. Continues even if the future is dropped.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if the size differs from the declared length, or a publish error.
    pub async fn finish(&self, upload: FileUpload, handling: HandledWait) -> Result<(StoredFile, Receipt), Error> {
        let (done, finished) = oneshot::channel();
        self.opener.tasks.spawn("file", async move {
            let _ = done.send(upload.finish(&handling).await);
        });
        finished.await.unwrap_or_else(|_| Err(self.opener.sessions.shutdown_error()))
    }

    /// Opens a file by its ID or its upload's ID.
    ///
    /// # Errors
    ///
    /// `NOT_FOUND`, `FAILED_PRECONDITION` if it is incomplete, or `OFFSET_TRIMMED` if retention deleted it.
    pub async fn open(&self, caller: &Caller, id: FileId) -> Result<StoredFile, Error> {
        let found = UploadLookup::read(&self.opener, caller, id).await?;
        if !found.history.is_complete() {
            let message = format!("upload {id} is incomplete; resume it first");
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        Ok(found.file())
    }

    /// Starts reading `range`, which must be within the file.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot be opened.
    pub async fn read(&self, caller: &Caller, file: &StoredFile, range: Range<u64>) -> Result<FileReader, Error> {
        file.read(&self.opener, caller, range).await
    }
}

#[cfg(test)]
mod tests;
