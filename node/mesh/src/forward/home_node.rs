//! Serves calls that other nodes forward to this node's instances. They are never forwarded again.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::registry::Service;
use weft_cluster_routing::ownership::CALL_CHAIN;
use weft_host::{BoxFuture, Stage};
use weft_link::{FrameParts, Lane, LinkStream};
use weft_proto::internal::v1::{CallHead, CallProtocol, InstanceRecord, SlotRoute, call_answer};
use weft_proto::v1::ErrorCode;
use weft_telemetry::{GaugeGuard, SpanKind, TraceSpan};

use super::link_stream::{LinkClient, LinkSource};
use super::{frames, link_stream, ownership};
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient, ReplayableRequest};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::run_limits::RunTimer;
use crate::call::trusted::TrustedHeaders;
use crate::{CallProxy, CallRouter};

/// The largest response that is returned as a single frame.
const WHOLE_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The reset code of a cancelled call: CANCEL in HTTP/2.
const CANCELLED: u32 = 8;
/// How long after its headers a response may take to end and still be returned as a single frame.
const WHOLE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(5);

/// A call that a peer has forwarded.
struct ForwardedCall<P: Protocol> {
    head: P::Request,
    deadline: Option<Instant>,
    timer: Option<Arc<RunTimer>>,
    instance: Arc<InstanceRecord>,
    caller: Caller,
    route: Option<SlotRoute>,
    _span: Option<TraceSpan>,
}

/// The client's node, as the receiver of a response.
trait PeerClient<P: Protocol>: CallClient<P> {
    /// Called when a call of an owned service has been admitted.
    fn admitted(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        async { Ok(()) }
    }
}

impl<P: Protocol> PeerClient<P> for WholeClient<P> {}

impl<P: Protocol> PeerClient<P> for LinkClient<P> {
    async fn admitted(&mut self) -> Result<(), CallError> {
        self.report_admission().await
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Serves a single-frame call from another node. The result is the encoded response, which may report a failure.
    pub fn serve_whole(&self, from: NodeId, mut head: CallHead) -> BoxFuture<'static, Result<FrameParts, String>> {
        let calls = self.clone();
        Box::pin(Stage::Call.of(async move {
            let body = std::mem::take(&mut head.body);
            let id = head.call;
            let call = match calls.accept(head).await {
                Ok(accepted) => accepted,
                Err(failure) => return Ok(failure_response(failure)),
            };
            let (stream_opened, continues) = oneshot::channel();
            let mut client = WholeClient::new(calls.router.clone(), from, id, stream_opened);
            let serving = calls.clone();
            let mut work = Box::pin(async move {
                let ended = serving.serve(&call, Whole(Some(body)), &mut client).await;
                client.end(ended).await
            });
            tokio::select! {
                biased;
                answer = &mut work => Ok(answer.unwrap_or_else(|| frames::answer(call_answer::Answer::Continued(id)))),
                Ok(()) = continues => {
                    calls.metrics().continued.inc();
                    calls.router.shared.tasks.spawn("call answer", async move { drop(work.await) });
                    Ok(frames::answer(call_answer::Answer::Continued(id)))
                }
            }
        }))
    }

    /// Attaches the stream on which `home` sends the response to this node's single-frame call `id`.
    pub fn attach_response_stream(&self, home: NodeId, id: u64, stream: LinkStream) {
        self.router.continuations.attach(home, id, stream);
    }

    /// Serves a call from another node on its own stream, whose first frame was `head`.
    pub async fn serve_stream(&self, head: CallHead, stream: LinkStream) {
        let (source, target) = link_stream::ends(stream, true);
        let mut client = LinkClient::new(target);
        let ended = match self.accept(head).await {
            Ok(call) => self.serve(&call, source, &mut client).await,
            Err(failure) => Err(failure),
        };
        client.end(ended).await;
    }

