//! A subscription session whose frames are buffered until the client polls.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_host::Tasks;
use weft_proto::v1::{
    Error, ErrorCode, OffsetRange, SubscribeOpen, SubscribeOpened, SubscribeRequest, SubscribeResponse,
    subscribe_request, subscribe_response,
};

use super::SubscriptionOpener;
use crate::sessions::RESPONSES_WAITING_MAX;
use crate::sessions::subscribe::{ClientKind, LocalChannel, LocalRequest};

/// Capacity of the request channel to the session. Each client call sends one or two requests and then waits.
const REQUESTS_MAX: usize = 4;
/// Capacity of the channel for local requests: one that awaits its response, and the consumer's last.
const LOCAL_REQUESTS_MAX: usize = 2;
/// Capacity of the response channel for an observer whose credit is at most `SMALL_CREDIT_BYTES`. Each response is a
/// single batch, often of one event, and a frontend writes all buffered responses together.
const OBSERVER_RESPONSES_MAX: usize = 128;
const SMALL_CREDIT_BYTES: u64 = 64 << 10;

/// Sends a client's frames to its session.
pub type SessionRequests = mpsc::Sender<Result<SubscribeRequest, Error>>;
/// Receives the session's frames.
pub type SessionResponses = mpsc::Receiver<Result<SubscribeResponse, Error>>;

/// Ends the session of a consumer whose client crashed, so that its unsettled events count as failed deliveries.
pub async fn abandon(requests: SessionRequests) {
    // A session that has already ended needs no notice.
    let _ = requests.send(Err(error(ErrorCode::Unreachable, "the consumer's connection was lost"))).await;
}

/// The client's end of a session. When it is dropped, a consumer leaves gracefully and its earlier requests still apply.
pub struct SessionFrames {
    /// `None` once the client has left.
    requests: Option<SessionRequests>,
    responses: SessionResponses,
    /// Takes a consumer's requests that the client protocol does not have. The session reads them first.
    prepared: Option<mpsc::Sender<LocalRequest>>,
    /// The error that ended the session, until `next` returns it.
    ended: Option<Error>,
    /// For a consumer, spawns the task that leaves the group.
    tasks: Option<Tasks>,
}

impl SessionFrames {
    /// Opens a session.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot be opened.
    pub async fn open(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
    ) -> Result<(SessionFrames, SubscribeOpened), Error> {
        SessionFrames::open_for(opener, caller, open, ClientKind::Native).await
    }

    /// Opens a session for a kind of client.
    ///
    /// # Errors
    ///
    /// Fails if the subscription cannot be opened.
    pub async fn open_for(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
        client: ClientKind,
    ) -> Result<(SessionFrames, SubscribeOpened), Error> {
        let (requests, requests_out) = mpsc::channel(REQUESTS_MAX);
        let is_observer = open.group.is_empty();
        let has_small_credit = is_observer && (1..=SMALL_CREDIT_BYTES).contains(&open.credit);
        let responses_max = if has_small_credit { OBSERVER_RESPONSES_MAX } else { RESPONSES_WAITING_MAX };
        let (responses, responses_out) = mpsc::channel(responses_max);
        let (prepared, prepared_out) = (!is_observer).then(|| mpsc::channel(LOCAL_REQUESTS_MAX)).unzip();
        let prepared_out = prepared_out.map(|requests| LocalChannel { requests, client });
        let sessions = opener.sessions.clone();
        opener.tasks.spawn("polled subscription", async move {
            if let Err(error) =
                sessions.subscribe_prepared(caller, ReceiverStream::new(requests_out), prepared_out, &responses).await
            {
                let _ = responses.send(Err(error)).await;
            }
        });
        let tasks = (!is_observer).then(|| opener.tasks.clone());
        let mut frames =
            SessionFrames { requests: Some(requests), responses: responses_out, prepared, ended: None, tasks };
        frames.send(subscribe_request::Frame::Open(open)).await;
        match frames.next().await? {
            subscribe_response::Frame::Opened(opened) => Ok((frames, opened)),
            _ => Err(error(ErrorCode::Internal, "the subscription did not start with `opened`")),
        }
    }

