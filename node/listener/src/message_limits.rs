//! Enforces limits on messages to Weft's own API while their bytes stream in.
//!
//! An oversized message is rejected before it is buffered. Entries are counted before decoding, because two bytes can decode to an
//! event.

use tonic::Status;
use weft_api::checks::{ACK_RANGES_MAX, CLAIMED_EVENTS_MAX, PUBLISH_EVENTS_MAX, REQUEST_BYTES_MAX};
use weft_api::{error, over, status};
use weft_batch::{HEADERS_MAX, RESTORE_BATCHES_MAX};
use weft_cluster_events::outputs::{ACK_OUTPUTS_MAX, FRAME_OUTPUTS_MAX};
use weft_cluster_events::shard::{FRAME_BATCHES_MAX, SPAN_EVENTS_MAX};
use weft_cluster_registry::registry::limits::{GROUPS_PER_TOPIC_MAX, PARTITIONS_MAX};
use weft_net::budget::{MemoryBudget, MemoryGrant};
use weft_proto::v1::ErrorCode;

/// The size of a gRPC message's prefix: its compression flag and length. Source: the gRPC over HTTP/2 specification.
pub(super) const HEAD_BYTES: usize = 5;
/// A message up to this size is covered by its request's reservation.
pub(super) const SMALL_BYTES: usize = 64 << 10;
/// The service whose messages hold events, and may be as large as `api.message_bytes_max`.
const EVENTS: &str = "/weft.v1.Events/";
/// The other methods whose messages hold events.
const RESTORE_PATH: &str = "/weft.v1.Backups/RestorePartition";
const MIRROR_PATH: &str = "/weft.v1.Backups/MirrorPartition";

/// The maximum count of a repeated field in one message. `fields` is the path of field numbers that leads to it.
struct Rule {
    fields: &'static [u32],
    limit: &'static str,
    max: usize,
}

const fn rule(fields: &'static [u32], limit: &'static str, max: usize) -> Rule {
    Rule { fields, limit, max }
}

const HEADERS_TOTAL_MAX: usize = PUBLISH_EVENTS_MAX * HEADERS_MAX;
/// Maximum number of rules for one method.
const RULES_MAX: usize = 10;
const PUBLISH: &[Rule] = &[
    rule(&[4], "publish_events_max", PUBLISH_EVENTS_MAX),
    rule(&[4, 9], "headers_max", HEADERS_TOTAL_MAX),
    rule(&[4, 132], "headers_max", HEADERS_TOTAL_MAX),
    rule(&[50], "groups_per_topic_max", GROUPS_PER_TOPIC_MAX),
];
const PUBLISH_STREAM: &[Rule] = &[
    rule(&[3, 2], "publish_events_max", PUBLISH_EVENTS_MAX),
    rule(&[3, 2, 9], "headers_max", HEADERS_TOTAL_MAX),
    rule(&[3, 2, 132], "headers_max", HEADERS_TOTAL_MAX),
    rule(&[4, 1], "sequenced_batches_max", FRAME_BATCHES_MAX),
    rule(&[4, 1, 4], "sequenced_events_max", SPAN_EVENTS_MAX),
    rule(&[4, 1, 4, 9], "headers_max", SPAN_EVENTS_MAX * HEADERS_MAX),
    rule(&[4, 1, 4, 132], "headers_max", SPAN_EVENTS_MAX * HEADERS_MAX),
    rule(&[1, 50], "groups_per_topic_max", GROUPS_PER_TOPIC_MAX),
];
const REQUEST: &[Rule] =
    &[rule(&[3, 9], "headers_max", HEADERS_TOTAL_MAX), rule(&[3, 132], "headers_max", HEADERS_TOTAL_MAX)];
const REPLY: &[Rule] =
    &[rule(&[2, 9], "headers_max", HEADERS_TOTAL_MAX), rule(&[2, 132], "headers_max", HEADERS_TOTAL_MAX)];
