//! The two halves of a call's own stream on a link.
//!
//! A sender stays within the receiver's credit, so the receiver can always read what arrives. A client that does not read
//! blocks only its own call, never the link.

use std::collections::VecDeque;
use std::future::{pending, ready};
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use prost::Message;
use tokio::sync::{Notify, Semaphore};
use weft_link::{FrameParts, FrameReceiver, FrameSender, LinkStream};
use weft_proto::internal::v1::{CallFrame, call_frame};

use super::frames;
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient};
use crate::call::failure::CallError;
use crate::call::protocol::{Head, Protocol};
use crate::call::relay::{relay, while_sending};

/// Each side's initial credit: the bytes of data that it may send before the receiver has forwarded them.
const WINDOW_BYTES: usize = 256 << 10;
/// Credit is returned once this many bytes are owed.
const CREDIT_BYTES: usize = WINDOW_BYTES / 4;
/// The largest piece of data in a frame.
const DATA_BYTES_MAX: usize = CREDIT_BYTES;

/// The flow-control state that the two halves of a stream share.
struct Credit {
    /// Bytes that this node may send.
    granted: Semaphore,
    /// Bytes of credit to return to the peer.
    owed: AtomicU32,
    due: Notify,
}

/// The receiving half of a call's stream.
pub(crate) struct LinkSource<P: Protocol> {
    receive: FrameReceiver,
    items: VecDeque<Item<P>>,
    /// Bytes that the peer may still send.
    window: usize,
    /// Whether the end of the body has arrived.
    ended: bool,
    /// Whether the stream has closed.
    closed: bool,
    /// Whether the peer is the client's node. If that peer disconnects, the call is cancelled.
    from_client: bool,
    credit: Arc<Credit>,
}

enum Item<P: Protocol> {
    Admitted,
    Head(P::Response, bool),
    Part(BodyPart<P>),
    Failure(CallError),
}

/// The sending half of a call's stream.
pub(crate) struct LinkTarget<P> {
    send: FrameSender,
    credit: Arc<Credit>,
    protocol: PhantomData<P>,
}

/// Splits a stream into its halves. `from_client` is true if the peer is the client's node.
pub(crate) fn ends<P: Protocol>(stream: LinkStream, from_client: bool) -> (LinkSource<P>, LinkTarget<P>) {
    let credit =
        Arc::new(Credit { granted: Semaphore::new(WINDOW_BYTES), owed: AtomicU32::new(0), due: Notify::new() });
    let source = LinkSource {
        receive: stream.receive,
        items: VecDeque::new(),
        window: WINDOW_BYTES,
        ended: false,
        closed: false,
        from_client,
        credit: credit.clone(),
    };
    (source, LinkTarget { send: stream.send, credit, protocol: PhantomData })
}

impl<P: Protocol> LinkSource<P> {
    /// Waits for the response headers, and returns them with whether there is no body. Cancel-safe.
    async fn head(&mut self) -> Result<(P::Response, bool), CallError> {
        match self.item().await? {
            Item::Head(head, end) => Ok((head, end)),
            Item::Failure(failure) => Err(failure),
            Item::Part(_) | Item::Admitted => Err(broken("the response began without headers")),
        }
    }

    /// Waits until the home node has admitted a call of an owned service. Cancel-safe.
    ///
    /// # Errors
    /// Returns the home node's rejection, or the loss of the link.
    pub(crate) async fn admitted(&mut self) -> Result<(), CallError> {
        match self.item().await? {
            Item::Admitted => Ok(()),
            Item::Failure(failure) => Err(failure),
            Item::Head(..) | Item::Part(_) => Err(broken("the response began before the call was admitted")),
        }
    }

    /// Passes any interim responses and then the final one to `client`, while `upload` sends the request.
    ///
    /// # Errors
    /// Returns the reason why there is no complete response.
    pub(crate) async fn relay_to(
        mut self,
        mut upload: Pin<&mut impl Future<Output = CallError>>,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let (head, end) = loop {
            let (head, end) = while_sending(upload.as_mut(), pin!(self.head()), client).await?;
            if !head.is_interim() {
                break (head, end);
            }
            client.interim(head).await?;
        };
        relay(upload, pin!(ready(Ok((head, self, end)))), client).await
    }

