//! A subscription of a client: a session whose frames wait there until the client asks for more.

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use weft_api::error;
use weft_cluster::caller::Caller;
use weft_host::Tasks;
use weft_proto::v1::{
    Error, ErrorCode, SubscribeOpen, SubscribeOpened, SubscribeRequest, SubscribeResponse, subscribe_request,
    subscribe_response,
};

use super::SubscriptionOpener;
use crate::sessions::RESPONSES_WAITING_MAX;

/// Requests on their way to the session: each call sends one or two, and waits.
const REQUESTS_MAX: usize = 4;

/// What a client says to its session.
pub type SessionRequests = mpsc::Sender<Result<SubscribeRequest, Error>>;
/// What it hears from there.
pub type SessionResponses = mpsc::Receiver<Result<SubscribeResponse, Error>>;

/// The client's end of a session. Dropped, a consumer leaves in order: what it sent before still counts.
pub struct SessionFrames {
    /// `None` once it leaves.
    requests: Option<SessionRequests>,
    responses: SessionResponses,
    /// Why the session has ended, if nobody was told yet.
    ended: Option<Error>,
    /// Of a consumer: where it leaves its group.
    tasks: Option<Tasks>,
}

impl SessionFrames {
    /// Opens a session.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn open(
        opener: &SubscriptionOpener,
        caller: Caller,
        open: SubscribeOpen,
    ) -> Result<(SessionFrames, SubscribeOpened), Error> {
        let (requests, requests_out) = mpsc::channel(REQUESTS_MAX);
        let (responses, responses_out) = mpsc::channel(RESPONSES_WAITING_MAX);
        let sessions = opener.sessions.clone();
        opener.tasks.spawn("polled subscription", async move {
            if let Err(error) = sessions.subscribe(caller, ReceiverStream::new(requests_out), &responses).await {
                let _ = responses.send(Err(error)).await;
            }
        });
        let tasks = (!open.group.is_empty()).then(|| opener.tasks.clone());
        let mut frames = SessionFrames { requests: Some(requests), responses: responses_out, ended: None, tasks };
        frames.send(subscribe_request::Frame::Open(open)).await;
        match frames.next().await? {
            subscribe_response::Frame::Opened(opened) => Ok((frames, opened)),
            _ => Err(error(ErrorCode::Internal, "a subscription does not begin with `opened`")),
        }
    }

    /// Both ends, for a client with a connection of its own. A consumer leaves in order when the first is dropped; the second is then
    /// to be read to its end.
    pub fn apart(mut self) -> (SessionRequests, SessionResponses) {
        self.tasks = None;
        let requests = self.requests.take().expect("it is there until it is dropped");
        (requests, std::mem::replace(&mut self.responses, mpsc::channel(1).1))
    }

    /// Says something to the session. One that has ended tells why with the next frame.
    pub async fn send(&mut self, frame: subscribe_request::Frame) {
        if let Some(requests) = &self.requests {
            let _ = requests.send(Ok(SubscribeRequest { frame: Some(frame) })).await;
        }
    }

    /// Room to say one thing more, which is then said at once; `None`: the session has ended.
    pub async fn room(&self) -> Option<mpsc::Permit<'_, Result<SubscribeRequest, Error>>> {
        self.requests.as_ref()?.reserve().await.ok()
    }

    /// The next frame of a session that goes on. Of one that has ended there is none: `next` says why.
    pub(crate) async fn while_open(&mut self) -> subscribe_response::Frame {
        if self.ended.is_none() {
            match self.next().await {
                Ok(frame) => return frame,
                Err(error) => self.ended = Some(error),
            }
        }
        std::future::pending().await
    }

    /// The next frame.
    ///
    /// # Errors
    /// Why the session has ended.
    pub async fn next(&mut self) -> Result<subscribe_response::Frame, Error> {
        let ended = || error(ErrorCode::NotReady, "the subscription has ended: begin it again");
        if let Some(error) = self.ended.take() {
            return Err(error);
        }
        self.responses.recv().await.ok_or_else(ended)??.frame.ok_or_else(ended)
    }

    /// A frame that is there already. Why there are no more is for `next` to say.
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
        // An observer has ended when nobody reads what it gets.
        let Some(tasks) = &self.tasks else { return };
        let mut responses = std::mem::replace(&mut self.responses, mpsc::channel(1).1);
        // The session answers what it was told, gives back what was not acked, and ends.
        tasks.spawn("polled leave", async move { while responses.recv().await.is_some() {} });
    }
}
