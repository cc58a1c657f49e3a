//! Serves requests on the task that reads them. They mostly wait for work done elsewhere (a disk, a majority or an
//! instance), so a task per request would cost more than the remaining work.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use futures::future::{AbortHandle, Abortable, Either};
use futures::{FutureExt, StreamExt};
use tokio::task::coop::{consume_budget, unconstrained};
use weft_host::Unordered;

use super::writer::{FrameWriter, WriteBuffer};
use super::{
    ANSWERING_BYTES_MAX, ANSWERING_MAX, Answering, BATCH_FRAMES, FLAG_CANCEL, HEAD_BYTES, Outgoing, outgoing, respond,
};
use crate::frame::{FrameReader, StreamError};
use crate::peers::Link;
use crate::{Inner, Lane};

/// A request in progress.
struct RunningRequest {
    /// Only calls can be cancelled. Other requests already hold a position in a queue.
    answer: Either<Abortable<Answering>, Answering>,
    number: u64,
    lane: Lane,
    bytes: usize,
    _activity: Arc<()>,
}

/// A request that has finished or was cancelled.
struct FinishedRequest {
    number: u64,
    /// The size of the request.
    bytes: usize,
    /// `None` if the request was cancelled.
    answer: Option<Outgoing>,
}

impl Future for RunningRequest {
    type Output = FinishedRequest;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<FinishedRequest> {
        let answered = match &mut self.answer {
            Either::Left(call) => ready!(call.poll_unpin(cx)).ok(),
            Either::Right(other) => Some(ready!(other.poll_unpin(cx))),
        };
        let RunningRequest { number, lane, bytes, .. } = *self;
        Poll::Ready(FinishedRequest {
            number,
            bytes,
            answer: answered.map(|answered| outgoing(number, answered, lane, None)),
        })
    }
}

/// Serves a peer's requests on one lane. The handler is called in arrival order, and its futures are first polled in
/// that order. Responses that are ready together leave in one write.
pub(super) async fn serve(
    inner: Arc<Inner>,
    link: Arc<Link>,
    lane: Lane,
    mut writer: FrameWriter,
    mut reader: FrameReader,
) {
    let Some(handler) = inner.handler().await else { return };
    let from = link.peer.id;
    let mut running = Unordered::<RunningRequest>::default();
    let mut running_bytes = 0;
    let mut open = true;
    let mut cancels = BTreeMap::<u64, AbortHandle>::new();
    let mut batch = Vec::new();
    let mut unwritten = WriteBuffer::default();
    // Requests other than calls run to completion after the link ends, because they hold positions in queues.
    //
    // One commit completes more requests than tokio's cooperative budget allows per poll, and the rest would be polled
    // without progress, so they are polled unconstrained. Other tasks still run after each batch of responses, and
    // while many requests are read.
    loop {
        if !open {
            // The peer can neither receive responses to these calls nor cancel them.
            std::mem::take(&mut cancels).values().for_each(AbortHandle::abort);
        }
        // The limits are inclusive, so that a peer that has filled its window can still send cancellations.
        let has_capacity = running.len() <= ANSWERING_MAX && running_bytes + unwritten.bytes <= ANSWERING_BYTES_MAX;
        tokio::select! {
            biased;
            // Keep polling calls while the peer reads nothing. They have deadlines, and hold slots at instances that
            // other calls wait for. If the link is lost, the responses are discarded.
            _ = unwritten.write(&mut writer), if unwritten.bytes > 0 => {}
            Some(first) = unconstrained(running.next()), if !running.is_empty() => {
                if first.answer.is_some() {
                    // Yield so that more responses share the write, as in `write_frames`.
                    tokio::task::yield_now().await;
                }
                let mut ready = Some(first);
                while let Some(FinishedRequest { number, bytes, answer }) = ready.take() {
                    running_bytes -= bytes;
                    cancels.remove(&number);
                    batch.extend(answer);
                    if batch.len() < BATCH_FRAMES {
                        ready = unconstrained(running.next()).now_or_never().flatten();
                    }
                }
                unwritten.add(&batch);
                batch.clear();
            }
            read = reader.next(), if open && has_capacity => {
                let reason = match read {
                    Ok(Some(mut frame)) if frame.len() >= HEAD_BYTES => {
                        let bytes = frame.len();
                        let number = frame.get_u64();
                        let flags = frame.get_u8();
                        if flags & FLAG_CANCEL != 0 {
                            // The call may have finished already, in which case there is nothing to cancel.
                            cancels.remove(&number).iter().for_each(AbortHandle::abort);
                        } else {
                            let answer = respond(&*handler, from, lane, flags, frame);
                            let answer = if lane == Lane::Call {
                                let (call, cancel) = futures::future::abortable(answer);
                                cancels.insert(number, cancel);
                                Either::Left(call)
                            } else {
                                Either::Right(answer)
                            };
                            running.push(RunningRequest { answer, number, lane, bytes, _activity: link.activity.clone() });
                            running_bytes += bytes;
                        }
                        consume_budget().await;
                        continue;
                    }
                    Ok(Some(_)) => Some("a request is shorter than its header".to_owned()),
                    Ok(None) | Err(StreamError::Lost) => None,
                    Err(StreamError::Protocol(reason)) => Some(reason),
                };
                open = false;
                if let Some(reason) = reason {
                    inner.broken_stream(from, lane, &reason);
                }
            }
            // While the stream is not being read, the end of the link must be detected separately.
            _ = link.connection.closed(), if !has_capacity && !cancels.is_empty() => open = false,
            else => break,
        }
    }
}