const RESTORE: &[Rule] = &[
    rule(&[4, 3], "restore_batches_max", RESTORE_BATCHES_MAX),
    rule(&[4, 4], "restore_batches_max", RESTORE_BATCHES_MAX),
];
const MIRROR: &[Rule] = &[
    rule(&[3, 3], "restore_batches_max", RESTORE_BATCHES_MAX),
    rule(&[3, 4], "restore_batches_max", RESTORE_BATCHES_MAX),
];
const SUBSCRIBE: &[Rule] = &[
    rule(&[3, 2], "ack_ranges_max", ACK_RANGES_MAX),
    rule(&[4, 1], "ack_ranges_max", ACK_RANGES_MAX),
    rule(&[5, 1], "ack_ranges_max", ACK_RANGES_MAX),
    rule(&[6, 2], "ack_ranges_max", ACK_RANGES_MAX),
    rule(&[6, 2, 1], "ack_ranges_max", ACK_RANGES_MAX),
    rule(&[6, 2, 2], "frame_outputs_max", FRAME_OUTPUTS_MAX),
    rule(&[6, 2, 2, 3, 9], "headers_max", FRAME_OUTPUTS_MAX * HEADERS_MAX),
    rule(&[6, 2, 2, 3, 132], "headers_max", FRAME_OUTPUTS_MAX * HEADERS_MAX),
    rule(&[1, 170, 1], "partitions_max", PARTITIONS_MAX as usize),
    rule(&[1, 360, 3], "claimed_events_max", CLAIMED_EVENTS_MAX),
];
const FINISH_EVENT: &[Rule] = &[rule(&[2, 5], "ack_outputs_max", ACK_OUTPUTS_MAX)];

/// Tracks message boundaries in a request body, and checks each message against the limits.
pub(super) struct MessageLimiter {
    budget: MemoryBudget,
    limit: &'static str,
    bytes_max: u64,
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// The remaining bytes of the current message.
    left: usize,
    entries: EntryCounter,
    /// Memory reserved for a large message. It is released when the next message starts.
    held: Option<MemoryGrant>,
}

impl MessageLimiter {
    /// Creates the limiter for a request to `path`. Large messages are charged to `budget`.
    pub(super) fn new(path: &str, message_bytes_max: u64, budget: &MemoryBudget) -> MessageLimiter {
        let rules = match path.strip_prefix(EVENTS) {
            Some("Publish") => PUBLISH,
            Some("PublishStream") => PUBLISH_STREAM,
            Some("Subscribe") => SUBSCRIBE,
            Some("Request") => REQUEST,
            Some("Reply") => REPLY,
            None if path == RESTORE_PATH => RESTORE,
            None if path == MIRROR_PATH => MIRROR,
            None if path == "/weft.v1.Handlers/FinishEvent" => FINISH_EVENT,
            _ => &[],
        };
        let (limit, bytes_max) = match path.starts_with(EVENTS) || [RESTORE_PATH, MIRROR_PATH].contains(&path) {
            true => ("api.message_bytes_max", message_bytes_max),
            false => ("request_bytes_max", REQUEST_BYTES_MAX),
        };
        MessageLimiter {
            budget: budget.clone(),
            limit,
            bytes_max,
            head: [0; HEAD_BYTES],
            head_bytes: 0,
            left: 0,
            entries: EntryCounter::new(rules),
            held: None,
        }
    }

    /// Checks the next bytes of the body.
    ///
    /// # Errors
    /// Returns `TOO_LARGE` if a limit is exceeded, `OVERLOADED` without free memory, and `INVALID_ARGUMENT` for a
    /// compressed message.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.scan(bytes, true)
    }

    /// Like `read`, for the bytes of a message that is split later: only its size is checked.
    pub(super) fn read_uncounted(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.scan(bytes, false)
    }

    /// Counts the entries of a complete message, without its head.
    ///
    /// # Errors
    /// `TOO_LARGE`, with the limit.
    pub(super) fn count_entries(&self, message: &[u8]) -> Result<(), Status> {
        EntryCounter::new(self.entries.rules).read(message).map_err(too_many_entries)
    }

    fn scan(&mut self, mut bytes: &[u8], counted: bool) -> Result<(), Status> {
        while !bytes.is_empty() {
            if self.left == 0 {
                self.head[self.head_bytes] = bytes[0];
                self.head_bytes += 1;
                bytes = &bytes[1..];
                if self.head_bytes == HEAD_BYTES {
                    self.begin()?;
                }
                continue;
            }
            let (now, later) = bytes.split_at(self.left.min(bytes.len()));
            if self.held.as_mut().is_some_and(|held| !held.grow(now.len() as u64)) {
                return Err(out_of_memory(&self.budget));
            }
            if counted {
                self.entries.read(now).map_err(too_many_entries)?;
            }
            self.left -= now.len();
            bytes = later;
        }
        Ok(())
    }

    fn begin(&mut self) -> Result<(), Status> {
        let [compressed, length @ ..] = self.head;
        let length = u32::from_be_bytes(length);
        if u64::from(length) > self.bytes_max {
            let message =
                format!("the message has {length} bytes; at most {} are allowed ({})", self.bytes_max, self.limit);
            return Err(status(over(ErrorCode::TooLarge, self.limit, self.bytes_max, message)));
        }
        if compressed != 0 {
            let message = "the request message is compressed, but Weft's own API supports only gzip, on PublishStream";
            return Err(status(error(ErrorCode::InvalidArgument, message)));
        }
        (self.head_bytes, self.left) = (0, length as usize);
        self.entries = EntryCounter::new(self.entries.rules);
        self.held = (self.left > SMALL_BYTES).then(|| self.budget.grant());
        Ok(())
    }
}

