//! The outputs in handlers' responses.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_host::BoxFuture;
use weft_proto::internal::v1::RoutedOutput;
use weft_proto::v1::{Delivery, Error, ErrorCode, HandleResponse, OffsetRange, Output, Verdict};

use super::push::range_of;

/// Validates and authorizes a caller's outputs, and chooses their partitions. The string is their default namespace.
pub type OutputRouter =
    Arc<dyn Fn(Caller, String, Vec<Output>) -> BoxFuture<'static, Result<Vec<RoutedOutput>, Error>> + Send + Sync>;

/// A handler's response whose outputs have been routed. The verdict PUBLISH has become HANDLED.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutedResponse {
    pub(super) response: HandleResponse,
    pub(super) outputs: Vec<RoutedOutput>,
    /// Set if the handler's outputs were rejected, so that the verdict has become RETRY.
    pub(super) rejection: Option<OutputRejection>,
}

/// Why a handler's outputs were rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputRejection {
    /// A quota or the cluster cannot take them now, which is not a failure of the event.
    Transient,
    Invalid,
}

impl OutputRejection {
    pub(super) fn of(error: &Error) -> OutputRejection {
        match error.code() {
            ErrorCode::Overloaded | ErrorCode::DiskFull | ErrorCode::NotReady | ErrorCode::NoOwner => {
                OutputRejection::Transient
            }
            _ => OutputRejection::Invalid,
        }
    }
}

/// Restarts the ack deadlines of a call's events while an HTTP service works on them, or their outputs wait for a rate quota.
pub(super) struct DeadlineExtender {
    pub(super) extensions: mpsc::Sender<Vec<OffsetRange>>,
    pub(super) period: Duration,
    pub(super) extended: Instant,
}

impl DeadlineExtender {
    pub(super) async fn during<T>(&mut self, events: &[Delivery], work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let due = self.extended + self.period;
            tokio::select! {
                biased;
                output = &mut work => return output,
                // The block creates no timer unless the work waits.
                () = async { sleep_until(due).await } => self.extended = Instant::now(),
            }
            // The session owns the receiver and this future.
            let _ = self.extensions.send(events.iter().map(range_of).collect()).await;
        }
    }
}

impl RoutedResponse {
    /// Returns a response that nacks the event.
    pub(super) fn retry(reason: String) -> RoutedResponse {
        let response = HandleResponse { verdict: Verdict::Retry.into(), reason, ..HandleResponse::default() };
        RoutedResponse { response, ..RoutedResponse::default() }
    }

    /// Routes the outputs of a response as `caller`.
    ///
    /// # Errors
    ///
    /// `INVALID_ARGUMENT` if there are outputs without the verdict PUBLISH, and the errors of a publish.
    pub(super) async fn of(
        mut response: HandleResponse,
        route: &OutputRouter,
        caller: impl FnOnce() -> Caller,
        namespace: &str,
    ) -> Result<RoutedResponse, Error> {
        let outputs = std::mem::take(&mut response.outputs);
        if response.verdict() == Verdict::Publish {
            response.set_verdict(Verdict::Handled);
        } else if !outputs.is_empty() {
            return Err(error(
                ErrorCode::InvalidArgument,
                "the response has outputs, so its verdict must be 5 (publish)",
            ));
        }
        let outputs =
            if outputs.is_empty() { Vec::new() } else { route(caller(), namespace.to_owned(), outputs).await? };
        Ok(RoutedResponse { response, outputs, rejection: None })
    }
}