    /// Decodes a peer's call. Views differ briefly after an instance gets a new home node, so the call is accepted even if this
    /// node is not the instance's home.
    ///
    /// # Errors
    /// `UNREACHABLE` if the instance is gone, or a redirect if the call has no route although its service is owned.
    async fn accept(&self, mut head: CallHead) -> Result<ForwardedCall<P>, CallError> {
        let now = Instant::now();
        let id = InstanceId(head.instance);
        let caller = Caller::from_wire(head.caller.take());
        let timeout = (head.timeout_us > 0).then(|| Duration::from_micros(head.timeout_us));
        let deadline = timeout.filter(|_| !head.timeout_from_send).and_then(|timeout| now.checked_add(timeout));
        let (known, has_slot_tables) = {
            let registry = &self.router.view.borrow().registry;
            (registry.instance(id).cloned(), registry.has_slot_tables())
        };
        // A slot that is draining can still need its deregistered owner.
        let instance = match known.or_else(|| self.router.slots.owner(head.route?)) {
            Some(instance) => instance,
            // Boxed, so that it does not enlarge the future of calls that do not wait.
            None => Box::pin(self.router.await_instance(id, now, deadline)).await.ok_or_else(|| {
                tracing::debug!(%caller, instance = %id, "received a call for an unknown instance");
                CallError::home_unavailable(format!(
                    "instance {id} is unknown to its home node; it may have been deregistered"
                ))
            })?,
        };
        if has_slot_tables && head.route.is_none() && needs_owner(&head) {
            Box::pin(self.router.reject_if_owned(&instance, deadline)).await?;
        }
        let request = frames::request_of(&mut head);
        let request: P::Request = request.map_err(|reason| CallError::refused(ErrorCode::InvalidArgument, reason))?;
        let span = self.router.tracer.follow(&caller.trace, SpanKind::Client, || "call an instance".into());
        let span = span.map(|span| span.with("server.address", instance.address.as_str()));
        let within = span.as_ref().and_then(|span| request.traced(span.trace()));
        Ok(ForwardedCall {
            head: within.unwrap_or(request),
            deadline,
            timer: timeout.filter(|_| head.timeout_from_send).map(RunTimer::new),
            instance,
            caller,
            route: head.route,
            _span: span,
        })
    }

    async fn serve(
        &self,
        call: &ForwardedCall<P>,
        body: impl BodySource<P>,
        client: &mut impl PeerClient<P>,
    ) -> Result<(), CallError> {
        let counted = self.metrics();
        counted.served.inc();
        let _open = GaugeGuard::new(&counted.served_open);
        if self.router.is_stopping.load(Ordering::SeqCst) {
            return Err(CallError::home_unavailable("the instance's home node is shutting down"));
        }
        let mut request = ReplayableRequest::new(&call.head, call.deadline, body);
        request.timer.clone_from(&call.timer);
        request.gather()?;
        let exchange = pin!(async {
            match call.route {
                None => self.local(&call.instance, TrustedHeaders::of(&call.caller), &mut request, client).await,
                // Boxed, so that it does not enlarge the future of other calls.
                Some(route) => Box::pin(self.serve_owned(call, route, &mut request, client)).await,
            }
        });
        match (call.deadline, &call.timer) {
            (Some(deadline), _) => {
                timeout_at(deadline, exchange).await.unwrap_or_else(|_| Err(CallError::deadline_exceeded()))
            }
            (None, Some(timer)) => Box::pin(timer.limit(exchange)).await,
            (None, None) => exchange.await,
        }
    }

    async fn serve_owned(
        &self,
        call: &ForwardedCall<P>,
        route: SlotRoute,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl PeerClient<P>,
    ) -> Result<(), CallError> {
        let chain = request.head().header(CALL_CHAIN);
        let admitted = ownership::wait(request, client, self.router.admit_to_slot(route, chain)).await?;
        client.admitted().await?;
        self.dispatch(admitted, &call.caller, request, client).await
    }
}

