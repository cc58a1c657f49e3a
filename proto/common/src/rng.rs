//! SplitMix64, a small seeded generator for jitter, load balancing and tests. It is not cryptographically secure.
//! Source: Steele, Lea and Flood, OOPSLA 2014.

/// The increment of the state per generated number.
pub const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Maps a state to its output.
pub fn mix(state: u64) -> u64 {
    let z = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A deterministic random number generator.
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator. Equal seeds give equal sequences.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    /// The next number.
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(STEP);
        mix(self.0)
    }

    /// Returns a number in `[0, 1)`.
    pub fn roll(&mut self) -> f64 {
        (self.draw() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns a number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.draw() % end.max(1)
    }
}
