//! Relays bytes between two connections, with backpressure and half-closes.
//!
//! A failed write ends only its direction, because a server may have responded before it closed its socket. A failed read ends both.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::watch;

use crate::{DATA, HEADER_BYTES, TunnelRequest, header, message_frame, send};

/// The buffer of one direction: one TLS record.
const BUFFER_BYTES: usize = 16 << 10;

/// Relays both directions until they have ended.
///
/// # Errors
/// A connection failed.
pub async fn relay(one: impl AsyncRead + AsyncWrite, other: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (from_one, to_one) = split(one);
    let (from_other, to_other) = split(other);
    tokio::try_join!(copy(from_one, to_other), copy(from_other, to_one)).map(drop)
}

/// Like [`relay`] for an open tunnel, to which it also sends each new value of `updates`.
///
/// # Errors
/// A connection failed.
pub async fn relay_to_node(
    workload: impl AsyncRead + AsyncWrite,
    node: impl AsyncRead + AsyncWrite,
    updates: watch::Receiver<TunnelRequest>,
) -> io::Result<()> {
    let (from_workload, to_workload) = split(workload);
    let (from_node, to_node) = split(node);
    tokio::try_join!(copy_in_frames(from_workload, to_node, updates), copy(from_node, to_workload)).map(drop)
}

async fn copy(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 && send(&mut to, &buffer).await.is_ok() {
        buffer.clear();
    }
    to.shutdown().await.or(Ok(()))
}

async fn copy_in_frames(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut updates: watch::Receiver<TunnelRequest>,
) -> io::Result<()> {
    let mut frame = Vec::with_capacity(BUFFER_BYTES);
    loop {
        frame.resize(HEADER_BYTES, 0);
        tokio::select! {
            biased;
            Ok(()) = updates.changed() => {
                frame.clear();
                frame.extend(message_frame(&*updates.borrow()));
            }
            read = from.read_buf(&mut frame) => match read? {
                0 => break,
                length => frame[..HEADER_BYTES].copy_from_slice(&header(DATA, length)),
            }
        }
        if send(&mut to, &frame).await.is_err() {
            break;
        }
    }
    to.shutdown().await.or(Ok(()))
}
