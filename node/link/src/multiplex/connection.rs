//! Streams that share a TCP connection, with flow control per stream. Only the node that opened the connection opens streams.
//!
//! Frames have the header of a lane's, with the stream's number and the frame's kind. `docs/internals/formats.md` lists the kinds.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::halves::{ReceiveHalf, SendHalf};
use crate::FrameParts;
use crate::frame::{FrameReader, StreamError};
use crate::lane::{FrameWriter, HEAD_BYTES, Outgoing, WriteFailed, write_frames};
use crate::tls::STREAMS_MAX;

pub(super) const OPEN: u8 = 1;
pub(super) const DATA: u8 = 2;
/// The sender has no more data.
pub(super) const FINISH: u8 = 3;
/// The sender has abandoned its data.
pub(super) const RESET: u8 = 4;
/// The receiver reads no more data.
pub(super) const STOP: u8 = 5;
/// The receiver accepts more bytes, given as a u32.
pub(super) const CREDIT: u8 = 6;

/// The most data in one frame.
pub(super) const DATA_BYTES_MAX: usize = 32 << 10;
/// The bytes that a new stream may send. Once half of them have arrived, the receiver grants the rest of its window, so short
/// streams need no credit frames.
const INITIAL_WINDOW: usize = 2 * DATA_BYTES_MAX;
const WINDOW_MAX: usize = 1 << 30;
/// The data that may wait for the socket. It is small, because streams take turns only in getting into this queue.
const UNWRITTEN_BYTES_MAX: usize = 256 << 10;
/// The least that a frame counts against a limit of bytes, for its bookkeeping.
const FRAME_COST_MIN: usize = 64;
/// Smaller data is copied, so that an unread frame does not keep a whole TLS record in memory.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// Takes a stream that the peer has opened.
pub(super) type Accept<'a> = &'a (dyn Fn((SendHalf, ReceiveHalf)) + Sync);

/// The limits on data that has arrived but is not read yet.
#[derive(Clone)]
pub(super) struct Windows {
    pub(super) stream_bytes: usize,
    /// Shared by all connections of a link. While it is used up, they are not read.
    link: Arc<Semaphore>,
}

impl Windows {
    pub(super) fn new(stream_bytes: u64, link_bytes: usize) -> Windows {
        let stream_bytes = usize::try_from(stream_bytes).unwrap_or(WINDOW_MAX).clamp(INITIAL_WINDOW, WINDOW_MAX);
        Windows { stream_bytes, link: Arc::new(Semaphore::new(link_bytes.max(INITIAL_WINDOW))) }
    }
}

/// What a stream's reader gets. A queue that ends without `Finish` means a reset or a lost connection.
pub(super) enum Inbound {
    Data { data: Bytes, _link_window: OwnedSemaphorePermit },
    Finish,
}

/// The receiving side of a stream, as the connection sees it.
struct Inbox {
    queue: mpsc::UnboundedSender<Inbound>,
    received: usize,
    /// The total that the peer may send.
    granted: usize,
}

#[derive(Default)]
struct Streams {
    last_number: u64,
    is_closed: bool,
    /// The streams that both ends still receive on.
    inboxes: BTreeMap<u64, Inbox>,
    /// The bytes that each sending side may send.
    credits: BTreeMap<u64, Arc<Semaphore>>,
}

/// The state that a connection's task shares with its streams.
pub(super) struct Connection {
    streams: Mutex<Streams>,
    /// Data is bounded by `unwritten`, and other frames by the streams and their windows.
    queue: mpsc::Sender<Outgoing>,
    unwritten: Arc<Semaphore>,
    pub(super) windows: Windows,
}

/// Moves a connection's frames.
pub(super) struct Driver {
    connection: Arc<Connection>,
    queued: mpsc::Receiver<Outgoing>,
}

impl Connection {
    pub(super) fn new(windows: Windows) -> (Arc<Connection>, Driver) {
        let (queue, queued) = mpsc::channel(Semaphore::MAX_PERMITS);
        let unwritten = Arc::new(Semaphore::new(UNWRITTEN_BYTES_MAX));
        let connection = Arc::new(Connection { streams: Mutex::default(), queue, unwritten, windows });
        (connection.clone(), Driver { connection, queued })
    }

