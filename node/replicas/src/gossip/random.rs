//! Adapts the node's random number generator to foca.

use std::convert::Infallible;

use rand::TryRng;
use weft_common::rng::SeededRng;

/// The source of SWIM's random choice of members to probe and to gossip to.
pub(super) struct Random(pub(super) SeededRng);

impl TryRng for Random {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.0.draw() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.draw())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.0.draw().to_le_bytes()[..part.len()]);
        }
        Ok(())
    }
}
