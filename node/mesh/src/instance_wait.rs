//! Measures an instance's latency from the last request byte, so that a slow upload does not count against the instance.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::body::{BodyPart, BodySource};
use super::failure::CallError;
use super::protocol::Protocol;

/// When the newest piece of a request's body was passed on.
pub(super) struct LastPassed {
    came: Instant,
    /// After `came`.
    after_us: AtomicU64,
}

impl LastPassed {
    pub(super) fn new() -> LastPassed {
        LastPassed { came: Instant::now(), after_us: AtomicU64::new(0) }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.came.elapsed().saturating_sub(Duration::from_micros(self.after_us.load(Ordering::Relaxed)))
    }
}

/// A request's body that keeps `passed` up to date.
pub(super) struct Watched<'a, S> {
    pub(super) source: S,
    pub(super) passed: &'a LastPassed,
}

impl<P: Protocol, S: BodySource<P>> BodySource<P> for Watched<'_, S> {
    fn next(&mut self) -> impl Future<Output = Result<BodyPart<P>, CallError>> + Send {
        self.source.next()
    }

    fn release(&mut self, bytes: usize) {
        self.passed.after_us.store(self.passed.came.elapsed().as_micros() as u64, Ordering::Relaxed);
        self.source.release(bytes);
    }

    fn read_ahead(&mut self) -> impl Future<Output = CallError> + Send {
        self.source.read_ahead()
    }
}
