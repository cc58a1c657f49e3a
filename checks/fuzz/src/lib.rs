//! A seeded mutation fuzzer for decoders of untrusted input. Each decoder has a test whose name starts with `fuzz_`. It
//! passes [`run`] some valid inputs and the decoder, which may reject an input but must not panic.
//!
//! `cargo test` tries the same few thousand inputs each time. `cargo xtask fuzz --seconds 60` runs for the given time,
//! with a new seed.
//!
//! [`golden()`] checks that the output of encoders does not change.

mod golden;

use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

pub use golden::golden;

/// The number of inputs to try if no duration is set.
const INPUTS: u64 = 4_000;
/// The largest input.
const BYTES_MAX: usize = 64 << 10;
/// Boundary values that tend to break length and count handling.
const EDGES: [u64; 10] = [0, 1, 0x7f, 0x80, 0xff, 0xffff, 0x7fff_ffff, 0xffff_ffff, i64::MAX as u64, u64::MAX];

/// Calls `decode` with `seeds`, and with mutations of them: bytes are flipped, removed, duplicated, spliced and
/// replaced.
///
/// `WEFT_FUZZ_SECONDS` sets the duration, and `WEFT_FUZZ_SEED` the random seed. If the decoder panics, the random seed
/// and the input, in hex, are printed to stderr.
pub fn run(seeds: &[Vec<u8>], mut decode: impl FnMut(&[u8])) {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = number("WEFT_FUZZ_SEED").unwrap_or(1);
    let time = number("WEFT_FUZZ_SECONDS").map(Duration::from_secs);
    let began = Instant::now();
    let mut rng = SmallRng::seed_from_u64(seed);
    for input in seeds {
        attempt(seed, input, &mut decode);
    }
    let mut count = 0;
    while time.map_or(count < INPUTS, |time| began.elapsed() < time) {
        let mut input = seeds[rng.random_range(0..seeds.len())].clone();
        for _ in 0..rng.random_range(1..=4) {
            let other = &seeds[rng.random_range(0..seeds.len())];
            mutate(&mut input, other, &mut rng);
        }
        input.truncate(BYTES_MAX);
        attempt(seed, &input, &mut decode);
        count += 1;
    }
}

fn attempt(seed: u64, input: &[u8], decode: &mut impl FnMut(&[u8])) {
    /// Prints the seed and the input if the decoder panics.
    struct PanicReporter<'a>(u64, &'a [u8]);
    impl Drop for PanicReporter<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                let hex: String = self.1.iter().map(|byte| format!("{byte:02x}")).collect();
                eprintln!("WEFT_FUZZ_SEED={} panics on {} bytes: {hex}", self.0, self.1.len());
            }
        }
    }
    let _reporter = PanicReporter(seed, input);
    decode(input);
}

fn mutate(input: &mut Vec<u8>, other: &[u8], rng: &mut SmallRng) {
    if input.is_empty() {
        input.extend_from_slice(other);
        return;
    }
    let at = rng.random_range(0..input.len());
    let end = (at + rng.random_range(1..=16)).min(input.len());
    match rng.random_range(0..8) {
        0 => input[at] ^= 1 << rng.random_range(0..8),
        1 => input[at] = rng.random(),
        2 => input.truncate(at),
        3 => drop(input.drain(at..end)),
        4 => {
            let part = input[at..end].to_vec();
            input.splice(at..at, part);
        }
        5 => {
            let edge = EDGES[rng.random_range(0..EDGES.len())];
            let bytes = if rng.random() { edge.to_le_bytes() } else { edge.to_be_bytes() };
            let width = [1, 2, 4, 8][rng.random_range(0..4)].min(input.len() - at);
            input[at..at + width].copy_from_slice(&bytes[..width]);
        }
        6 => {
            let from = rng.random_range(0..=other.len());
            input.splice(at.., other[from..].iter().copied());
        }
        _ => rng.fill_bytes(&mut input[at..end]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_an_unchecked_length() {
        let found = std::panic::catch_unwind(|| {
            run(&[vec![3, 1, 2, 3]], |input| {
                if let Some((length, rest)) = input.split_first() {
                    let _ = &rest[..usize::from(*length)];
                }
            });
        });
        assert!(found.is_err(), "no input was shorter than its length prefix");
    }
}
