//! Random events at the size and header limits.

use prost::Message;
use rand::RngExt as _;
use rand::rngs::StdRng;
use weft_batch::{
    ATTRIBUTE_BYTES_MAX, HEADER_NAME_BYTES_MAX, HEADERS_BYTES_MAX, HEADERS_MAX, KEY_BYTES_MAX, RAW_HEADERS_MAX,
};
use weft_sdk::{Event, RawHeader};

/// The limit that an event reaches. Each run publishes all of them, in turn.
const LIMITS: [fn(&mut Event, usize); 9] = [
    |_, _| {},
    |event, _| fill_headers(event, HEADERS_MAX, 1_000),
    |event, _| fill_headers(event, 1, HEADERS_BYTES_MAX),
    |event, _| event.key = [&event.key[..], &vec![b'k'; KEY_BYTES_MAX - event.key.len()]].concat().into(),
    |event, _| {
        event.source = "s".repeat(ATTRIBUTE_BYTES_MAX);
        event.subject = "s".repeat(ATTRIBUTE_BYTES_MAX);
        event.headers.insert("n".repeat(HEADER_NAME_BYTES_MAX), String::new());
        let name = "r".repeat(HEADER_NAME_BYTES_MAX);
        event.raw_headers = [None, Some(vec![0xff].into())].map(|value| RawHeader { name: name.clone(), value }).into();
    },
    |event, _| {
        event.key = [&event.key[..], &[b'k'; KEY_BYTES_MAX][..]].concat().into();
        event.raw_headers = vec![RawHeader::default(); RAW_HEADERS_MAX];
        event.raw_headers[0] = RawHeader { name: "trace".into(), value: Some(vec![b't'; 12 << 10].into()) };
    },
    pad_to,
    |event, bytes_max| pad_to(event, bytes_max - 100),
    |event, bytes_max| {
        fill_headers(event, HEADERS_MAX, HEADERS_BYTES_MAX);
        pad_to(event, bytes_max);
    },
];

/// Adds `count` headers whose names and values have `bytes` in total.
fn fill_headers(event: &mut Event, count: usize, bytes: usize) {
    for index in 0..count {
        let name = format!("h{index:02}");
        let share = bytes / count + usize::from(index < bytes % count);
        let value = "v".repeat(share - name.len());
        event.headers.insert(name, value);
    }
}

/// Sets the data so that the encoded event has `bytes`, or one less where no length prefix allows that size.
fn pad_to(event: &mut Event, bytes: usize) {
    event.data = vec![7; bytes].into();
    while event.encoded_len() > bytes {
        let excess = event.encoded_len() - bytes;
        event.data.truncate(event.data.len() - excess);
    }
}

/// Brings an event to one of the limits, which `turn` selects.
pub(super) fn at_limit(mut event: Event, turn: usize, bytes_max: usize, rng: &mut StdRng) -> Event {
    event.data = (0..rng.random_range(1..200)).map(|_| rng.random::<u8>()).collect();
    LIMITS[turn % LIMITS.len()](&mut event, bytes_max);
    event
}
