//! Messages that are larger than a frame. They travel in pieces of one frame each.
//!
//! - On a dedicated stream, the length of each piece but the last has a continuation bit (`frame`).
//! - The pieces of a response alternate with the other responses of its lane (`lane`).
//! - A request gets a stream of its own at the lowest priority, so that it delays no other request of its lane.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use weft_cluster_base::ids::NodeId;
use weft_host::BoxFuture;

use super::lane::FLAG_REFUSED;
use super::peers::Link;
use super::stripe::Stripe;
use super::{FrameParts, Inner, KIND_SINGLE_REQUEST, Lane, LinkError, LinkStream, Links, serve};

/// The largest message in pieces. A larger state could not be read from a checkpoint either.
pub(super) const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;

impl Inner {
    /// Returns the size above which messages of a lane are split, or `None` if the lane has no pieces.
    pub(super) fn piece_bytes(&self, lane: Lane) -> Option<usize> {
        lane.has_pieces().then(|| self.frame_bytes_max(lane))
    }

    /// Returns the size of the largest request that shares the stream of its lane.
    pub(super) fn shared_request_bytes_max(&self, lane: Lane) -> usize {
        // Pipelined appends must arrive in order, so they leave the shared stream only if they cannot fit.
        if lane == Lane::Raft { lane.frame_bytes_max() } else { self.frame_bytes_max(lane) }
    }

    fn frame_bytes_max(&self, lane: Lane) -> usize {
        lane.frame_bytes_max().min(self.config.frame_bytes_max.as_u64() as usize)
    }
}

impl Links {
    /// Sends a request of any size on a stream of its own, and waits for the response for as long as the link lasts.
    ///
    /// # Errors
    /// See [`LinkError`].
    pub fn request_on_own_stream(
        &self,
        to: NodeId,
        lane: Lane,
        body: FrameParts,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        Box::pin(async move {
            let link = self.inner.slot(to).and_then(|slot| slot.current());
            request(&self.inner, &*link.ok_or(LinkError::NotSent(to))?, lane, body).await
        })
    }
}

/// Sends one request on a new stream, and returns its response.
pub(super) async fn request(inner: &Arc<Inner>, link: &Link, lane: Lane, body: FrameParts) -> Result<Bytes, LinkError> {
    let to = link.peer.id;
    if !inner.may_send(link, lane) {
        return Err(LinkError::NotSent(to));
    }
    let halves = link.open_stream(KIND_SINGLE_REQUEST, Stripe::first(lane)).await.ok_or(LinkError::NotSent(to))?;
    let mut stream = serve::dedicated_stream(inner, link, lane, halves.into());
    stream.send.set_priority(Lane::Bulk);
    link.requests.inc();
    stream.send.send(body).await?;
    stream.send.finish();

    let mut response = stream.receive.next().await?.ok_or(LinkError::Lost(to))?;
    let flags = response.try_get_u8().map_err(|_| LinkError::Lost(to))?;
    match flags & FLAG_REFUSED {
        0 => Ok(response),
        _ => Err(LinkError::Refused(to, String::from_utf8_lossy(&response).into_owned())),
    }
}

/// Serves the one request of a stream. Like other requests, it runs to completion even if its sender gives up.
pub(super) async fn serve_request(inner: &Inner, from: NodeId, lane: Lane, mut stream: LinkStream) {
    let Some(handler) = inner.handler().await else { return };
    let Ok(Some(body)) = stream.receive.next().await else { return };
    let (flags, mut parts) = match handler.request(from, lane, body).await {
        Ok(parts) => (0, parts),
        Err(reason) => (FLAG_REFUSED, vec![reason.into()]),
    };
    parts.insert(0, vec![flags].into());
    if stream.send.send(parts).await.is_ok() {
        stream.send.finish();
    }
}

/// One frame of a message.
pub(super) struct Piece {
    pub(super) parts: FrameParts,
    pub(super) bytes: usize,
    /// Whether another piece follows.
    pub(super) has_more: bool,
}

/// Splits a message into at least one piece of at most `piece_bytes`, without copying.
pub(super) fn split(message: FrameParts, piece_bytes: usize) -> impl Iterator<Item = Piece> {
    let mut rest: VecDeque<Bytes> = message.into_iter().filter(|part| !part.is_empty()).collect();
    let mut is_done = false;
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        let mut parts = FrameParts::new();
        let mut bytes = 0;
        while let Some(front) = rest.front_mut().filter(|_| bytes < piece_bytes) {
            let part = front.split_to(front.len().min(piece_bytes - bytes));
            if front.is_empty() {
                rest.pop_front();
            }
            bytes += part.len();
            parts.push(part);
        }
        is_done = rest.is_empty();
        Some(Piece { parts, bytes, has_more: !is_done })
    })
}

/// The pieces of one message that have arrived so far.
#[derive(Default)]
pub(super) struct PartialMessage(Vec<u8>);

impl PartialMessage {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a piece. Returns the message after its last piece.
    ///
    /// # Errors
    /// The message's size so far, if that is over [`MESSAGE_BYTES_MAX`].
    pub(super) fn push(&mut self, piece: Bytes, has_more: bool) -> Result<Option<Bytes>, usize> {
        if !has_more && self.is_empty() {
            return Ok(Some(piece));
        }
        let bytes = self.0.len().saturating_add(piece.len());
        if bytes > MESSAGE_BYTES_MAX {
            return Err(bytes);
        }
        self.0.extend_from_slice(&piece);
        Ok((!has_more).then(|| std::mem::take(&mut self.0).into()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pieces_fit_and_add_up_to_the_message(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..6),
            piece_bytes in 1usize..50,
        ) {
            let mut partial = PartialMessage::default();
            let mut messages = Vec::new();
            for piece in split(parts.iter().cloned().map(Bytes::from).collect(), piece_bytes) {
                let bytes = piece.parts.concat();
                prop_assert!(piece.bytes == bytes.len() && piece.bytes <= piece_bytes);
                messages.extend(partial.push(bytes.into(), piece.has_more).expect("it is small"));
            }
            prop_assert_eq!(messages, [Bytes::from(parts.concat())]);
        }
    }
}
