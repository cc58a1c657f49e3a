//! The events that a load publishes.

use bytes::Bytes;
use weft_proto::v1::Event;

/// The number of distinct event keys.
pub const KEYS: u64 = 10_000;

/// Generates events of one size. Keys and data are built in advance, so that a load measures Weft and not the generator.
pub struct Events {
    keys: Vec<Bytes>,
    data: Bytes,
}

impl Events {
    pub fn of(event_bytes: usize) -> Events {
        let keys = (0..KEYS).map(|key| format!("key-{key}").into()).collect();
        Events { keys, data: vec![b'x'; event_bytes].into() }
    }

    /// Returns an event whose key follows from `number`.
    #[inline]
    pub fn make(&self, number: u64) -> Event {
        let key = self.keys[(number % KEYS) as usize].clone();
        Event { key, data: self.data.clone(), ..Event::default() }
    }
}
