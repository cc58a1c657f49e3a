//! The outputs in handlers' responses.

use std::sync::Arc;

use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_host::BoxFuture;
use weft_proto::internal::v1::RoutedOutput;
use weft_proto::v1::{Error, ErrorCode, HandleResponse, Output, Verdict};

/// Validates and authorizes a caller's outputs, and chooses their partitions. The string is their default namespace.
pub type OutputRouter =
    Arc<dyn Fn(Caller, String, Vec<Output>) -> BoxFuture<'static, Result<Vec<RoutedOutput>, Error>> + Send + Sync>;

/// A handler's response whose outputs have been routed. The verdict PUBLISH has become HANDLED.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutedResponse {
    pub(super) response: HandleResponse,
    pub(super) outputs: Vec<RoutedOutput>,
    /// The handler's outputs were rejected, so the verdict has become RETRY.
    pub(super) is_rejected: bool,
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
            // An older node would ignore them, so the mistake must not go unnoticed.
            return Err(error(
                ErrorCode::InvalidArgument,
                "the response has outputs, so its verdict must be 5 (publish)",
            ));
        }
        let outputs =
            if outputs.is_empty() { Vec::new() } else { route(caller(), namespace.to_owned(), outputs).await? };
        Ok(RoutedResponse { response, outputs, is_rejected: false })
    }
}
