//! Requests that are answered on the task that reads them. What they wait for, a disk, a majority or an instance, is done elsewhere,
//! and a task for each would cost more than the little that is left.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::future::{AbortHandle, Abortable, Either};
use futures::{FutureExt, StreamExt};
use tokio::task::coop::{consume_budget, unconstrained};
use weft_host::{BoxFuture, Unordered};

use super::{ANSWERING_BYTES_MAX, ANSWERING_MAX, BATCH_FRAMES, FLAG_CANCEL, HEAD_BYTES, Outgoing, join, outgoing};
use crate::frame::{Broken, FrameReader};
use crate::peers::Link;
use crate::{Inner, Lane, Parts};

type Answering = BoxFuture<'static, Result<Parts, String>>;

/// A request that is being answered.
struct Running {
    /// Only calls can be cancelled: what others ask for has its place in some queue.
    answer: Either<Abortable<Answering>, Answering>,
    number: u64,
    lane: Lane,
    bytes: usize,
    _activity: Arc<()>,
}

/// A request that is over.
struct Ended {
    number: u64,
    /// That the request had.
    bytes: usize,
    /// `None`: it was cancelled.
    answer: Option<Outgoing>,
}

impl Future for Running {
    type Output = Ended;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Ended> {
        let answered = match &mut self.answer {
            Either::Left(call) => ready!(call.poll_unpin(cx)).ok(),
            Either::Right(other) => Some(ready!(other.poll_unpin(cx))),
        };
        let Running { number, lane, bytes, .. } = *self;
        Poll::Ready(Ended { number, bytes, answer: answered.map(|answered| outgoing(number, answered, lane, None)) })
    }
}

/// Answers that the peer has no room for yet, or that are about to be written.
#[derive(Default)]
struct Unwritten {
    chunks: Vec<Bytes>,
    bytes: usize,
}

impl Unwritten {
    fn add(&mut self, answers: &[Outgoing]) {
        let before = self.chunks.len();
        join(answers, &mut self.chunks);
        self.bytes += self.chunks[before..].iter().map(Bytes::len).sum::<usize>();
    }

    /// Writes what there is room for. Cancel-safe.
    async fn write(&mut self, send: &mut quinn::SendStream) {
        match send.write_chunks(&mut self.chunks).await {
            Ok(written) => {
                self.chunks.drain(..written.chunks);
                self.bytes -= written.bytes;
            }
            // The link is gone: nobody waits for these answers.
            Err(_) => *self = Unwritten::default(),
        }
    }
}

/// Answers a peer's requests on one lane. The door is called in the order of arrival, and the futures that it returns are polled
/// first in that order. Answers that are ready together leave in one write.
pub(super) async fn serve(
    inner: Arc<Inner>,
    link: Arc<Link>,
    lane: Lane,
    mut send: quinn::SendStream,
    receive: quinn::RecvStream,
) {
    let Some(door) = inner.door().await else { return };
    let from = link.peer.id;
    let mut reader = FrameReader::new(receive, lane.frame_bytes_max() + HEAD_BYTES);
    let mut running = Unordered::<Running>::default();
    let mut running_bytes = 0;
    let mut open = true;
    let mut cancels = BTreeMap::<u64, AbortHandle>::new();
    let mut batch = Vec::new();
    let mut unwritten = Unwritten::default();
    // All but calls go on after the end of the link, for they have their places in some queue. A commit answers many at once, more
    // than tokio allows a task in one turn, and those left over would be polled in vain with each turn: they are exempt. Other
    // tasks have their turn after each batch of answers, and while many requests are read.
    loop {
        if !open {
            // Nobody waits for them, and nobody could cancel them any more.
            std::mem::take(&mut cancels).values().for_each(AbortHandle::abort);
        }
        // A peer that has filled its window can still cancel.
        let has_room = running.len() <= ANSWERING_MAX && running_bytes + unwritten.bytes <= ANSWERING_BYTES_MAX;
        tokio::select! {
            biased;
            // Calls go on while the peer takes nothing: they have deadlines, and places at instances that others wait for.
            () = unwritten.write(&mut send), if unwritten.bytes > 0 => {}
            Some(first) = unconstrained(running.next()), if !running.is_empty() => {
                if first.answer.is_some() {
                    // As for requests, see `pump`.
                    tokio::task::yield_now().await;
                }
                let mut ready = Some(first);
                while let Some(Ended { number, bytes, answer }) = ready.take() {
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
            read = reader.next(), if open && has_room => {
                let reason = match read {
                    Ok(Some(mut frame)) if frame.len() >= HEAD_BYTES => {
                        let bytes = frame.len();
                        let number = frame.get_u64();
                        let flags = frame.get_u8();
                        if flags & FLAG_CANCEL != 0 {
                            // Its answer may be on the way already: then there is nothing to cancel.
                            cancels.remove(&number).iter().for_each(AbortHandle::abort);
                        } else {
                            let answer = door.request(from, lane, frame);
                            let answer = if lane == Lane::Call {
                                let (call, cancel) = futures::future::abortable(answer);
                                cancels.insert(number, cancel);
                                Either::Left(call)
                            } else {
                                Either::Right(answer)
                            };
                            running.push(Running { answer, number, lane, bytes, _activity: link.activity.clone() });
                            running_bytes += bytes;
                        }
                        consume_budget().await;
                        continue;
                    }
                    Ok(Some(_)) => Some("a request is shorter than its header".to_owned()),
                    Ok(None) | Err(Broken::Lost) => None,
                    Err(Broken::Rules(reason)) => Some(reason),
                };
                open = false;
                if let Some(reason) = reason {
                    inner.broken_stream(from, lane, &reason);
                }
            }
            // Nothing is read that would say so.
            _ = link.connection.closed(), if !has_room && !cancels.is_empty() => open = false,
            else => break,
        }
    }
    let _ = send.finish();
}
