//! An upload in progress: splits the file into chunks and publishes them while more data arrives.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use weft_api::{error, over};
use weft_broker::sessions::SessionManager;
use weft_proto::v1::{Error, ErrorCode, Receipt};
use weft_telemetry::GaugeGuard;

use super::FileId;
use super::file::StoredFile;
use super::hash::Hash;
use super::progress::Progress;
use super::store::HandledWait;
use super::writer::UploadWriter;

/// Number of chunks between progress events, which limits how many chunks a resuming request must reread.
const PROGRESS_CHUNKS: u64 = 32;

/// An upload in progress on this node. If it is dropped, the client must resend the unflushed data.
pub struct FileUpload {
    id: FileId,
    progress: Progress,
    writer: UploadWriter,
    /// The hash of all bytes passed to `writer`.
    hash: Hash,
    /// The partial next chunk.
    chunk_buffer: BytesMut,
    /// Never 0.
    chunk_bytes: usize,
    _counted: GaugeGuard,
}

impl FileUpload {
    /// Continues after the writer's stored prefix. For `chunk_bytes`, see [`super::topic::prepare`].
    pub(super) fn new(id: FileId, progress: Progress, writer: UploadWriter, chunk_bytes: usize) -> FileUpload {
        let uploads = writer.sessions.metrics().uploads.clone();
        let hash = writer.stored().hash.clone();
        FileUpload {
            id,
            progress,
            writer,
            hash,
            chunk_buffer: BytesMut::new(),
            chunk_bytes,
            _counted: GaugeGuard::new(uploads),
        }
    }

    /// Returns the ID with which the upload is resumed.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// Returns the number of bytes received. They are stored after `flush`.
    pub fn bytes(&self) -> u64 {
        self.writer.bytes() + self.chunk_buffer.len() as u64
    }

    /// Returns the file's declared size in bytes, if any.
    pub fn length(&self) -> Option<u64> {
        self.progress.length
    }

    /// Declares the file's size, unless it is already declared. Later requests see it after `flush`.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if a different size was declared or more bytes are stored, `TOO_LARGE`, or a publish error.
    pub async fn declare_length(&mut self, length: u64) -> Result<(), Error> {
        check_size(&self.writer.sessions, length)?;
        let conflict = match self.progress.length {
            Some(declared) if declared == length => return Ok(()),
            Some(declared) => format!("was declared earlier as {declared}"),
            None if self.bytes() > length => format!("{} bytes have already been uploaded", self.bytes()),
            None => {
                self.progress.length = Some(length);
                self.progress.advance_to(self.writer.stored());
                return self.writer.queue_progress(&self.progress).await;
            }
        };
        Err(error(ErrorCode::InvalidArgument, format!("the file's length is {length}, but {conflict}")))
    }

    /// Adds metadata from the client, such as other form fields.
    pub fn set_fields(&mut self, fields: &BTreeMap<String, String>) {
        self.progress.about.fields.clone_from(fields);
    }

    /// Reads `body` to its end, as fast as chunks are stored, and buffers only a few chunks.
    ///
    /// # Errors
    ///
    /// An error of `body`, `TOO_LARGE`, `NOT_READY` during shutdown, or a publish error.
    pub async fn receive<E: From<Error>>(
        &mut self,
        mut body: impl Stream<Item = Result<Bytes, E>> + Unpin,
    ) -> Result<(), E> {
        let stop = self.writer.sessions.stop_token().clone();
        loop {
            let data = tokio::select! {
                biased;
                answers = self.writer.next_results() => {
                    self.writer.handle_results(answers).await?;
                    continue;
                }
                () = stop.cancelled() => return Err(self.writer.sessions.shutdown_error().into()),
                data = body.next() => data,
            };
            match data {
                Some(data) => self.write(data?).await?,
                None => return Ok(()),
            }
        }
    }

    /// Stores all bytes received so far.
    ///
    /// # Errors
    ///
    /// Fails if they cannot be published.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.seal().await?;
        self.writer.flush().await?;
        // Free the buffer, because the upload may now be idle for long, waiting for more data or for the other files of
        // its form.
        self.chunk_buffer = BytesMut::new();
        Ok(())
    }

    /// Stores the remaining bytes and announces the file.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the size differs from the declared length, or a publish error.
    pub(super) async fn finish(mut self, handling: &HandledWait) -> Result<(StoredFile, Receipt), Error> {
        self.flush().await?;
        let bytes = self.bytes();
        if let Some(length) = self.length().filter(|length| *length != bytes) {
            let message = format!("the file has {bytes} bytes, but its declared length is {length}");
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        self.progress.advance_to(self.writer.stored());
        self.progress.hash.clear();
        self.progress.sha256 = Some(self.hash.digest());
        let offset = self.writer.commit_progress(&self.progress).await?;
        let UploadWriter { sessions, caller, topic, key, .. } = self.writer;
        let file = StoredFile { topic, id: FileId { offset, ..self.id }, key, progress: self.progress };
        let receipt = file.announce(&sessions, &caller, handling).await?;
        sessions.metrics().files.inc();
        Ok((file, receipt))
    }

    async fn write(&mut self, mut data: Bytes) -> Result<(), Error> {
        let bytes = self.bytes() + data.len() as u64;
        check_size(&self.writer.sessions, bytes)?;
        if let Some(length) = self.length().filter(|length| *length < bytes) {
            let message = format!("the file exceeds its declared length of {length} bytes");
            return Err(error(ErrorCode::InvalidArgument, message));
        }
        while !data.is_empty() {
            let free = self.chunk_bytes - self.chunk_buffer.len();
            self.chunk_buffer.extend_from_slice(&data.split_to(free.min(data.len())));
            if self.chunk_buffer.len() == self.chunk_bytes {
                self.seal().await?;
                self.chunk_buffer.reserve(self.chunk_bytes);
            }
        }
        Ok(())
    }

    /// Publishes the buffered bytes as a chunk, waiting for capacity if necessary.
    async fn seal(&mut self) -> Result<(), Error> {
        if self.chunk_buffer.is_empty() {
            return Ok(());
        }
        if self.writer.stored().chunks - self.progress.chunks >= PROGRESS_CHUNKS {
            self.progress.advance_to(self.writer.stored());
            self.writer.queue_progress(&self.progress).await?;
        }
        let data = self.chunk_buffer.split().freeze();
        let mut hash = self.hash.clone();
        hash.update(&data);
        self.writer.write(data, hash.clone()).await?;
        self.hash = hash;
        Ok(())
    }
}

/// Rejects a file size above `events.file_bytes_max`.
pub(super) fn check_size(sessions: &SessionManager, bytes: u64) -> Result<(), Error> {
    const LIMIT: &str = "events.file_bytes_max";
    let bytes_max = sessions.config().file_bytes_max.as_u64();
    if bytes <= bytes_max {
        return Ok(());
    }
    sessions.metrics().files_refused.inc();
    let message = format!("the file is larger than {LIMIT} ({bytes_max})");
    Err(over(ErrorCode::TooLarge, LIMIT, bytes_max, message))
}
