//! Splits stream frames with very many events or offset ranges into several frames, before they are decoded.
//!
//! An entry of two bytes decodes to hundreds, so a large frame stays encoded and one piece at a time is passed to the decoder.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field};
use tonic::Status;
use weft_api::checks::{ACK_RANGES_MAX, PUBLISH_EVENTS_MAX};
use weft_cluster_events::shard::{FRAME_BATCHES_MAX, SPAN_EVENTS_MAX};
use weft_proto::v1::{AckFrame, NackFrame, PublishEvents};

use super::message_limits::{HEAD_BYTES, MessageLimiter};

/// The path of the gRPC method that consumers and observers call.
pub(super) const SUBSCRIBE_PATH: &str = "/weft.v1.Events/Subscribe";
const PUBLISH_STREAM_PATH: &str = "/weft.v1.Events/PublishStream";
/// Bytes of a nack's reason that each piece repeats. The shard keeps fewer.
const REASON_BYTES_MAX: usize = 4 << 10;

/// A frame type that can be split.
struct FrameKind {
    /// Number of the frame's field in the request message.
    frame_field: u32,
    /// Number of the repeated field in the frame.
    entry_field: u32,
    /// Maximum total weight of the entries of one piece.
    entries_max: usize,
    /// Decodes the frame's other fields.
    header: fn(&[u8]) -> Option<FrameHeader>,
}

const PUBLISH_STREAM_FRAMES: &[FrameKind] = &[
    FrameKind {
        frame_field: 3,
        entry_field: 2,
        entries_max: PUBLISH_EVENTS_MAX,
        header: |bytes| PublishEvents::decode(bytes).ok().map(FrameHeader::Events),
    },
    FrameKind { frame_field: 4, entry_field: 1, entries_max: SPAN_EVENTS_MAX, header: |_| Some(FrameHeader::Batches) },
];
/// Number of the `events` field in `EventBatch`.
const BATCH_EVENTS_FIELD: u32 = 4;
const SUBSCRIBE_FRAMES: &[FrameKind] = &[
    FrameKind {
        frame_field: 3,
        entry_field: 2,
        entries_max: ACK_RANGES_MAX,
        header: |bytes| AckFrame::decode(bytes).ok().map(FrameHeader::Ack),
    },
    FrameKind { frame_field: 4, entry_field: 1, entries_max: ACK_RANGES_MAX, header: nack_header },
    FrameKind { frame_field: 5, entry_field: 1, entries_max: ACK_RANGES_MAX, header: |_| Some(FrameHeader::Extend) },
];

/// A frame without its entries.
enum FrameHeader {
    Events(PublishEvents),
    Batches,
    Ack(AckFrame),
    Nack(NackFrame),
    Extend,
}

impl FrameHeader {
    /// Returns the weight of an encoded entry, including its key. A batch weighs as much as its events, and at least
    /// enough to keep a piece within [`FRAME_BATCHES_MAX`].
    fn weight(&self, entry: &[u8]) -> usize {
        let FrameHeader::Batches = self else { return 1 };
        let mut batch = entry;
        if decode_key(&mut batch).is_err() || decode_varint(&mut batch).is_err() {
            batch = &[];
        }
        let fields = std::iter::from_fn(|| next_field(&mut batch));
        fields.filter(|(number, _)| *number == BATCH_EVENTS_FIELD).count().max(SPAN_EVENTS_MAX / FRAME_BATCHES_MAX)
    }
}

fn nack_header(bytes: &[u8]) -> Option<FrameHeader> {
    let mut nack = NackFrame::decode(bytes).ok()?;
    nack.reason.truncate(nack.reason.floor_char_boundary(REASON_BYTES_MAX));
    Some(FrameHeader::Nack(nack))
}

/// A request body whose messages are checked by [`MessageLimiter`], and split if they have too many entries.
pub(super) struct SplitMessages {
    messages: MessageLimiter,
    kinds: &'static [FrameKind],
    /// Received and not yet examined.
    input: Bytes,
    /// The start of the next message, or as much as has arrived of one that may have to be split.
    buffer: BytesMut,
    state: ReadState,
}

