//! Queued calls, which Weft stores and makes when an instance of their service is available.
//!
//! The service needs an idempotency window: `weft service configure SERVICE --idempotency-window 1h`.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use weft_proto::v1::calls_client::CallsClient;
use weft_proto::v1::{CancelCallRequest, GetCallRequest, ListFailedCallsRequest, RedriveCallRequest};

pub use weft_proto::v1::{CallResponse, CallState, FailedCall, QueuedCall, SubmitCallRequest};

use crate::client::Client;
use crate::error::Error;

/// How long one request waits for a call to end.
const WAIT_STEP: Duration = Duration::from_secs(5);

/// Submits, reads and cancels queued calls. Cheap to clone.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client, request: Vec<u8>) -> Result<(), weft_sdk::Error> {
/// use std::time::Duration;
///
/// let calls = client.calls();
/// let queued = calls.submit("shop.Cart", "Checkout", request).await?;
/// let ended = calls.wait(&queued.id, Duration::from_secs(60)).await?;
/// println!("{:?}: {:?}", ended.state(), ended.response);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Calls {
    client: Client,
}

impl Client {
    /// Returns the operations on queued calls.
    pub fn calls(&self) -> Calls {
        Calls { client: self.clone() }
    }
}

impl Calls {
    /// Queues a call of a gRPC method. `request` is the encoded request message.
    ///
    /// # Errors
    ///
    /// See [`Calls::submit_request`].
    pub async fn submit(&self, service: &str, method: &str, request: impl Into<Bytes>) -> Result<QueuedCall, Error> {
        let request = SubmitCallRequest {
            service: service.to_owned(),
            method: method.to_owned(),
            body: request.into(),
            ..SubmitCallRequest::default()
        };
        self.submit_request(request).await
    }

    /// Queues a gRPC, HTTP or Thrift call, or returns the one that has its idempotency key.
    ///
    /// An empty `namespace` selects the client's. An empty `idempotency_key` is replaced by a random one, so that this
    /// function's own retries queue the call once. Set it to make the application's retries safe as well.
    ///
    /// # Errors
    ///
    /// - `FailedPrecondition` if the method has no queue.
    /// - `IdempotencyKeyReused` if the key belongs to a different request.
    /// - `Overloaded` if the service has reached its limit of keys.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let request = weft_sdk::calls::SubmitCallRequest {
    ///     service: "http:bank".into(),
    ///     method: "POST".into(),
    ///     path: "/bank/transfers".into(),
    ///     body: r#"{"to": "bob", "amount": 10}"#.into(),
    ///     idempotency_key: "invoice-17".into(),
    ///     key: "alice".into(),
    ///     ..Default::default()
    /// };
    /// println!("{}", client.calls().submit_request(request).await?.id);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn submit_request(&self, mut request: SubmitCallRequest) -> Result<QueuedCall, Error> {
        if request.namespace.is_empty() {
            request.namespace = self.client.configured_namespace().to_owned();
        }
        let has_key_header = request.headers.keys().any(|name| name.eq_ignore_ascii_case("idempotency-key"));
        if request.idempotency_key.is_empty() && !has_key_header {
            // The client's own generator can be seeded, and would then repeat its keys.
            let random = RandomState::new();
            request.idempotency_key = format!("{:016x}{:016x}", random.hash_one(0), random.hash_one(1));
        }
        self.client
            .rpc("submit call", request, |channel, request| async move {
                CallsClient::new(channel).submit_call(request).await
            })
            .await
    }

    /// Returns a call in its current state.
    ///
    /// # Errors
    ///
    /// `NotFound` if another principal submitted the call, or it ended longer ago than the idempotency window.
    pub async fn get(&self, id: &str) -> Result<QueuedCall, Error> {
        self.get_within(id, Duration::ZERO).await
    }

    /// Waits until a call has ended. A call that failed, expired or was cancelled is returned with that state.
    ///
    /// # Errors
    ///
    /// `Deadline` if the call has not ended within `timeout`, and the errors of [`Calls::get`].
    pub async fn wait(&self, id: &str, timeout: Duration) -> Result<QueuedCall, Error> {
        let began = Instant::now();
        loop {
            let step = timeout.saturating_sub(began.elapsed()).min(WAIT_STEP).min(self.client.timeout() / 2);
            let call = self.get_within(id, step).await?;
            if !matches!(call.state(), CallState::Queued | CallState::Running) {
                return Ok(call);
            }
            if began.elapsed() >= timeout {
                return Err(Error::Deadline(format!("the queued call has not ended within {timeout:?}").into()));
            }
        }
    }

    /// Cancels a call that has not started.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if it is too late, and the errors of [`Calls::get`].
    pub async fn cancel(&self, id: &str) -> Result<QueuedCall, Error> {
        let request = CancelCallRequest { id: id.to_owned() };
        self.client
            .rpc("cancel call", request, |channel, request| async move {
                CallsClient::new(channel).cancel_call(request).await
            })
            .await
    }

    /// Lists the queued calls of a service that have failed or whose outcome is unknown, oldest first.
    ///
    /// The node reads all idempotency keys of the service, so the cost grows with their number.
    ///
    /// # Errors
    ///
    /// `PermissionDenied` unless the caller administers the cluster.
    pub async fn list_failed(&self, service: &str) -> Result<Vec<FailedCall>, Error> {
        let namespace = self.client.configured_namespace().to_owned();
        let mut request = ListFailedCallsRequest { service: service.to_owned(), namespace, page_token: String::new() };
        let mut calls = Vec::new();
        loop {
            let page = self
                .client
                .rpc("list failed calls", request.clone(), |channel, request| async move {
                    CallsClient::new(channel).list_failed_calls(request).await
                })
                .await?;
            calls.extend(page.calls);
            if page.next_page_token.is_empty() {
                calls.sort_by_key(|failed| failed.call.as_ref().map(|call| call.submitted_ms));
                return Ok(calls);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Queues a failed or unknown call again under its ID. A call whose outcome is unknown may then run twice.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition` if the call is in another state, and `PermissionDenied` unless the caller administers the cluster.
    pub async fn redrive(&self, id: &str) -> Result<QueuedCall, Error> {
        let request = RedriveCallRequest { id: id.to_owned(), request_id: RandomState::new().hash_one(0) | (1 << 63) };
        self.client
            .rpc("redrive call", request, |channel, request| async move {
                CallsClient::new(channel).redrive_call(request).await
            })
            .await
    }

    async fn get_within(&self, id: &str, wait: Duration) -> Result<QueuedCall, Error> {
        let request = GetCallRequest { id: id.to_owned(), wait_ms: wait.as_micros().div_ceil(1_000) as u32 };
        self.client
            .rpc(
                "get call",
                request,
                |channel, request| async move { CallsClient::new(channel).get_call(request).await },
            )
            .await
    }
}
