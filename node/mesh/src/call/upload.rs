//! Tracks the upload of a request, so that a slow client does not count against an instance.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::body::{BodyPart, BodySource};
use super::failure::CallError;
use super::protocol::Protocol;

/// The upload progress of a request's body.
pub(crate) struct UploadProgress {
    began: Instant,
    /// When a part of the body was last forwarded, in microseconds after `began`.
    forwarded_after_us: AtomicU64,
    complete: AtomicBool,
}

impl UploadProgress {
    pub(crate) fn new(began: Instant) -> UploadProgress {
        UploadProgress { began, forwarded_after_us: AtomicU64::new(0), complete: AtomicBool::new(false) }
    }

    /// Returns when the call arrived.
    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    /// Returns whether the client has sent the whole request.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Relaxed)
    }

    /// Returns the time from the last forwarded part of the body to `now`.
    pub(crate) fn idle_at(&self, now: Instant) -> Duration {
        (now - self.began).saturating_sub(Duration::from_micros(self.forwarded_after_us.load(Ordering::Relaxed)))
    }
}

/// A request body that keeps `upload` up to date.
pub(crate) struct TrackedBody<'a, S> {
    pub(crate) source: S,
    pub(crate) upload: &'a UploadProgress,
}

impl<P: Protocol, S: BodySource<P>> BodySource<P> for TrackedBody<'_, S> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        let part = self.source.next().await?;
        self.upload.complete.store(!matches!(part, BodyPart::Data(_, false)), Ordering::Relaxed);
        Ok(part)
    }

    fn release(&mut self, bytes: usize) {
        self.upload.forwarded_after_us.store(self.upload.began.elapsed().as_micros() as u64, Ordering::Relaxed);
        self.source.release(bytes);
    }

    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        self.source.read_ahead()
    }
}