enum ReadState {
    /// Waits for a message's head and first byte.
    Start,
    /// Passes on this many bytes unchanged.
    Pass(usize),
    /// Buffers this many more bytes.
    Collect(&'static FrameKind, usize),
    Split(Pieces),
}

impl SplitMessages {
    /// Wraps the checks of a request to `path`.
    pub(super) fn new(path: &str, messages: MessageLimiter) -> SplitMessages {
        let kinds = match path {
            PUBLISH_STREAM_PATH => PUBLISH_STREAM_FRAMES,
            SUBSCRIBE_PATH => SUBSCRIBE_FRAMES,
            _ => &[],
        };
        let state = if kinds.is_empty() { ReadState::Pass(usize::MAX) } else { ReadState::Start };
        SplitMessages { messages, kinds, input: Bytes::new(), buffer: BytesMut::new(), state }
    }

    /// Adds received bytes. Call it only after `next_chunk` has returned `None`.
    pub(super) fn push(&mut self, data: Bytes) {
        assert!(self.input.is_empty(), "earlier input has been consumed");
        self.input = data;
    }

    /// Whether all received bytes have been passed on.
    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty() && self.buffer.is_empty() && !matches!(self.state, ReadState::Split(_))
    }

    /// Returns the bytes of a message that the end of the body has cut short.
    pub(super) fn take_incomplete(&mut self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| self.take_buffer())
    }

    /// Returns the next bytes for the decoder, or `None` if more input is needed.
    ///
    /// # Errors
    /// As for [`MessageLimiter::read`].
    pub(super) fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            match &mut self.state {
                ReadState::Split(pieces) => match pieces.next() {
                    Some(piece) => {
                        self.messages.count_entries(&piece[HEAD_BYTES..])?;
                        return Ok(Some(piece));
                    }
                    None => self.state = ReadState::Start,
                },
                ReadState::Pass(0) => self.state = ReadState::Start,
                &mut ReadState::Collect(kind, 0) => {
                    let message = self.take_buffer();
                    let Some(pieces) = Pieces::of(kind, message.slice(HEAD_BYTES..)) else {
                        self.state = ReadState::Start;
                        self.messages.count_entries(&message[HEAD_BYTES..])?;
                        return Ok(Some(message));
                    };
                    self.state = ReadState::Split(pieces);
                }
                _ if self.input.is_empty() => return Ok(None),
                ReadState::Pass(left) => {
                    let data = self.input.split_to(self.input.len().min(*left));
                    *left -= data.len();
                    self.messages.read(&data)?;
                    return Ok(Some(data));
                }
                ReadState::Collect(_, left) => {
                    let data = self.input.split_to(self.input.len().min(*left));
                    *left -= data.len();
                    self.messages.read_uncounted(&data)?;
                    self.buffer.extend_from_slice(&data);
                }
                ReadState::Start => {
                    if let Some(start) = self.start_message()? {
                        return Ok(Some(start));
                    }
                }
            }
        }
    }

    /// Decides whether the next message is buffered. Returns bytes that were held back for that decision and can be passed on.
    fn start_message(&mut self) -> Result<Option<Bytes>, Status> {
        if self.buffer.is_empty()
            && let Some(state) = state_for(self.kinds, &self.input)
        {
            self.state = state;
            return Ok(None);
        }
        // The start of this message spans two chunks.
        self.buffer.extend_from_slice(&self.input.split_to(1));
        let held = self.buffer.len();
        match state_for(self.kinds, &self.buffer) {
            Some(ReadState::Collect(kind, bytes)) => {
                self.state = ReadState::Collect(kind, bytes - held);
                self.messages.read_uncounted(&self.buffer)?;
                Ok(None)
            }
            Some(ReadState::Pass(bytes)) => {
                self.state = ReadState::Pass(bytes - held);
                self.messages.read(&self.buffer)?;
                Ok(Some(self.take_buffer()))
            }
            _ => Ok(None),
        }
    }

    fn take_buffer(&mut self) -> Bytes {
        std::mem::take(&mut self.buffer).freeze()
    }
}

