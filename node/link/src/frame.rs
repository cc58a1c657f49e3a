//! Frames: u32 length, big endian, then that many bytes. The decoder is pure; it allocates nothing for a
//! length before the bytes are there.
//!
//! On a stream with pieces, the highest bit of the length marks a frame that the next one continues.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use weft_cluster_base::ids::NodeId;

use super::pieces::{self, MESSAGE_BYTES_MAX, PartialMessage};
use super::transport::{Read, Sink, Source};
use super::{FrameParts, Inner, Lane, LinkError};

/// Bytes of a frame's length.
const LENGTH_BYTES: usize = 4;
/// The bit of a length that marks a piece which is not the last of its message.
const CONTINUED: u32 = 1 << 31;
/// Payloads up to this size are copied next to their header and passed to quinn as one chunk. Larger ones are not
/// copied.
pub(super) const COPIED_BYTES_MAX: usize = 1_024;

/// A length over the limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Oversized(pub(super) usize);

/// Cuts a run of chunks into frames.
pub(super) struct Decoder {
    frame_bytes_max: usize,
    chunks: VecDeque<Bytes>,
    bytes: usize,
    /// `None` unless the stream has pieces.
    partial: Option<PartialMessage>,
}

impl Decoder {
    pub(super) fn new(frame_bytes_max: usize) -> Self {
        Decoder { frame_bytes_max, chunks: VecDeque::new(), bytes: 0, partial: None }
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.bytes += chunk.len();
            self.chunks.push_back(chunk);
        }
    }

    /// Whether the decoder holds an incomplete frame.
    pub(super) fn has_partial_frame(&self) -> bool {
        self.bytes > 0 || self.partial.as_ref().is_some_and(|partial| !partial.is_empty())
    }

    /// The next whole message, if it is there. A single frame inside one chunk is not copied.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Oversized> {
        while let Some((frame, has_more)) = self.next_frame()? {
            let Some(partial) = &mut self.partial else { return Ok(Some(frame)) };
            if let Some(message) = partial.push(frame, has_more).map_err(Oversized)? {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Returns the next whole frame, and whether the one after it continues it.
    #[inline]
    fn next_frame(&mut self) -> Result<Option<(Bytes, bool)>, Oversized> {
        if self.bytes < LENGTH_BYTES {
            return Ok(None);
        }
        let mut length = [0; LENGTH_BYTES];
        for (target, byte) in length.iter_mut().zip(self.chunks.iter().flat_map(|chunk| chunk.iter())) {
            *target = *byte;
        }
        let length = u32::from_be_bytes(length);
        let has_more = self.partial.is_some() && length & CONTINUED != 0;
        let length = if has_more { length & !CONTINUED } else { length } as usize;
        if length > self.frame_bytes_max {
            return Err(Oversized(length));
        }
        if self.bytes < LENGTH_BYTES + length {
            return Ok(None);
        }
        self.skip(LENGTH_BYTES);
        Ok(Some((self.take(length), has_more)))
    }

    fn skip(&mut self, mut bytes: usize) {
        self.bytes -= bytes;
        while let Some(front) = self.chunks.front_mut().filter(|_| bytes > 0) {
            let here = bytes.min(front.len());
            front.advance(here);
            bytes -= here;
            if front.is_empty() {
                self.chunks.pop_front();
            }
        }
    }

    fn take(&mut self, bytes: usize) -> Bytes {
        if let Some(front) = self.chunks.front_mut().filter(|front| front.len() >= bytes) {
            let frame = front.split_to(bytes);
            if front.is_empty() {
                self.chunks.pop_front();
            }
            self.bytes -= bytes;
            return frame;
        }
        let mut frame = BytesMut::with_capacity(bytes);
        while frame.len() < bytes {
            let front = self.chunks.front_mut().expect("the bytes were counted");
            let here = front.split_to(front.len().min(bytes - frame.len()));
            if front.is_empty() {
                self.chunks.pop_front();
            }
            frame.extend_from_slice(&here);
        }
        self.bytes -= bytes;
        frame.freeze()
    }
}

/// How many whole frames are in these chunks: the decoder without a stream, for benchmarks.
pub fn count_frames(chunks: &[Bytes]) -> usize {
    let mut decoder = Decoder::new(usize::MAX);
    chunks.iter().for_each(|chunk| decoder.push(chunk.clone()));
    std::iter::from_fn(|| decoder.next().ok().flatten()).count()
}

/// The reason why a stream yields no further frame.
pub(super) enum StreamError {
    /// The link was lost, or the peer reset the stream.
    Lost,
    /// The peer violated the protocol.
    Protocol(String),
}

/// Reads frames from a byte stream.
pub(super) struct FrameReader {
    source: Source,
    decoder: Decoder,
}

impl FrameReader {
    pub(super) fn new(stream: quinn::RecvStream, frame_bytes_max: usize) -> Self {
        FrameReader::of(Source::quic(stream), frame_bytes_max)
    }

    pub(super) fn of(source: Source, frame_bytes_max: usize) -> Self {
        FrameReader { source, decoder: Decoder::new(frame_bytes_max) }
    }

    /// Sets whether frames can be pieces of a larger message, which `next` then returns whole.
    pub(super) fn joining_pieces(mut self, has_pieces: bool) -> Self {
        self.decoder.partial = has_pieces.then(PartialMessage::default);
        self
    }

    /// Returns the next frame, or `None` at a clean end of the stream. Cancel-safe, because partial data stays in the
    /// decoder.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, StreamError> {
        loop {
            match self.decoder.next() {
                Ok(Some(frame)) => return Ok(Some(frame)),
                Ok(None) => {}
                Err(Oversized(bytes)) => {
                    self.source.stop();
                    let bytes_max = self.decoder.frame_bytes_max;
                    return Err(StreamError::Protocol(format!(
                        "a frame of {bytes} bytes is over the limit of {bytes_max}"
                    )));
                }
            }
            match self.source.read(|chunk| self.decoder.push(chunk)).await {
                Read::Data => {}
                Read::Finished if self.decoder.has_partial_frame() => {
                    return Err(StreamError::Protocol("the stream ended in the middle of a frame".into()));
                }
                Read::Finished => return Ok(None),
                Read::Lost => return Err(StreamError::Lost),
            }
        }
    }
}