    async fn item(&mut self) -> Result<Item<P>, CallError> {
        loop {
            if let Some(item) = self.items.pop_front() {
                return Ok(item);
            }
            if self.closed {
                return Err(self.lost());
            }
            self.read().await;
        }
    }

    /// Reads one frame. Cancel-safe.
    async fn read(&mut self) {
        match self.receive.next().await {
            Ok(Some(frame)) => {
                if let Err(reason) = self.handle_frame(frame) {
                    tracing::warn!(reason, "a peer violated the call protocol");
                    self.items.push_back(Item::Failure(broken(&reason)));
                    self.closed = true;
                }
            }
            Ok(None) | Err(_) => self.closed = true,
        }
    }

    fn handle_frame(&mut self, frame: Bytes) -> Result<(), String> {
        let frame = CallFrame::decode(frame).map_err(|error| format!("malformed call frame: {error}"))?;
        let frame = frame.frame.ok_or("empty call frame")?;
        if let call_frame::Frame::Credit(bytes) = frame {
            let bytes = bytes as usize;
            if self.credit.granted.available_permits() + bytes > WINDOW_BYTES {
                return Err("credit exceeds the flow-control window".into());
            }
            self.credit.granted.add_permits(bytes);
            return Ok(());
        }
        if self.ended {
            return Err("frame after the end of the stream".into());
        }
        let item = match frame {
            call_frame::Frame::Data(data) if data.is_empty() => return Ok(()),
            call_frame::Frame::Data(data) => {
                self.window = self.window.checked_sub(data.len()).ok_or("data exceeds the granted credit")?;
                Item::Part(BodyPart::Data(data, false))
            }
            call_frame::Frame::Trailers(trailers) => {
                self.ended = true;
                match trailers.trailers.is_empty() {
                    true => Item::Part(BodyPart::End),
                    false => Item::Part(BodyPart::Trailers(frames::trailers_of(trailers.trailers)?)),
                }
            }
            call_frame::Frame::Response(head) => {
                self.ended = head.end;
                Item::Head(frames::response_of(head.status, head.headers)?, head.end)
            }
            call_frame::Frame::Failure(failure) => {
                self.ended = true;
                Item::Failure(frames::failed(failure))
            }
            call_frame::Frame::Reset(code) => {
                self.ended = true;
                Item::Failure(CallError::Reset(code))
            }
            call_frame::Frame::Admitted(_) => Item::Admitted,
            call_frame::Frame::Credit(_) => unreachable!("it is handled above"),
        };
        self.items.push_back(item);
        Ok(())
    }

    /// Returns the error for a stream that ended before its body did.
    fn lost(&self) -> CallError {
        match self.from_client {
            true => CallError::Gone,
            false => {
                CallError::unknown("the link to the instance's home node was lost before the response was complete")
            }
        }
    }
}

fn broken(reason: &str) -> CallError {
    CallError::unknown(format!("the instance's home node violated the call protocol: {reason}"))
}

impl<P: Protocol> BodySource<P> for LinkSource<P> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        match self.item().await? {
            Item::Part(part) => Ok(part),
            Item::Failure(failure) => Err(failure),
            Item::Head(..) => Err(broken("the response has two sets of headers")),
            Item::Admitted => Err(broken("the call was admitted twice")),
        }
    }

    fn release(&mut self, bytes: usize) {
        self.window += bytes;
        let before = self.credit.owed.fetch_add(bytes as u32, Ordering::AcqRel) as usize;
        if before + bytes >= CREDIT_BYTES {
            self.credit.due.notify_one();
        }
    }

    async fn read_ahead(&mut self) -> CallError {
        while !self.closed {
            self.read().await;
        }
        match self.from_client {
            true => CallError::Gone,
            // The buffered parts must still be forwarded, so `next` reports the end.
            false => pending().await,
        }
    }
}