/// How to read the message that begins with `start`, including its head. `None` if more bytes are needed to decide.
fn state_for(kinds: &'static [FrameKind], start: &[u8]) -> Option<ReadState> {
    let ([_, length @ ..], body) = start.split_first_chunk::<HEAD_BYTES>()?;
    let length = u32::from_be_bytes(*length) as usize;
    let total = length.saturating_add(HEAD_BYTES);
    if length == 0 {
        return Some(ReadState::Pass(total));
    }
    let key = u32::from(*body.first()?);
    // An entry takes at least two bytes.
    let may_exceed = |kind: &&FrameKind| {
        key == (kind.frame_field << 3 | WireType::LengthDelimited as u32) && length > 2 * kind.entries_max
    };
    Some(kinds.iter().find(may_exceed).map_or(ReadState::Pass(total), |kind| ReadState::Collect(kind, total)))
}

/// The gRPC messages that replace one frame.
struct Pieces {
    kind: &'static FrameKind,
    header: FrameHeader,
    /// The encoded fields that have not been passed on.
    fields: Bytes,
    entries_left: usize,
}

impl Pieces {
    /// Returns `None` unless the message is one well-formed frame with too many entries.
    fn of(kind: &'static FrameKind, message: Bytes) -> Option<Pieces> {
        let mut frame = message.get(1..)?;
        if decode_varint(&mut frame).ok()? != frame.len() as u64 {
            return None;
        }
        let fields = message.slice_ref(frame);
        let mut entries = 0;
        let mut others = Vec::new();
        while !frame.is_empty() {
            match next_field(&mut frame)? {
                (number, _) if number == kind.entry_field => entries += 1,
                (_, field) => others.extend_from_slice(field),
            }
        }
        let header = (kind.header)(&others)?;
        let pieces = Pieces { kind, header, fields, entries_left: entries };
        if pieces.next_count() == entries {
            return None;
        }
        if let FrameHeader::Events(events) = &pieces.header {
            events.first_request_id.checked_add(entries as u64 - 1)?;
        }
        Some(pieces)
    }

    /// Returns the number of entries in the next piece: as many as fit, and at least one if any is left.
    fn next_count(&self) -> usize {
        if !matches!(self.header, FrameHeader::Batches) || self.entries_left <= 1 {
            return self.entries_left.min(self.kind.entries_max);
        }
        let mut rest = &self.fields[..];
        let mut weight = 0;
        let entries =
            std::iter::from_fn(|| next_field(&mut rest)).filter(|(number, _)| *number == self.kind.entry_field);
        let fitting = entries.take_while(|(_, entry)| {
            weight += self.header.weight(entry);
            weight <= self.kind.entries_max
        });
        fitting.count().max(1)
    }
}

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let count = self.next_count();
        if count == 0 {
            return None;
        }
        self.entries_left -= count;
        let mut frame = match &mut self.header {
            FrameHeader::Events(events) => {
                let encoded = events.encode_to_vec();
                events.first_request_id = events.first_request_id.saturating_add(count as u64);
                encoded
            }
            FrameHeader::Ack(ack) => {
                AckFrame { continued: ack.continued || self.entries_left > 0, ..ack.clone() }.encode_to_vec()
            }
            FrameHeader::Nack(nack) => nack.encode_to_vec(),
            FrameHeader::Batches | FrameHeader::Extend => Vec::new(),
        };
        let mut rest = &self.fields[..];
        let entries =
            std::iter::from_fn(|| next_field(&mut rest)).filter(|(number, _)| *number == self.kind.entry_field);
        entries.take(count).for_each(|(_, entry)| frame.extend_from_slice(entry));
        self.fields = self.fields.slice_ref(rest);

        let mut prefix = Vec::new();
        encode_key(self.kind.frame_field, WireType::LengthDelimited, &mut prefix);
        encode_varint(frame.len() as u64, &mut prefix);
        let length = prefix.len() + frame.len();
        let mut piece = BytesMut::with_capacity(HEAD_BYTES + length);
        piece.put_u8(0);
        piece.put_u32(u32::try_from(length).ok()?);
        piece.put_slice(&prefix);
        piece.put_slice(&frame);
        Some(piece.freeze())
    }
}

/// Takes one protobuf field from `bytes`. Returns its number and its bytes, including the key.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let start = *bytes;
    let (number, wire_type) = decode_key(bytes).ok()?;
    skip_field(wire_type, number, bytes, DecodeContext::default()).ok()?;
    Some((number, &start[..start.len() - bytes.len()]))
}

#[cfg(test)]
mod tests;