pub(super) fn out_of_memory(budget: &MemoryBudget) -> Status {
    let message = "this node has no memory for a large request: retry later, or on another node";
    status(over(ErrorCode::Overloaded, "api.memory_max", budget.bytes_max().unsigned_abs(), message))
}

fn too_many_entries(Rule { limit, max, .. }: &Rule) -> Status {
    let message = format!("the request message has more entries than {limit} allows: {max}");
    status(over(ErrorCode::TooLarge, *limit, *max as u64, message))
}

/// Counts the entries of a message's repeated fields while its bytes stream in. Source: the Protocol Buffers encoding.
struct EntryCounter {
    rules: &'static [Rule],
    /// The count for each rule.
    counts: [usize; RULES_MAX],
    /// The stack of enclosing message fields, and the offsets at which they end.
    fields: Vec<u32>,
    ends: Vec<usize>,
    /// The offset in the message.
    at: usize,
    /// The remaining bytes of a value that is being skipped.
    skip: usize,
    /// The partly read varint.
    number: u64,
    number_bits: u32,
    awaits: NextVarint,
}

#[derive(Clone, Copy)]
enum NextVarint {
    /// A field's number and wire type.
    Key,
    Number,
    /// The length of a field's value.
    Length(u32),
}

impl EntryCounter {
    fn new(rules: &'static [Rule]) -> EntryCounter {
        let fields = Vec::new();
        let ends = Vec::new();
        let awaits = NextVarint::Key;
        assert!(rules.len() <= RULES_MAX, "each rule has a count");
        EntryCounter { rules, counts: [0; RULES_MAX], fields, ends, at: 0, skip: 0, number: 0, number_bits: 0, awaits }
    }