impl<P: Protocol> LinkTarget<P> {
    /// Sends an encoded frame without waiting for credit.
    pub(crate) async fn send_frame(&mut self, frame: FrameParts) -> Result<(), CallError> {
        self.send.send(frame).await.map_err(|_| CallError::Gone)
    }

    /// Ends the stream gracefully.
    pub(crate) fn finish(&mut self) {
        self.send.finish();
    }

    /// Waits for credit for up to `wanted` bytes, and returns the amount acquired.
    async fn acquire_credit(&mut self, wanted: usize) -> Result<usize, CallError> {
        let bytes = wanted.min(DATA_BYTES_MAX);
        loop {
            tokio::select! {
                biased;
                taken = self.credit.granted.acquire_many(bytes as u32) => {
                    taken.map_err(|_| CallError::Gone)?.forget();
                    return Ok(bytes);
                }
                () = self.credit.due.notified() => {}
            }
            self.attend().await?;
        }
    }
}

impl<P: Protocol> BodySink<P> for LinkTarget<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        match part {
            BodyPart::Data(mut data, end) => {
                while !data.is_empty() {
                    let bytes = self.acquire_credit(data.len()).await?;
                    let frame = frames::data(data.split_to(bytes));
                    self.send_frame(frame).await?;
                }
                if end { self.send_frame(frames::end()).await } else { Ok(()) }
            }
            BodyPart::Trailers(trailers) => self.send_frame(frames::trailers(&trailers)).await,
            BodyPart::End => self.send_frame(frames::end()).await,
        }
    }

    async fn due(&mut self) -> Result<(), CallError> {
        self.credit.due.notified().await;
        Ok(())
    }

    async fn attend(&mut self) -> Result<(), CallError> {
        match self.credit.owed.swap(0, Ordering::AcqRel) {
            0 => Ok(()),
            bytes => self.send_frame(frames::frame(call_frame::Frame::Credit(bytes))).await,
        }
    }
}

/// The client's node, as the receiver of the home node's response.
pub(crate) struct LinkClient<P> {
    target: LinkTarget<P>,
    answered: bool,
}

impl<P: Protocol> LinkClient<P> {
    pub(crate) fn new(target: LinkTarget<P>) -> Self {
        LinkClient { target, answered: false }
    }

    /// Signals to the client's node that it may send the body of a call of an owned service.
    pub(crate) async fn report_admission(&mut self) -> Result<(), CallError> {
        self.target.send_frame(frames::frame(call_frame::Frame::Admitted(true))).await
    }

    /// Ends the stream with the call's result. Sends nothing if the client's node is gone.
    pub(crate) async fn end(mut self, ended: Result<(), CallError>) {
        let last = match ended {
            Ok(()) => None,
            Err(CallError::Failed(failed)) => Some(call_frame::Frame::Failure(frames::failure(failed))),
            Err(CallError::Reset(code)) => Some(call_frame::Frame::Reset(code)),
            Err(CallError::Gone) => return,
        };
        let sent = match last {
            Some(frame) => self.target.send_frame(frames::frame(frame)).await,
            None => Ok(()),
        };
        if sent.is_ok() {
            self.target.finish();
        }
    }
}

impl<P: Protocol> BodySink<P> for LinkClient<P> {
    fn put(&mut self, part: BodyPart<P>) -> impl Future<Output = Result<(), CallError>> + Send {
        self.target.put(part)
    }
    fn due(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        self.target.due()
    }
    fn attend(&mut self) -> impl Future<Output = Result<(), CallError>> + Send {
        self.target.attend()
    }
}

impl<P: Protocol> CallClient<P> for LinkClient<P> {
    async fn head(&mut self, head: P::Response, end: bool) -> Result<(), CallError> {
        self.answered = true;
        self.target.send_frame(frames::response(&head, end)).await
    }

    async fn interim(&mut self, head: P::Response) -> Result<(), CallError> {
        self.target.send_frame(frames::response(&head, false)).await
    }

    fn is_answered(&self) -> bool {
        self.answered
    }
}
