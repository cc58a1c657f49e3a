//! The two directions of a stream on a shared TCP connection.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

use super::connection::{Connection, DATA_BYTES_MAX, FINISH, Inbound, RESET};
use crate::lane::WriteFailed;
use crate::pieces;
use crate::transport::Read;

/// Dropping it without `finish` resets the stream.
pub(crate) struct SendHalf {
    connection: Arc<Connection>,
    number: u64,
    /// Closed when the stream or the connection has ended.
    credit: Arc<Semaphore>,
}

impl SendHalf {
    pub(super) fn new(connection: Arc<Connection>, number: u64, credit: Arc<Semaphore>) -> SendHalf {
        SendHalf { connection, number, credit }
    }

    /// Queues all chunks, as fast as the peer's flow control allows.
    pub(crate) async fn write(&mut self, chunks: Vec<Bytes>) -> Result<(), WriteFailed> {
        for piece in pieces::split(chunks, DATA_BYTES_MAX).filter(|piece| piece.bytes > 0) {
            let credit = self.credit.acquire_many(piece.bytes as u32).await.map_err(|_| WriteFailed)?;
            self.connection.send_data(self.number, piece.parts, piece.bytes).await?;
            credit.forget();
        }
        Ok(())
    }

    pub(crate) fn finish(&mut self) {
        self.connection.end_sending(self.number, FINISH);
    }
}

impl Drop for SendHalf {
    fn drop(&mut self) {
        self.connection.end_sending(self.number, RESET);
    }
}

/// Dropping it makes the peer's writes fail.
pub(crate) struct ReceiveHalf {
    connection: Arc<Connection>,
    number: u64,
    inbound: mpsc::UnboundedReceiver<Inbound>,
    /// Bytes that were read, but not yet granted to the peer again.
    consumed: usize,
    is_finished: bool,
}

impl ReceiveHalf {
    pub(super) fn new(connection: Arc<Connection>, number: u64, inbound: mpsc::UnboundedReceiver<Inbound>) -> Self {
        ReceiveHalf { connection, number, inbound, consumed: 0, is_finished: false }
    }

    /// Waits for data, and passes it to `push`. Cancel-safe.
    pub(crate) async fn read(&mut self, mut push: impl FnMut(Bytes)) -> Read {
        match self.inbound.recv().await {
            Some(Inbound::Data { data, .. }) => {
                self.consumed += data.len();
                if self.consumed >= self.connection.windows.stream_bytes / 4 {
                    self.connection.grant(self.number, std::mem::take(&mut self.consumed));
                }
                push(data);
                return Read::Data;
            }
            Some(Inbound::Finish) => self.is_finished = true,
            None => {}
        }
        if self.is_finished { Read::Finished } else { Read::Lost }
    }

    pub(crate) fn stop(&mut self) {
        self.connection.stop_receiving(self.number);
    }
}

impl Drop for ReceiveHalf {
    fn drop(&mut self) {
        self.stop();
    }
}
