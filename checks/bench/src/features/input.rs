//! The keys and payloads of one run.

use std::fmt;

use serde_json::Value;
use weft_common::rng::SeededRng;
use weft_e2e::driver;
use weft_sdk::Event;

use crate::events::size;

pub(super) struct Input {
    seed: u64,
    bytes: usize,
    /// The number of events in a bulk operation.
    pub(super) count: usize,
}

impl Input {
    /// Returns many small events, and fewer large ones.
    pub(super) fn both(seed: u64) -> [Input; 2] {
        [Input { seed, bytes: 100, count: 4_000 }, Input { seed, bytes: 16 << 10, count: 200 }]
    }

    /// Returns the key and the text of an event. The text has about the input's size.
    pub(super) fn record(&self, number: usize) -> (String, String) {
        let mut rng = SeededRng::new(self.seed ^ (number as u64) << 32);
        let words = (self.bytes / 2 + rng.below(self.bytes as u64) as usize).div_ceil(16);
        (format!("key-{}", rng.below(1_000)), (0..words).map(|_| format!("{:016x}", rng.draw())).collect())
    }

    pub(super) fn event(&self, number: usize) -> Event {
        let (key, text) = self.record(number);
        weft_sdk::event(key, text)
    }

    /// Returns the events of a driver's `publish` command. `change` gets each one's number.
    pub(super) fn driver_events(&self, count: usize, change: impl Fn(usize, &mut Value)) -> Vec<Value> {
        let event = |number| {
            let (key, text) = self.record(number);
            let mut event = driver::event(&key, text);
            change(number, &mut event);
            event
        };
        (0..count).map(event).collect()
    }
}

impl fmt::Display for Input {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&size(self.bytes))
    }
}