/// Returns false for gRPC reflection and HTTP OPTIONS requests, which any instance of an owned service may take.
fn needs_owner(head: &CallHead) -> bool {
    match head.protocol() {
        CallProtocol::Unspecified => !head.path.starts_with("/grpc.reflection."),
        CallProtocol::Http => head.headers.first().is_none_or(|method| method.value != "OPTIONS"),
        CallProtocol::Thrift => true,
    }
}

impl CallRouter {
    /// Redirects a call without a route if its service is owned. Either node may have missed a change of that setting, so this
    /// node first catches up with the registry.
    async fn reject_if_owned(&self, instance: &InstanceRecord, deadline: Option<Instant>) -> Result<(), CallError> {
        let is_owned = || {
            let view = self.view.borrow();
            view.registry.service(&instance.namespace, &instance.service).is_some_and(Service::is_owned)
        };
        if !is_owned() {
            return Ok(());
        }
        self.catch_up(deadline).await?;
        if is_owned() {
            return Err(ownership::redirect(
                "the service is owned now, but the client's node has not learned that yet",
            ));
        }
        Ok(())
    }

    /// Waits for an unknown instance to appear in this node's registry, which may be behind, for example just after
    /// startup. Waits at most `calls.instance_wait`.
    async fn await_instance(
        &self,
        id: InstanceId,
        now: Instant,
        deadline: Option<Instant>,
    ) -> Option<Arc<InstanceRecord>> {
        let _waiting = self.enter_wait_queue()?;
        let until = now + self.shared.config.instance_wait;
        let mut views = self.view.clone();
        let settled = views.wait_for(|view| view.registry.instance(id).is_some() || view.registry.instance_gone(id));
        let view = timeout_at(deadline.map_or(until, |deadline| deadline.min(until)), settled).await.ok()?.ok()?;
        view.registry.instance(id).cloned()
    }
}

fn failure_response(failure: CallError) -> FrameParts {
    frames::answer(match failure {
        CallError::Failed(failed) => call_answer::Answer::Failure(frames::failure(failed)),
        CallError::Reset(code) => call_answer::Answer::Reset(code),
        // The client's node has stopped waiting, so the code is never read.
        CallError::Gone => call_answer::Answer::Reset(CANCELLED),
    })
}

/// The complete body of a single-frame call.
struct Whole(Option<Bytes>);

impl<P: Protocol> BodySource<P> for Whole {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        match self.0.take().filter(|data| !data.is_empty()) {
            Some(data) => Ok(BodyPart::Data(data, true)),
            None => Ok(BodyPart::End),
        }
    }
    fn release(&mut self, _bytes: usize) {}
}

/// The receiver of the response to a single-frame call. It buffers the response and returns it as a single frame if it
/// is small and ends quickly. Otherwise it opens a stream to the client's node.
struct WholeClient<P: Protocol> {
    router: Arc<CallRouter>,
    from: NodeId,
    id: u64,
    state: State<P>,
    /// Signalled when the response has moved to its own stream.
    stream_opened: Option<oneshot::Sender<()>>,
}

enum State<P: Protocol> {
    Waiting,
    Gathering { head: P::Response, since: Instant, data: Vec<Bytes>, bytes: usize, trailers: Option<P::Trailers> },
    Streaming { client: LinkClient<P>, back: Box<LinkSource<P>> },
}

impl<P: Protocol> WholeClient<P> {
    fn new(router: Arc<CallRouter>, from: NodeId, id: u64, stream_opened: oneshot::Sender<()>) -> Self {
        WholeClient { router, from, id, state: State::Waiting, stream_opened: Some(stream_opened) }
    }

    /// Finishes the call. Returns the single-frame response, or `None` if the response was sent on a stream.
    async fn end(self, ended: Result<(), CallError>) -> Option<FrameParts> {
        match (self.state, ended) {
            (State::Streaming { client, .. }, ended) => {
                client.end(ended).await;
                None
            }
            (State::Gathering { head, data, trailers, .. }, Ok(())) => {
                Some(frames::whole_answer(&head, &data, trailers.as_ref()))
            }
            (_, Err(failure)) => Some(failure_response(failure)),
            (State::Waiting, Ok(())) => unreachable!("a successful call has response headers"),
        }
    }

