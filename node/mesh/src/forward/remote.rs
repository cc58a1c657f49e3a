//! One attempt on an instance whose home is another node, over the link to that node.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::pin::pin;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{InstanceId, NodeId};

use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use weft_link::{Lane, LinkError, LinkStream};
use weft_proto::internal::v1::{CallAnswer, CallWhole, InstanceRecord, SlotRoute, call_answer};
use weft_proto::v1::ErrorCode;

use super::{frames, link_stream, ownership};
use crate::balance::balancer::Member;
use crate::call::body::{BodyPart, BodySource, CallClient, ReplayableRequest, send_request_body};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::call::relay::while_connected;
use crate::{CallProxy, CallRouter};

/// An instance, and the node through which it is reached.
#[derive(Clone, Copy)]
pub(crate) struct RemoteTarget<'a> {
    pub(crate) instance: &'a InstanceRecord,
    pub(crate) home: NodeId,
    /// Present for a call of an owned service.
    pub(crate) route: Option<SlotRoute>,
}

/// The single-frame calls in flight, whose responses may arrive on their own streams.
#[derive(Default)]
pub(crate) struct Continuations {
    state: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    last: u64,
    streams: BTreeMap<u64, (NodeId, oneshot::Sender<LinkStream>)>,
}

/// A call's registration in `Continuations`, until it is dropped.
struct ContinuationSlot<'a> {
    of: &'a Continuations,
    id: u64,
    stream: oneshot::Receiver<LinkStream>,
}

impl Continuations {
    fn enter(&self, home: NodeId) -> ContinuationSlot<'_> {
        let (sender, stream) = oneshot::channel();
        let mut waiting = self.lock();
        waiting.last += 1;
        let id = waiting.last;
        waiting.streams.insert(id, (home, sender));
        ContinuationSlot { of: self, id, stream }
    }

    /// Passes a stream from `home` to the call `id`. If no such call is waiting, drops the stream, which resets it.
    pub(crate) fn attach(&self, home: NodeId, id: u64, stream: LinkStream) {
        let mut waiting = self.lock();
        if waiting.streams.get(&id).is_some_and(|(of, _)| *of == home)
            && let Some((_, sender)) = waiting.streams.remove(&id)
        {
            drop(waiting);
            let _ = sender.send(stream);
        }
    }

    /// Returns the number of registered calls.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn count(&self) -> usize {
        self.lock().streams.len()
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.state.lock()
    }
}