    /// Opens a stream. Returns `None` if the connection has ended.
    pub(super) fn open(self: &Arc<Self>) -> Option<(SendHalf, ReceiveHalf)> {
        let mut streams = self.streams.lock();
        if streams.is_closed {
            return None;
        }
        let number = streams.last_number + 1;
        // Queued under the lock, so that the peer sees ascending numbers.
        self.send(number, OPEN);
        Some(self.add(&mut streams, number))
    }

    fn add(self: &Arc<Self>, streams: &mut Streams, number: u64) -> (SendHalf, ReceiveHalf) {
        let (queue, inbound) = mpsc::unbounded_channel();
        let credit = Arc::new(Semaphore::new(INITIAL_WINDOW));
        streams.last_number = number;
        streams.inboxes.insert(number, Inbox { queue, received: 0, granted: INITIAL_WINDOW });
        streams.credits.insert(number, credit.clone());
        (SendHalf::new(self.clone(), number, credit), ReceiveHalf::new(self.clone(), number, inbound))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.streams.lock().is_closed
    }

    /// The number of open streams, in the direction that has more.
    pub(super) fn streams(&self) -> usize {
        let streams = self.streams.lock();
        streams.inboxes.len().max(streams.credits.len())
    }

    /// Queues data, for which the stream has credit.
    pub(super) async fn send_data(&self, number: u64, data: FrameParts, bytes: usize) -> Result<(), WriteFailed> {
        let permit = self.unwritten.clone().acquire_many_owned(cost(bytes)).await.map_err(|_| WriteFailed)?;
        self.queue.try_send(Outgoing::new(number, DATA, data, Some(permit))).map_err(|_| WriteFailed)
    }

    /// Ends the sending side of a stream with `FINISH` or `RESET`, unless it has ended.
    pub(super) fn end_sending(&self, number: u64, kind: u8) {
        let credit = self.streams.lock().credits.remove(&number);
        if let Some(credit) = credit {
            credit.close();
            self.send(number, kind);
        }
    }

    /// Ends the receiving side of a stream, unless it has ended.
    pub(super) fn stop_receiving(&self, number: u64) {
        let inbox = self.streams.lock().inboxes.remove(&number);
        if inbox.is_some() {
            self.send(number, STOP);
        }
    }

    /// Lets the peer send `bytes` more on a stream.
    pub(super) fn grant(&self, number: u64, bytes: usize) {
        if let Some(inbox) = self.streams.lock().inboxes.get_mut(&number) {
            self.grant_to(inbox, number, bytes);
        }
    }

    fn grant_to(&self, inbox: &mut Inbox, number: u64, bytes: usize) {
        inbox.granted += bytes;
        let bytes = u32::try_from(bytes).expect("a window is at most 1 GiB");
        self.queue_frame(Outgoing::new(number, CREDIT, vec![Bytes::copy_from_slice(&bytes.to_be_bytes())], None));
    }

    fn send(&self, number: u64, kind: u8) {
        self.queue_frame(Outgoing::new(number, kind, FrameParts::new(), None));
    }

    fn queue_frame(&self, frame: Outgoing) {
        // This fails only if the connection has ended, which its streams learn from `close`.
        let _ = self.queue.try_send(frame);
    }

    /// Handles a frame. Those of a stream that this end has closed are ignored.
    ///
    /// # Errors
    /// The peer's violation of the protocol.
    async fn receive(self: &Arc<Self>, mut frame: Bytes, accept: Option<Accept<'_>>) -> Result<(), String> {
        if frame.len() < HEAD_BYTES {
            return Err("a frame is shorter than its header".into());
        }
        let number = frame.get_u64();
        match frame.get_u8() {
            OPEN => self.accept(number, accept.ok_or("it opened a stream on this node's connection")?)?,
            DATA => self.receive_data(number, frame).await?,
            FINISH => {
                if let Some(inbox) = self.streams.lock().inboxes.remove(&number) {
                    let _ = inbox.queue.send(Inbound::Finish);
                }
            }
            RESET => drop(self.streams.lock().inboxes.remove(&number)),
            STOP => {
                if let Some(credit) = self.streams.lock().credits.remove(&number) {
                    credit.close();
                }
            }
            CREDIT => self.receive_credit(number, frame.try_get_u32().map_err(|_| "a credit frame is too short")?)?,
            kind => return Err(format!("a frame has the unknown kind {kind}")),
        }
        Ok(())
    }

