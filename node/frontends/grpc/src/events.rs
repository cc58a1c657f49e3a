//! The `weft.v1.Events` service, which passes frames to and from the broker's sessions.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{Stream, TryStreamExt};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use weft_api::WriteTimeoutWaiver;
use weft_broker::sessions::{RESPONSES_WAITING_MAX, SessionManager};
use weft_host::{BoxFuture, Subtask, Tasks};
use weft_listener::builtin::CompressedRequest;
use weft_net::http2;
use weft_proto::v1::subscribe_request::Frame as SubscribeFrame;
use weft_proto::v1::{
    GetKeyRequest, GetKeyResponse, OpenProducerRequest, OpenProducerResponse, PublishRequest, PublishResponse,
    PublishStreamRequest, PublishStreamResponse, ReplyAnswer, ReplyEvent, RequestEvent, RequestReplies,
    SubscribeRequest, SubscribeResponse, events_server,
};

use crate::namespace::{self, Namespaced};

/// Implements `weft.v1.Events`.
#[derive(Clone)]
pub struct EventsService {
    sessions: SessionManager,
    tasks: Tasks,
}

impl EventsService {
    /// Creates the service. Its streams run in `tasks`.
    pub fn new(sessions: SessionManager, tasks: Tasks) -> EventsService {
        EventsService { sessions, tasks }
    }

    /// Returns a router with this service. Adding it here compiles tonic's code for the service with this crate's optimisation level.
    pub fn into_routes(self, message_bytes_max: usize) -> Routes {
        let server = events_server::EventsServer::new(self);
        Routes::new(server.max_decoding_message_size(message_bytes_max).max_encoding_message_size(message_bytes_max))
    }
}

#[tonic::async_trait]
impl events_server::Events for EventsService {
    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let request = namespace::resolved(request);
        let caller = weft_api::caller(&request);
        let timeout = http2::grpc_timeout(request.metadata().as_ref());
        self.sessions.publish(caller, request.into_inner(), timeout).await.map(Response::new).map_err(weft_api::status)
    }

    type PublishStreamStream = ResponseStream<PublishStreamResponse>;

    async fn publish_stream(
        &self,
        request: Request<Streaming<PublishStreamRequest>>,
    ) -> Result<Response<Self::PublishStreamStream>, Status> {
        let sessions = match request.extensions().get::<CompressedRequest>() {
            Some(_) => self.sessions.compressing(),
            None => self.sessions.clone(),
        };
        let caller = weft_api::caller(&request);
        let requests = resolved_stream(request);
        Ok(Response::new(ResponseStream::from_session(|responses| async move {
            if let Err(status) = sessions.publish_stream(caller, requests, &responses).await {
                // Sending fails only if the client has disconnected.
                let _ = responses.send(Err(status)).await;
            }
        })))
    }

    async fn open_producer(
        &self,
        request: Request<OpenProducerRequest>,
    ) -> Result<Response<OpenProducerResponse>, Status> {
        let caller = weft_api::caller(&request);
        let opened = self.sessions.open_producer(&caller, request.into_inner().name).await;
        opened.map(Response::new).map_err(weft_api::status)
    }

    async fn request(&self, request: Request<RequestEvent>) -> Result<Response<RequestReplies>, Status> {
        let request = namespace::resolved(request);
        let caller = weft_api::caller(&request);
        self.sessions.request(caller, request.into_inner()).await.map(Response::new).map_err(weft_api::status)
    }

    async fn reply(&self, request: Request<ReplyEvent>) -> Result<Response<ReplyAnswer>, Status> {
        let caller = weft_api::caller(&request);
        let replied = self.sessions.reply(&caller, request.into_inner()).await;
        replied.map(|()| Response::new(ReplyAnswer {})).map_err(weft_api::status)
    }

    async fn get_key(&self, request: Request<GetKeyRequest>) -> Result<Response<GetKeyResponse>, Status> {
        let request = namespace::resolved(request);
        let caller = weft_api::caller(&request);
        self.sessions.get_key(&caller, request.into_inner()).await.map(Response::new).map_err(weft_api::status)
    }

    type SubscribeStream = ReceiverStream<Result<SubscribeResponse, Status>>;

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (responses, responses_out) = mpsc::channel(RESPONSES_WAITING_MAX);
        let sessions = self.sessions.clone();
        let caller = weft_api::caller(&request);
        let waiver = WriteTimeoutWaiver::default();
        let mut response = Response::new(ReceiverStream::new(responses_out));
        response.extensions_mut().insert(waiver.clone());
        let requests = resolved_stream(request).inspect_ok(move |request| {
            if matches!(&request.frame, Some(SubscribeFrame::Open(open)) if open.plain) {
                waiver.grant();
            }
        });
        self.tasks.spawn("subscription", async move {
            if let Err(status) = sessions.subscribe(caller, requests, &responses).await {
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(response)
    }
}

fn resolved_stream<T: Namespaced>(request: Request<Streaming<T>>) -> impl Stream<Item = Result<T, Status>> {
    let default = namespace::default_of(&request);
    request.into_inner().map_ok(move |mut message| {
        message.default_namespace(&default);
        message
    })
}

/// A session's responses. The reader of this stream drives the session, which saves a task and a wake-up per response.
pub struct ResponseStream<T> {
    /// `None` once the session has finished.
    session: Option<BoxFuture<'static, ()>>,
    /// Keeps a session that has yielded from resuming before other tasks have run, however often this stream is polled.
    subtask: Subtask,
    responses: mpsc::Receiver<Result<T, Status>>,
}

impl<T> ResponseStream<T> {
    /// Creates a stream of the responses that `session` sends to its channel. The stream ends when the session
    /// finishes.
    fn from_session<S: Future<Output = ()> + Send + 'static>(
        session: impl FnOnce(mpsc::Sender<Result<T, Status>>) -> S,
    ) -> ResponseStream<T> {
        let (responses, responses_out) = mpsc::channel(RESPONSES_WAITING_MAX);
        ResponseStream {
            session: Some(Box::pin(session(responses))),
            subtask: Subtask::default(),
            responses: responses_out,
        }
    }
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let ResponseStream { session, subtask, .. } = &mut *self;
        if session.as_mut().is_some_and(|session| subtask.poll(cx, |cx| session.as_mut().poll(cx)).is_ready()) {
            *session = None;
        }
        match self.responses.try_recv() {
            Ok(response) => Poll::Ready(Some(response)),
            // Only the session sends to the channel, and polling it has already registered the waker.
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn reading_responses_drives_the_session() {
        let stream = ResponseStream::from_session(|responses| async move {
            for number in 0..3 * RESPONSES_WAITING_MAX {
                responses.send(Ok(number)).await.expect("they are read");
                if number % 5 == 0 {
                    tokio::task::yield_now().await;
                }
            }
        });
        let read: Vec<usize> = stream.map(|response| response.expect("no error is sent")).collect().await;
        assert_eq!(read, (0..3 * RESPONSES_WAITING_MAX).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn yielding_session_resumes_only_after_other_tasks() {
        let mut stream = ResponseStream::from_session(|responses| async move {
            for number in 0..2 {
                responses.send(Ok(number)).await.expect("they are read");
                tokio::task::yield_now().await;
            }
        });
        let mut read = || stream.next().now_or_never().flatten().and_then(Result::ok);
        assert_eq!((read(), read()), (Some(0), None));
        tokio::task::yield_now().await;
        assert_eq!((read(), read()), (Some(1), None));
        tokio::task::yield_now().await;
        assert!(stream.next().await.is_none(), "it has ended");
    }
}