/// Sends frames on a dedicated stream.
///
/// If it is dropped without `finish`, it resets the stream, and the peer's `next` returns `Lost` rather than `None`.
pub struct FrameSender {
    pub(super) to: NodeId,
    pub(super) frame_bytes_max: usize,
    /// The size above which a message is split. `None` unless the stream has pieces.
    pub(super) piece_bytes: Option<usize>,
    pub(super) sink: Sink,
    // Keeps a retired link open while the stream lives.
    pub(super) _activity: Arc<()>,
}

impl FrameSender {
    /// Sends one message, in pieces if necessary; waits for the peer's flow control.
    ///
    /// # Errors
    /// `TooLarge` if the message is over the limit, in which case nothing was sent. `Lost` if the link is lost or the
    /// peer stopped reading.
    pub async fn send(&mut self, parts: FrameParts) -> Result<(), LinkError> {
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let bytes_max = if self.piece_bytes.is_some() { MESSAGE_BYTES_MAX } else { self.frame_bytes_max };
        if bytes > bytes_max {
            return Err(LinkError::TooLarge { bytes, bytes_max });
        }
        match self.piece_bytes.filter(|piece_bytes| bytes > *piece_bytes) {
            // Boxed, so that this rare path does not enlarge the future of every send.
            Some(piece_bytes) => Box::pin(self.send_pieces(parts, piece_bytes)).await,
            None => self.send_frame(parts, bytes, false).await,
        }
    }

    /// Sends a large message at the lowest priority, because at its lane's it would hold up all lower lanes.
    async fn send_pieces(&mut self, message: FrameParts, piece_bytes: usize) -> Result<(), LinkError> {
        let priority = self.sink.replace_priority(Lane::Bulk.priority());
        for piece in pieces::split(message, piece_bytes) {
            self.send_frame(piece.parts, piece.bytes, piece.has_more).await?;
        }
        self.sink.replace_priority(priority);
        Ok(())
    }

    /// Gives the stream the priority of another lane.
    pub(super) fn set_priority(&mut self, lane: Lane) {
        self.sink.replace_priority(lane.priority());
    }

    async fn send_frame(&mut self, mut parts: FrameParts, bytes: usize, has_more: bool) -> Result<(), LinkError> {
        let length = encode_length(bytes, has_more);
        if bytes <= COPIED_BYTES_MAX {
            let mut frame = Vec::with_capacity(LENGTH_BYTES + bytes);
            frame.extend_from_slice(&length);
            parts.drain(..).for_each(|part| frame.extend_from_slice(&part));
            parts.push(frame.into());
        } else {
            parts.insert(0, Bytes::copy_from_slice(&length));
        }
        self.sink.write(parts).await.map_err(|_| LinkError::Lost(self.to))
    }

    /// Ends the stream cleanly, so that the peer's `next` returns `None`.
    pub fn finish(&mut self) {
        self.sink.finish();
    }
}