impl Drop for ContinuationSlot<'_> {
    fn drop(&mut self) {
        self.of.lock().streams.remove(&self.id);
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Sends a request to the home node of a member of the load-balancing pool.
    ///
    /// # Errors
    /// The error states accurately whether any byte may have reached the instance.
    pub(crate) async fn remote(
        &self,
        member: &Member,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let target = RemoteTarget { instance: &member.instance, home: member.home, route: None };
        self.forward(target, caller, request, client).await
    }

    /// Sends a request to a home node: as one frame if it is complete and small, otherwise on its own stream.
    ///
    /// # Errors
    /// The error states accurately whether any byte may have reached the instance.
    pub(crate) async fn forward(
        &self,
        to: RemoteTarget<'_>,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        // Only a stream reports when the call's turn has come, which is when its attempt timeout starts.
        let needs_stream = to.route.is_some() && client.times_attempt();
        match if needs_stream { None } else { request.take_whole() } {
            Some(body) => self.remote_whole(to, caller, request, body, client).await,
            // Streams are boxed here and below, so that they do not enlarge the future of a small call.
            None => Box::pin(self.remote_stream(to, caller, request, client)).await,
        }
    }

    async fn remote_whole(
        &self,
        to: RemoteTarget<'_>,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        body: Vec<Bytes>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let router = &self.router;
        let mut slot = router.continuations.enter(to.home);
        let now = Instant::now();
        let left = request.time_left(now)?;
        let mut frame =
            frames::whole_call(InstanceId(to.instance.id), caller, request.head(), left, slot.id, body.iter());
        drop(body);
        if let Some(route) = to.route {
            frame.insert(0, frames::whole_call_route(route));
        }
        if request.timer.is_some() {
            frame.insert(0, frames::whole_call_timer());
        }
        let sent_by = now + router.shared.config.connect_timeout;
        let sending = router.links.request_by(to.home, Lane::Call, frame, sent_by, request.deadline());
        let answer = while_connected(client, pin!(sending)).await?.map_err(|error| router.of_link(to, error))?;
        let answer = CallAnswer::decode(answer).map_err(|error| unreadable(&error.to_string()))?;
        match answer.answer {
            Some(call_answer::Answer::Whole(whole)) => pass_whole(whole, client).await,
            Some(call_answer::Answer::Failure(failure)) => Err(frames::failed(failure)),
            Some(call_answer::Answer::Reset(code)) => Err(CallError::Reset(code)),
            Some(call_answer::Answer::Continued(_)) => Box::pin(self.relay_continued(&mut slot.stream, client)).await,
            None => Err(unreadable("it is empty")),
        }
    }

    /// Passes on a response that was too large or too slow for one frame.
    async fn relay_continued(
        &self,
        stream: &mut oneshot::Receiver<LinkStream>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let stream = tokio::time::timeout(self.router.shared.config.connect_timeout, stream);
        let Ok(Ok(stream)) = while_connected(client, pin!(stream)).await? else {
            return Err(unreadable("the stream for the rest of the response did not arrive"));
        };
        let (source, mut target) = link_stream::ends(stream, false);
        let mut no_more = NoMore;
        let up = send_request_body(&mut no_more, &mut target, true);
        source.relay_to(pin!(up), client).await
    }

    async fn remote_stream(
        &self,
        to: RemoteTarget<'_>,
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let opened = while_connected(client, pin!(self.router.links.open(to.home, Lane::Call))).await?;
        let opened = opened.map_err(|error| self.router.of_link(to, error))?;
        let (mut source, mut target) = link_stream::ends(opened, false);
        let left = request.time_left(Instant::now())?;
        let mut head = frames::open(InstanceId(to.instance.id), caller, request.head(), left);
        head.extend(to.route.map(frames::open_route));
        if request.timer.is_some() {
            head.push(frames::open_timer());
        }
        let lost =
            |_| CallError::unknown("the link to the instance's home node was lost while the call was being sent");
        target.send_frame(head).await.map_err(lost)?;
        if to.route.is_some() {
            Box::pin(ownership::wait(request, client, source.admitted())).await?;
            client.set_waiting(false);
        }
        source.relay_to(pin!(send_request_body(request, &mut target, false)), client).await
    }
}

async fn pass_whole<P: Protocol>(whole: CallWhole, client: &mut impl CallClient<P>) -> Result<(), CallError> {
    let head = frames::response_of(whole.status, whole.headers).map_err(|reason| unreadable(&reason))?;
    let no_data = whole.data.is_empty();
    let no_trailers = whole.trailers.is_empty();
    let trailers = frames::trailers_of(whole.trailers).map_err(|reason| unreadable(&reason))?;
    client.head(head, no_data && no_trailers).await?;
    if !no_data {
        client.put(BodyPart::Data(whole.data, no_trailers)).await?;
    }
    if no_trailers { Ok(()) } else { client.put(BodyPart::Trailers(trailers)).await }
}

/// A request that has been sent already.
struct NoMore;

impl<P: Protocol> BodySource<P> for NoMore {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        Ok(BodyPart::End)
    }
    fn release(&mut self, _bytes: usize) {}
}

fn unreadable(reason: &str) -> CallError {
    CallError::unknown(format!("invalid response from the instance's home node: {reason}"))
}

impl CallRouter {
    /// Converts a failure of the link to an instance's home node into a call error.
    fn of_link(&self, to: RemoteTarget<'_>, error: LinkError) -> CallError {
        let home = || format!("{}'s home node {}", to.instance.address, self.view.borrow().name_of(to.home));
        match error {
            LinkError::NotSent(_) => CallError::home_unavailable(format!("there is no link to {}", home())),
            LinkError::Refused(_, why) => {
                CallError::refused(ErrorCode::Unreachable, format!("{} rejected the call: {why}", home()))
            }
            LinkError::TooLarge { .. } => CallError::refused(ErrorCode::TooLarge, error.to_string()),
            LinkError::Lost(_) => {
                CallError::unknown(format!("the link to {} was lost before the response arrived", home()))
            }
            LinkError::Deadline(_) => CallError::deadline_exceeded(),
        }
    }
}