    /// Splits the session for a client with its own connection. Dropping the sender makes a consumer leave gracefully; then read the
    /// receiver to its end.
    pub fn into_channels(mut self) -> (SessionRequests, SessionResponses) {
        self.tasks = None;
        let requests = self.requests.take().expect("the sender is present until drop");
        (requests, std::mem::replace(&mut self.responses, mpsc::channel(1).1))
    }

    /// Ends the session of a consumer whose client crashed. `last` is sent first.
    pub(super) fn abandon(&mut self, last: Option<subscribe_request::Frame>) {
        let (Some(requests), Some(tasks)) = (self.requests.take(), &self.tasks) else { return };
        tasks.spawn("polled abandon", async move {
            if last.is_some() {
                let _ = requests.send(Ok(SubscribeRequest { frame: last })).await;
            }
            abandon(requests).await;
        });
    }

    /// Sends a frame. If the session has ended, `next` returns the reason.
    pub async fn send(&mut self, frame: subscribe_request::Frame) {
        if let Some(requests) = &self.requests {
            let _ = requests.send(Ok(SubscribeRequest { frame: Some(frame) })).await;
        }
    }

    /// Sends a request that the client protocol does not have. If the session has ended, `next` returns the reason.
    pub(super) async fn send_local(&mut self, request: LocalRequest) {
        if let Some(prepared) = &self.prepared {
            let _ = prepared.send(request).await;
        }
    }

    /// Reports the deliveries that clients have, before the consumer leaves. If the session is stuck, they are repeated instead.
    pub(super) fn lend(&self, ranges: Vec<OffsetRange>) {
        if let Some(prepared) = &self.prepared {
            let _ = prepared.try_send(LocalRequest::Lend(ranges));
        }
    }

    /// Sends a frame if that is possible without waiting.
    pub(super) fn try_send(&self, frame: subscribe_request::Frame) {
        if let Some(requests) = &self.requests {
            let _ = requests.try_send(Ok(SubscribeRequest { frame: Some(frame) }));
        }
    }

    /// Reserves a slot to send one frame without waiting. Returns `None` if the session has ended.
    pub async fn reserve(&self) -> Option<mpsc::Permit<'_, Result<SubscribeRequest, Error>>> {
        self.requests.as_ref()?.reserve().await.ok()
    }

    /// Returns the next frame, or `None` if the session has ended. `next` then returns the reason.
    pub(super) async fn next_if_open(&mut self) -> Option<subscribe_response::Frame> {
        self.next().await.map_err(|error| self.ended = Some(error)).ok()
    }

    /// Returns the next frame.
    ///
    /// # Errors
    ///
    /// Returns the reason that the session ended.
    pub async fn next(&mut self) -> Result<subscribe_response::Frame, Error> {
        let ended = || error(ErrorCode::NotReady, "the subscription has ended; subscribe again");
        if let Some(error) = self.ended.take() {
            return Err(error);
        }
        self.responses.recv().await.ok_or_else(ended)??.frame.ok_or_else(ended)
    }

    /// Returns a buffered frame without waiting. Only `next` reports why a session ended.
    pub fn ready(&mut self) -> Option<subscribe_response::Frame> {
        match self.responses.try_recv().ok()? {
            Ok(response) => response.frame,
            Err(error) => {
                self.ended = Some(error);
                None
            }
        }
    }
}

impl Drop for SessionFrames {
    fn drop(&mut self) {
        self.requests = None;
        // An observer's session ends by closing its response channel.
        let Some(tasks) = &self.tasks else { return };
        let mut responses = std::mem::replace(&mut self.responses, mpsc::channel(1).1);
        // Drain the responses, so that the session can finish pending requests, release unacked events and end.
        tasks.spawn("polled leave", async move { while responses.recv().await.is_some() {} });
    }
}