fn encode_length(bytes: usize, has_more: bool) -> [u8; LENGTH_BYTES] {
    let length = u32::try_from(bytes).expect("limits of frames are below 2 GiB");
    (if has_more { length | CONTINUED } else { length }).to_be_bytes()
}

/// Receives frames from a dedicated stream.
pub struct FrameReceiver {
    pub(super) from: NodeId,
    pub(super) lane: Lane,
    pub(super) reader: FrameReader,
    pub(super) inner: Arc<Inner>,
    pub(super) _activity: Arc<()>,
}

impl FrameReceiver {
    /// Returns the next frame, or `None` at a clean end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// `Lost` if the link or stream is lost, or if the peer violated the protocol, which is logged and counted.
    pub async fn next(&mut self) -> Result<Option<Bytes>, LinkError> {
        match self.reader.next().await {
            Ok(frame) => Ok(frame),
            Err(StreamError::Lost) => Err(LinkError::Lost(self.from)),
            Err(StreamError::Protocol(reason)) => {
                self.inner.broken_stream(self.from, self.lane, &reason);
                Err(LinkError::Lost(self.from))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(frames: &[Vec<u8>]) -> Vec<u8> {
        frames.iter().flat_map(|frame| [&(frame.len() as u32).to_be_bytes()[..], frame].concat()).collect()
    }

    proptest! {
        #[test]
        fn frames_survive_any_cut(
            frames in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..8),
            cuts in prop::collection::vec(1usize..30, 1..200),
        ) {
            let bytes = Bytes::from(encode(&frames));
            let mut decoder = Decoder::new(50);
            let mut found = Vec::new();
            let mut at = 0;
            for cut in cuts.iter().cycle() {
                if at == bytes.len() { break; }
                let end = (at + cut).min(bytes.len());
                decoder.push(bytes.slice(at..end));
                at = end;
                while let Some(frame) = decoder.next().expect("within the limit") { found.push(frame.to_vec()); }
            }
            prop_assert_eq!(found, frames);
            prop_assert!(!decoder.has_partial_frame());
        }

        #[test]
        fn garbage_never_panics(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..40)) {
            let mut decoder = Decoder::new(1_000);
            for chunk in chunks {
                decoder.push(chunk.into());
                while let Ok(Some(frame)) = decoder.next() { prop_assert!(frame.len() <= 1_000); }
            }
        }
    }

    #[test]
    fn an_oversized_length_is_refused_before_its_bytes() {
        let mut decoder = Decoder::new(10);
        decoder.push(Bytes::from_static(&[0, 0, 0, 11]));
        assert_eq!(decoder.next(), Err(Oversized(11)));
    }

    #[test]
    fn pieces_are_joined_and_their_encoding_does_not_change() {
        let pieces = pieces::split(vec![Bytes::from_static(b"a message in pieces")], 8);
        let frames =
            pieces.map(|piece| [&encode_length(piece.bytes, piece.has_more)[..], &piece.parts.concat()].concat());
        let bytes = Bytes::from(frames.collect::<Vec<_>>().concat());
        weft_fuzz::golden("link-pieces", &bytes);

        let mut decoder = Decoder { partial: Some(PartialMessage::default()), ..Decoder::new(8) };
        decoder.push(bytes.slice(..LENGTH_BYTES + 8));
        assert_eq!((decoder.next(), decoder.has_partial_frame()), (Ok(None), true));
        decoder.push(bytes.slice(LENGTH_BYTES + 8..));
        assert_eq!(decoder.next(), Ok(Some(Bytes::from_static(b"a message in pieces"))));

        let mut without_pieces = Decoder::new(8);
        without_pieces.push(bytes);
        assert!(without_pieces.next().is_err());
    }

    #[test]
    fn a_frame_in_one_chunk_is_not_copied() {
        let chunk = Bytes::from(encode(&[vec![7; 9]]));
        let mut decoder = Decoder::new(10);
        decoder.push(chunk.clone());
        let frame = decoder.next().expect("within the limit").expect("whole");
        assert_eq!(frame.as_ptr(), chunk[4..].as_ptr());
    }

    #[test]
    fn fuzz_link_frames() {
        weft_fuzz::run(&[encode(&[vec![7; 9], Vec::new(), vec![1; 900]])], |input| {
            for (partial, bytes_max) in [(None, 1_000), (Some(PartialMessage::default()), input.len())] {
                let mut decoder = Decoder { partial, ..Decoder::new(1_000) };
                for chunk in input.chunks(7) {
                    decoder.push(Bytes::copy_from_slice(chunk));
                    while let Ok(Some(message)) = decoder.next() {
                        assert!(message.len() <= bytes_max);
                    }
                }
            }
        });
    }
}