    /// Scans the next bytes, and returns the rule that they violate, if any. Malformed input is left for the decoder to
    /// reject.
    fn read(&mut self, mut bytes: &[u8]) -> Result<(), &'static Rule> {
        while let Some(byte) = bytes.first().filter(|_| !self.rules.is_empty()) {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len());
                (self.skip, self.at, bytes) = (self.skip - skipped, self.at + skipped, &bytes[skipped..]);
                continue;
            }
            if self.number_bits == 0 && matches!(self.awaits, NextVarint::Key) {
                while self.ends.pop_if(|end| *end <= self.at).is_some() {
                    self.fields.pop();
                }
            }
            (self.at, bytes) = (self.at + 1, &bytes[1..]);
            self.number |= u64::from(byte & 0x7f).checked_shl(self.number_bits).unwrap_or(0);
            self.number_bits += 7;
            if byte & 0x80 != 0 {
                continue;
            }
            self.number_bits = 0;
            let number = std::mem::take(&mut self.number);
            match std::mem::replace(&mut self.awaits, NextVarint::Key) {
                NextVarint::Number => {}
                NextVarint::Length(field) => self.enter(field, usize::try_from(number).unwrap_or(usize::MAX))?,
                NextVarint::Key => match (number & 7, u32::try_from(number >> 3).unwrap_or(u32::MAX)) {
                    (0, _) => self.awaits = NextVarint::Number,
                    (1, _) => self.skip = 8,
                    (2, field) => self.awaits = NextVarint::Length(field),
                    (5, _) => self.skip = 4,
                    // A group or an invalid wire type. The API uses neither, and a group's contents would escape
                    // counting.
                    _ => return Err(&self.rules[0]),
                },
            }
        }
        Ok(())
    }

    /// Handles a length-delimited field: counts it if a rule matches, descends into it if a rule applies to its
    /// contents, and otherwise skips it.
    fn enter(&mut self, field: u32, length: usize) -> Result<(), &'static Rule> {
        let depth = self.fields.len();
        self.fields.push(field);
        let mut holds = false;
        for (rule, count) in self.rules.iter().zip(&mut self.counts) {
            if rule.fields.get(depth) != Some(&field) {
                continue;
            }
            if rule.fields == self.fields {
                *count += 1;
                if *count > rule.max {
                    return Err(rule);
                }
            } else {
                holds |= rule.fields.starts_with(&self.fields);
            }
        }
        if holds {
            self.ends.push(self.at.saturating_add(length));
        } else {
            self.fields.pop();
            self.skip = length;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::gauge::Gauge;
    use prost::Message;
    use weft_proto::v1::publish_stream_request::Frame;
    use weft_proto::v1::{
        AckFrame, Event, ExtendFrame, NackFrame, OffsetRange, PublishBatch, PublishEvents, PublishRequest,
        PublishStreamRequest, SubscribeRequest, subscribe_request,
    };

    use super::*;

    /// Returns the error code and limit for `message`, and asserts that they do not depend on chunking.
    fn violation(path: &str, message: &impl Message) -> Option<(ErrorCode, String)> {
        let length = u32::try_from(message.encoded_len()).expect("a small one").to_be_bytes();
        let bytes = [&[0], &length[..], &message.encode_to_vec()].concat();
        let results = [1, 3, 7, 1_000, bytes.len()].map(|size| {
            let budget = MemoryBudget::new(9 << 20, Gauge::default());
            let mut messages = MessageLimiter::new(path, 9 << 20, &budget);
            // Send the message twice, to check that the counts are reset.
            let read = bytes.chunks(size).chain(bytes.chunks(size)).try_for_each(|chunk| messages.read(chunk));
            let error = read.map_err(|status| weft_api::from_status(&status)).err();
            error.map(|error| (error.code(), error.limit))
        });
        assert!(results.iter().all(|other| *other == results[0]), "{results:?}");
        results[0].clone()
    }

    #[test]
    fn counts_entries_before_decoding() {
        let headers = |count: usize| (0..count).map(|at| (at.to_string(), "v".into())).collect();
        let event = Event { key: "k".into(), data: vec![0x22; 50].into(), headers: headers(60), ..Event::default() };
        let events = |count| vec![event.clone(); count];
        let too_many = |limit: &str| Some((ErrorCode::TooLarge, limit.to_owned()));

        let publish = |events| PublishRequest { topic: "t".into(), ack: 2, events, ..PublishRequest::default() };
        assert_eq!(violation("/weft.v1.Events/Publish", &publish(events(1_000))), None);
        assert_eq!(violation("/weft.v1.Events/Publish", &publish(events(1_001))), too_many("publish_events_max"));
        let crowded = Event { headers: headers(64_001), ..Event::default() };
        assert_eq!(violation("/weft.v1.Events/Publish", &publish(vec![crowded])), too_many("headers_max"));

        let stream = |frame| PublishStreamRequest { frame: Some(frame) };
        let frame = |events| stream(Frame::Events(PublishEvents { first_request_id: 1 << 40, events }));
        assert_eq!(violation("/weft.v1.Events/PublishStream", &frame(events(1_000))), None);
        let empty = frame(vec![Event::default(); 1_001]);
        assert_eq!(violation("/weft.v1.Events/PublishStream", &empty), too_many("publish_events_max"));
        // A packed batch is opaque, even if its bytes look like events.
        let batch = PublishBatch { packed: [0x12, 0].repeat(5_000).into(), ..PublishBatch::default() };
        assert_eq!(violation("/weft.v1.Events/PublishStream", &stream(Frame::Batch(batch))), None);

        let ranges = |count| vec![OffsetRange { partition: 3, epoch: 1, first: 5, last: 5, dispatch: 1 }; count];
        let frames = |ranges: Vec<OffsetRange>| {
            [
                subscribe_request::Frame::Ack(AckFrame {
                    request_id: 7,
                    ranges: ranges.clone(),
                    ..AckFrame::default()
                }),
                subscribe_request::Frame::Nack(NackFrame {
                    ranges: ranges.clone(),
                    delay_ms: 7,
                    ..NackFrame::default()
                }),
                subscribe_request::Frame::Extend(ExtendFrame { ranges }),
            ]
        };
        for (good, bad) in frames(ranges(4_096)).into_iter().zip(frames(ranges(4_097))) {
            let check = |frame| violation("/weft.v1.Events/Subscribe", &SubscribeRequest { frame: Some(frame) });
            assert_eq!((check(good), check(bad)), (None, too_many("ack_ranges_max")));
        }

        for (count, expected) in [(CLAIMED_EVENTS_MAX, None), (CLAIMED_EVENTS_MAX + 1, too_many("claimed_events_max"))]
        {
            let claims = Some(weft_proto::v1::Claims { ranges: ranges(count), ..Default::default() });
            let open = subscribe_request::Frame::Open(weft_proto::v1::SubscribeOpen { claims, ..Default::default() });
            assert_eq!(violation("/weft.v1.Events/Subscribe", &SubscribeRequest { frame: Some(open) }), expected);
        }
    }

    #[test]
    fn rejects_large_messages_by_length_or_memory() {
        let budget = MemoryBudget::new(1 << 20, Gauge::default());
        let feed = |path: &str, length: u32, bytes: usize| {
            let mut messages = MessageLimiter::new(path, 9 << 20, &budget);
            messages.read(&[&[0], &length.to_be_bytes()[..]].concat())?;
            // A field that the API does not define.
            messages.read(&[&[0x7a, 0xff, 0xff, 0xff, 0x7f][..], &vec![0; bytes]].concat())?;
            Ok(messages)
        };
        let limit =
            |result: Result<MessageLimiter, Status>| result.map(drop).map_err(|status| weft_api::from_status(&status));
        let large = limit(feed("/weft.v1.Events/Publish", (9 << 20) + 1, 0)).expect_err("too large");
        assert_eq!(
            (large.code(), &*large.limit, large.limit_max),
            (ErrorCode::TooLarge, "api.message_bytes_max", 9 << 20)
        );
        let large = limit(feed("/weft.v1.Topics/CreateTopic", (1 << 20) + 1, 0)).expect_err("too large");
        assert_eq!((large.code(), &*large.limit), (ErrorCode::TooLarge, "request_bytes_max"));
        // A quarter of the budget stays free, and dropping a message releases its memory.
        let held = feed("/weft.v1.Events/Publish", 9 << 20, 700 << 10).expect("the budget is free");
        let full = limit(feed("/weft.v1.Events/Publish", 9 << 20, 200 << 10)).expect_err("the budget is exhausted");
        assert_eq!((full.code(), &*full.limit), (ErrorCode::Overloaded, "api.memory_max"));
        drop(held);
        assert!(feed("/weft.v1.Events/Publish", 9 << 20, 700 << 10).is_ok());
    }

    #[test]
    fn fuzz_grpc_messages() {
        let framed = |message: &dyn Fn() -> Vec<u8>| {
            let message = message();
            [&[0], &u32::try_from(message.len()).expect("a small one").to_be_bytes()[..], &message].concat()
        };
        let event = Event { key: "k".into(), headers: [("a".into(), "b".into())].into(), ..Event::default() };
        let events = PublishEvents { first_request_id: 7, events: vec![event; 3] };
        let ranges = vec![OffsetRange { partition: 3, epoch: 1, first: 5, last: 5, dispatch: 1 }; 3];
        let ack = subscribe_request::Frame::Ack(AckFrame { request_id: 7, ranges, ..AckFrame::default() });
        let seeds = [
            framed(&|| PublishStreamRequest { frame: Some(Frame::Events(events.clone())) }.encode_to_vec()),
            framed(&|| SubscribeRequest { frame: Some(ack.clone()) }.encode_to_vec()),
        ];
        weft_fuzz::run(&seeds, |input| {
            for path in ["/weft.v1.Events/PublishStream", "/weft.v1.Events/Subscribe", "/weft.v1.Topics/CreateTopic"] {
                let results = [1, 7, usize::MAX].map(|size| {
                    let budget = MemoryBudget::new(1 << 20, Gauge::default());
                    let mut messages = MessageLimiter::new(path, 9 << 20, &budget);
                    let read = input.chunks(size).try_for_each(|chunk| messages.read(chunk));
                    read.map_err(|status| (status.code(), status.message().to_owned()))
                });
                assert!(results.iter().all(|other| *other == results[0]), "chunking must not matter: {results:?}");
            }
        });
    }
}
