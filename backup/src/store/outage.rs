//! Repeats the operations on an S3 store during an outage.
//!
//! `object_store` repeats a request only briefly, and neither an interrupted upload nor a listing whose body is cut off. All
//! operations on a backup location are idempotent, so they can be repeated whole.

use std::error::Error as StdError;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use object_store::client::HttpError;
use tokio::time::{Instant, sleep};
use weft_common::Backoff;
use weft_common::rng::SeededRng;

use crate::callbacks::WaitNotice;
use crate::error::explained;
use crate::ids::random;

/// How long an operation is repeated after its first failure.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_secs(5));
/// Concurrent operations share one notice within this time.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);

/// The retry policy of a store.
#[derive(Debug)]
pub(crate) struct OutageRetries {
    attempts_max: u32,
    noticed_at: Mutex<Option<Instant>>,
}

impl OutageRetries {
    pub(crate) fn new(attempts_max: u32) -> OutageRetries {
        OutageRetries { attempts_max, noticed_at: Mutex::new(None) }
    }

    /// Runs an operation until it succeeds, fails permanently, or has failed for [`OUTAGE_MAX`].
    pub(crate) async fn run<T, F>(
        &self,
        on_wait: Option<&WaitNotice>,
        operation: impl Fn() -> F,
    ) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut first_failure = None;
        let mut retries = 0;
        loop {
            let error = match operation().await {
                Err(error) if is_temporary(&error) => error,
                outcome => return outcome,
            };
            let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= OUTAGE_MAX || retries + 1 >= self.attempts_max {
                return Err(error);
            }

            if let Some(on_wait) = on_wait
                && self.is_notice_due()
            {
                let left_s = (OUTAGE_MAX - failing_for).as_secs_f64().ceil();
                on_wait(&format!("the store is unavailable, retrying for up to {left_s} s: {}", explained(&error)));
            }
            sleep(BACKOFF.pause(retries, SeededRng::new(random()).roll())).await;
            retries += 1;
        }
    }

    fn is_notice_due(&self) -> bool {
        let mut noticed_at = self.noticed_at.lock().expect("nothing panics while it holds the time");
        if noticed_at.is_some_and(|at| at.elapsed() < NOTICE_INTERVAL) {
            return false;
        }
        *noticed_at = Some(Instant::now());
        true
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(Some(error as &(dyn StdError + 'static)), |error| (*error).source())
}

/// Returns the HTTP status of a rejected request. `object_store` exposes it only in the message.
fn status(error: &object_store::Error) -> Option<u16> {
    explained(error).split_once("non-2xx status code: ")?.1.get(..3)?.parse().ok()
}

fn is_temporary(error: &object_store::Error) -> bool {
    if !matches!(error, object_store::Error::Generic { .. }) || is_full(error) {
        return false;
    }
    let text = explained(error);
    match status(error) {
        // S3 answers an upload that has stalled with 400.
        Some(400) => text.contains("<Code>RequestTimeout</Code>"),
        Some(status) => matches!(status, 408 | 429 | 500 | 502..=504),
        // A proxy can end a response without an error, so that only the listing's XML is incomplete.
        None if text.contains("invalid list response") => true,
        None => causes(error).any(|cause| cause.is::<HttpError>()) && !text.contains("invalid peer certificate"),
    }
}

/// Whether a write was rejected because of a quota or a full disk.
pub(crate) fn is_full(error: &object_store::Error) -> bool {
    let mut kinds = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    kinds.any(|kind| matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
        || status(error) == Some(507)
        || explained(error).contains("QuotaExceeded</Code>")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use object_store::client::HttpErrorKind;

    use super::*;

    fn generic(source: impl Into<Box<dyn StdError + Send + Sync>>) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: source.into() }
    }

    fn rejected(status: &str, code: &str) -> object_store::Error {
        generic(format!("Server returned non-2xx status code: {status}: <Error><Code>{code}</Code></Error>"))
    }

    fn reset() -> object_store::Error {
        generic(HttpError::new(HttpErrorKind::Interrupted, io::Error::from(io::ErrorKind::ConnectionReset)))
    }

    /// Returns whether an operation outlasts an outage, and the numbers of its attempts and notices.
    async fn during(outage: Duration, attempts_max: u32) -> (bool, u32, u32) {
        let began = Instant::now();
        let attempts = AtomicU32::new(0);
        let notices = Arc::new(AtomicU32::new(0));
        let counter = notices.clone();
        let on_wait: WaitNotice = Arc::new(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let operation = || {
            attempts.fetch_add(1, Ordering::Relaxed);
            std::future::ready(if began.elapsed() < outage { Err(reset()) } else { Ok(()) })
        };
        let outcome = OutageRetries::new(attempts_max).run(Some(&on_wait), operation).await;
        (outcome.is_ok(), attempts.into_inner(), notices.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn retries_by_elapsed_time() {
        assert_eq!(during(Duration::ZERO, u32::MAX).await, (true, 1, 0));
        assert!(matches!(during(Duration::from_secs(60), u32::MAX).await, (true, _, 2)));
        assert!(matches!(during(OUTAGE_MAX, u32::MAX).await, (true, ..)));
        assert!(matches!(during(OUTAGE_MAX + BACKOFF.max * 2, u32::MAX).await, (false, ..)));
        assert_eq!(during(OUTAGE_MAX, 3).await, (false, 3, 1));
    }

    #[test]
    fn distinguishes_outages_from_full_stores_and_mistakes() {
        for (error, temporary, full) in [
            (reset(), true, false),
            (rejected("503 Service Unavailable", "SlowDown"), true, false),
            (rejected("400 Bad Request", "RequestTimeout"), true, false),
            (rejected("400 Bad Request", "AuthorizationHeaderMalformed"), false, false),
            (rejected("501 Not Implemented", "NotImplemented"), false, false),
            (rejected("400 Bad Request", "XMinioAdminBucketQuotaExceeded"), false, true),
            (rejected("507 Insufficient Storage", "XMinioStorageFull"), false, true),
            (generic(io::Error::from(io::ErrorKind::StorageFull)), false, true),
        ] {
            assert_eq!((is_temporary(&error), is_full(&error)), (temporary, full), "{error}");
        }
    }
}
