//! Runs an admitted call at the home node.
//!
//! The call runs on its own task, because a frontend drops its future when the client cancels. A server usually keeps
//! running a cancelled call, so the task of a serial call keeps the key until the instance has responded.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_base::caller::Caller;
use weft_cluster_routing::ownership::{CALL_CHAIN, CallEnd, CallGrant, extend_chain};
use weft_host::Stage;
use weft_proto::internal::v1::CallHeader;
use weft_proto::v1::ErrorCode;

use super::pipe::{self, RequestReceiver, ResponsePart, ResponseSender};
use super::slots::SlotTicket;
use crate::CallProxy;
use crate::call::body::{BodySource, CallClient, ReplayableRequest, send_request_body};
use crate::call::failure::CallError;
use crate::call::protocol::{Fields, Head, Protocol};
use crate::call::relay::{relay, while_sending};
use crate::call::run_limits::RunTimer;
use crate::call::trusted::{Fence, TrustedHeaders};

/// How long a serial call whose client is gone keeps its key. It is then cancelled, and its slot gets a new epoch.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(30);
/// The same limit once its response has begun.
const ABANDONED_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an instance gets to notice that a serial call was cancelled, before the key's next call is sent.
const CANCELLATION_GRACE: Duration = Duration::from_secs(1);

/// Everything that a call's task owns.
struct DetachedCall<P: Protocol> {
    ticket: SlotTicket,
    grant: CallGrant,
    caller: Caller,
    head: P::Request,
    deadline: Option<Instant>,
    timer: Option<Arc<RunTimer>>,
    body: RequestReceiver<P>,
    response: ResponseSender<P>,
    client: mpsc::Sender<ResponsePart<P>>,
}

impl<P: Protocol> CallProxy<P> {
    /// Sends an admitted call to its owner, and its response to `client`.
    ///
    /// # Errors
    /// The error states accurately whether any byte may have reached the instance.
    pub(crate) async fn dispatch(
        &self,
        (ticket, grant): (SlotTicket, CallGrant),
        caller: &Caller,
        request: &mut ReplayableRequest<'_, P, impl BodySource<P>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        request.time_left(Instant::now())?;
        let chain = grant.serial.then(|| extend_chain(request.head().header(CALL_CHAIN), ticket.route, ticket.id));
        let head = copy_of(request.head(), chain)?;
        let whole = request.take_whole();
        let is_whole = whole.is_some();
        let (mut upload, body) = pipe::request_channel(whole);
        let (response, watcher, mut download) = pipe::response_channel();
        // A gRPC server responds when the deadline passes, even if its handler is still running.
        let deadline = request.deadline().filter(|_| !grant.serial);
        let timer = request.timer.clone().filter(|_| !grant.serial);
        if grant.serial {
            request.start_timer();
        }
        let call = DetachedCall {
            ticket,
            grant,
            caller: caller.clone(),
            head,
            deadline,
            timer,
            body,
            response,
            client: watcher,
        };
        self.spawn_detached(call);

        let mut upload = pin!(send_request_body(request, &mut upload, is_whole));
        let (head, end) = loop {
            match while_sending(upload.as_mut(), pin!(download.receive()), client).await? {
                ResponsePart::Interim(head) => client.interim(head).await?,
                ResponsePart::Head(head, end) => break (head, end),
                _ => return Err(CallError::unknown("the response began without headers")),
            }
        };
        relay(upload, pin!(ready(Ok((head, download, end)))), client).await
    }

    fn spawn_detached(&self, call: DetachedCall<P>) {
        self.router.shared.tasks.spawn("owned call", Box::pin(Stage::Call.of(self.clone().run_detached(call))));
    }

    async fn run_detached(self, call: DetachedCall<P>) {
        let DetachedCall { mut ticket, grant, caller, head, deadline, timer, body, mut response, client } = call;
        let CallGrant { epoch, serial, owner } = grant;
        let fence = Fence { slot: ticket.route.slot, epoch, serial };
        let began = response.began();
        let exchange = async {
            let mut request = ReplayableRequest::new(&head, deadline, body);
            request.timer = timer;
            request.gather()?;
            let trusted = TrustedHeaders { caller: &caller, fence: Some(fence) };
            self.local(&owner, trusted, &mut request, &mut response).await
        };
        let abandoned = async {
            client.closed().await;
            if serial {
                // A response that has begun and does not end is a stream, which only a cancellation ends.
                let began = pin!(began.notified());
                let is_stream = pin!(self.router.method_kinds.until_known_stream(&owner.namespace, &head));
                if timeout(ABANDONED_TIMEOUT, futures::future::select(began, is_stream)).await.is_ok() {
                    sleep(ABANDONED_RESPONSE_TIMEOUT).await;
                }
            }
        };

        ticket.end = CallEnd::Unknown;
        let ended = tokio::select! {
            biased;
            () = ticket.stopped() => {
                self.router.slots.metrics().cancelled.inc();
                Err(CallError::unknown(
                    "the call was cancelled because its key is moving to another owner, or its home node lost its lease",
                ))
            }
            ended = exchange => ended,
            () = abandoned => Err(CallError::Gone),
        };
        match &ended {
            Ok(()) => ticket.end = CallEnd::Finished,
            Err(CallError::Failed(failed)) if failed.not_sent => ticket.end = CallEnd::Finished,
            Err(CallError::Gone) if serial => drop(timeout(CANCELLATION_GRACE, ticket.stopped()).await),
            Err(_) => {}
        }
        drop(ticket);

        if let Err(failure) = ended {
            // The client may be gone.
            let _ = client.send(ResponsePart::Failure(failure)).await;
        }
    }
}

/// Copies request headers through their link encoding, so that the instance gets the same as from another node.
fn copy_of<H: Head>(head: &H, chain: Option<String>) -> Result<H, CallError> {
    let Fields { path, authority, status, headers } = head.fields();
    let header =
        |(name, value)| CallHeader { name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value) };
    let mut headers: Vec<_> = headers.map(header).collect();
    if let Some(chain) = chain {
        headers.retain(|header| !header.name.eq_ignore_ascii_case(CALL_CHAIN.as_bytes()));
        headers.push(CallHeader { name: CALL_CHAIN.into(), value: chain.into() });
    }
    let fields = Fields { path: path.to_owned(), authority: authority.to_owned(), status, headers };
    H::read(fields).map_err(|reason| CallError::refused(ErrorCode::InvalidArgument, reason))
}