    /// Opens a stream for the rest of the response, and sends the part that has been gathered. Callers box the future, which is large
    /// and rarely needed.
    async fn stream(&mut self) -> Result<(), CallError> {
        let gathered = std::mem::replace(&mut self.state, State::Waiting);
        let opened = self.router.links.open(self.from, Lane::Call).await;
        let (back, mut target) = link_stream::ends(opened.map_err(|_| CallError::Gone)?, true);
        target.send_frame(frames::continued(self.id)).await?;
        if let Some(stream_opened) = self.stream_opened.take() {
            let _ = stream_opened.send(());
        }
        let mut client = LinkClient::new(target);
        if let State::Gathering { head, data, .. } = gathered {
            client.head(head, false).await?;
            // The data fits into the initial credit, so this does not wait for the peer.
            for data in data {
                client.put(BodyPart::Data(data, false)).await?;
            }
        }
        self.state = State::Streaming { client, back: Box::new(back) };
        Ok(())
    }

    /// Sends a part on the stream.
    async fn pass_on(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        let State::Streaming { client, back } = &mut self.state else { unreachable!("the stream is open") };
        tokio::select! {
            biased;
            done = client.put(part) => done,
            failure = back.read_ahead() => Err(failure),
        }
    }
}

impl<P: Protocol> BodySink<P> for WholeClient<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match &mut self.state {
            State::Waiting => unreachable!("a response starts with its headers"),
            State::Gathering { data, bytes, trailers, .. } => match part {
                BodyPart::Data(more, _) if *bytes + more.len() <= WHOLE_RESPONSE_BYTES_MAX => {
                    *bytes += more.len();
                    data.push(more);
                    Ok(())
                }
                BodyPart::Data(..) => {
                    Box::pin(self.stream()).await?;
                    self.pass_on(part).await
                }
                BodyPart::Trailers(last) => {
                    *trailers = Some(last);
                    Ok(())
                }
                BodyPart::End => Ok(()),
            },
            State::Streaming { .. } => self.pass_on(part).await,
        }
    }

    async fn due(&mut self) -> Result<(), CallError> {
        match &mut self.state {
            State::Waiting => pending().await,
            State::Gathering { since, .. } => {
                tokio::time::sleep_until(*since + WHOLE_RESPONSE_TIMEOUT).await;
                Ok(())
            }
            State::Streaming { client, back } => tokio::select! {
                biased;
                failure = back.read_ahead() => Err(failure),
                due = client.due() => due,
            },
        }
    }

    async fn attend(&mut self) -> Result<(), CallError> {
        match &mut self.state {
            State::Waiting => Ok(()),
            State::Gathering { .. } => Box::pin(self.stream()).await,
            State::Streaming { client, .. } => client.attend().await,
        }
    }
}

impl<P: Protocol> CallClient<P> for WholeClient<P> {
    async fn head(&mut self, head: P::Response, end: bool) -> Result<(), CallError> {
        if let State::Streaming { client, .. } = &mut self.state {
            return client.head(head, end).await;
        }
        let since = Instant::now();
        self.state = State::Gathering { head, since, data: Vec::new(), bytes: 0, trailers: None };
        Ok(())
    }

    async fn interim(&mut self, head: P::Response) -> Result<(), CallError> {
        if matches!(self.state, State::Waiting) {
            Box::pin(self.stream()).await?;
        }
        match &mut self.state {
            State::Streaming { client, .. } => client.interim(head).await,
            State::Waiting | State::Gathering { .. } => Ok(()),
        }
    }

    fn is_answered(&self) -> bool {
        match &self.state {
            State::Waiting => false,
            State::Gathering { .. } => true,
            State::Streaming { client, .. } => client.is_answered(),
        }
    }
}