    fn accept(self: &Arc<Self>, number: u64, accept: Accept<'_>) -> Result<(), String> {
        let mut streams = self.streams.lock();
        if number != streams.last_number + 1 {
            return Err(format!("it opened stream {number} after stream {}", streams.last_number));
        }
        // The peer aims at half of this, but does not count exactly.
        if streams.inboxes.len().max(streams.credits.len()) >= 2 * STREAMS_MAX as usize {
            return Err("it opened too many streams".into());
        }
        let halves = self.add(&mut streams, number);
        drop(streams);
        accept(halves);
        Ok(())
    }

    async fn receive_data(&self, number: u64, mut data: Bytes) -> Result<(), String> {
        if data.is_empty() || data.len() > DATA_BYTES_MAX {
            return Err(format!("a frame has {} bytes of data", data.len()));
        }
        if data.len() < COPIED_BYTES_MAX {
            data = Bytes::copy_from_slice(&data);
        }
        let link_window = self.windows.link.clone().acquire_many_owned(cost(data.len())).await;
        let link_window = link_window.expect("it is never closed");

        let mut streams = self.streams.lock();
        let Some(inbox) = streams.inboxes.get_mut(&number) else { return Ok(()) };
        let was_short = inbox.received <= INITIAL_WINDOW / 2;
        inbox.received += data.len();
        if inbox.received > inbox.granted {
            return Err(format!("it exceeded the window of stream {number}"));
        }
        if was_short && inbox.received > INITIAL_WINDOW / 2 {
            self.grant_to(inbox, number, self.windows.stream_bytes - INITIAL_WINDOW);
        }
        // A reader removes its inbox before it goes.
        let _ = inbox.queue.send(Inbound::Data { data, _link_window: link_window });
        Ok(())
    }

    fn receive_credit(&self, number: u64, bytes: u32) -> Result<(), String> {
        let streams = self.streams.lock();
        let Some(credit) = streams.credits.get(&number) else { return Ok(()) };
        if credit.available_permits() + bytes as usize > WINDOW_MAX {
            return Err(format!("it granted stream {number} more than {WINDOW_MAX} bytes"));
        }
        credit.add_permits(bytes as usize);
        Ok(())
    }

    /// Fails all streams. Their readers still get what has arrived.
    fn close(&self) {
        let streams = std::mem::replace(&mut *self.streams.lock(), Streams { is_closed: true, ..Streams::default() });
        self.unwritten.close();
        streams.credits.values().for_each(|credit| credit.close());
    }
}

fn cost(bytes: usize) -> u32 {
    bytes.max(FRAME_COST_MIN) as u32
}

impl Driver {
    /// Runs until the connection ends. `accept` is `None` at the node that opened it.
    ///
    /// # Errors
    /// The peer's violation of the protocol.
    pub(super) async fn run(
        mut self,
        mut writer: FrameWriter,
        mut reader: FrameReader,
        accept: Option<Accept<'_>>,
    ) -> Result<(), String> {
        let read = async {
            loop {
                match reader.next().await {
                    Ok(Some(frame)) => self.connection.receive(frame, accept).await?,
                    Ok(None) | Err(StreamError::Lost) => return Ok(()),
                    Err(StreamError::Protocol(reason)) => return Err(reason),
                }
            }
        };
        let result = tokio::select! {
            result = read => result,
            _ = write_frames(&mut writer, &mut self.queued, None, pending::<()>()) => Ok(()),
        };
        self.connection.close();
        result
    }
}

#[cfg(test)]
mod tests;
