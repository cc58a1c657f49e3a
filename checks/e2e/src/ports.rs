//! Loopback ports for checks that run concurrently.
//!
//! A port must stay unused while its node is down, so probing is not enough. Each process reserves blocks of ports by
//! listening on the first port of each until it exits. All blocks lie below the kernel's ephemeral range.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};

const FIRST_PORT: u16 = 10_000;
const BLOCK_PORTS: u16 = 200;
const BLOCKS: u16 = 100;

static ALLOCATOR: Mutex<PortAllocator> = Mutex::new(PortAllocator::new());

/// Returns `count` ports that are free for TCP and UDP, and that no other check uses.
///
/// # Errors
/// All blocks of ports are reserved.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| adjacent_ports(1)).collect()
}

/// Returns the first of `count` consecutive ports that are free for TCP and UDP, and that no other check uses.
///
/// # Errors
/// `count` is 200 or more, or all blocks of ports are reserved.
pub fn adjacent_ports(count: u16) -> Result<u16> {
    ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner).allocate(count)
}

struct PortAllocator {
    reservations: Vec<TcpListener>,
    /// The rest of the newest block.
    unused: Range<u16>,
}

impl PortAllocator {
    const fn new() -> PortAllocator {
        PortAllocator { reservations: Vec::new(), unused: 0..0 }
    }

    fn allocate(&mut self, count: u16) -> Result<u16> {
        ensure!(count < BLOCK_PORTS, "{count} consecutive ports do not fit in a block of {BLOCK_PORTS}");
        // Each iteration uses up ports, until no block is left.
        loop {
            if self.unused.len() < usize::from(count) {
                self.reserve_block()?;
            }
            let first = self.unused.start;
            self.unused.start += count;
            if (first..first + count).all(is_free) {
                return Ok(first);
            }
        }
    }

    fn reserve_block(&mut self) -> Result<()> {
        // Processes start at different blocks, so a block is rarely reused right after its owner has exited.
        let start = (std::process::id() % u32::from(BLOCKS)) as u16;
        let (first, reservation) = (start..start + BLOCKS)
            .map(|block| FIRST_PORT + block % BLOCKS * BLOCK_PORTS)
            .find_map(|port| Some((port, TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?)))
            .context("all ports from 10000 to 29999 are reserved by running checks")?;
        self.reservations.push(reservation);
        self.unused = first + 1..first + BLOCK_PORTS;
        Ok(())
    }
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() && UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_allocators_never_share_a_port() -> Result<()> {
        // Both start at the same block, like two processes whose ids are 100 apart.
        let mut allocators = [PortAllocator::new(), PortAllocator::new()];
        let mut allocated = BTreeSet::new();
        for count in [1, 100, 4, 100, 199, 12] {
            for allocator in &mut allocators {
                let first = allocator.allocate(count)?;
                assert!((first..first + count).all(|port| allocated.insert(port)), "{count} ports from {first}");
            }
        }
        Ok(())
    }

    #[test]
    fn skips_a_port_that_another_program_uses() -> Result<()> {
        let mut allocator = PortAllocator::new();
        let occupied = allocator.allocate(1)? + 2;
        let _socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, occupied))?;
        let first = allocator.allocate(4)?;
        assert!(!(first..first + 4).contains(&occupied));
        Ok(())
    }
}
