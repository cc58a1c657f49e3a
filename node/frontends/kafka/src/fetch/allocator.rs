//! Keeps the C allocator from returning the buffers of a large Fetch to the kernel, only to fault them in again for the next one.
//!
//! glibc releases free memory above its trim threshold, which is twice the largest block that was ever freed (mallopt(3),
//! `M_MMAP_THRESHOLD`). A Fetch frees several blocks of 1 MiB at once, and the resulting page faults cost a quarter of its
//! throughput. Freeing one larger block raises the threshold without unsafe code. Other allocators are not affected.

use std::hint::black_box;
use std::sync::Once;

/// Each of glibc's arenas may then keep twice this much free memory.
const BLOCK_BYTES: usize = 16 << 20;
/// Smaller responses are not affected, so a node whose consumers keep up never raises the threshold.
const RESPONSE_BYTES_MIN: u64 = 1 << 20;

/// Raises the threshold for the whole process at the first large response.
pub(super) fn retain_buffers_for(response_bytes: u64) {
    static RAISED: Once = Once::new();
    if response_bytes >= RESPONSE_BYTES_MIN {
        // The block is never written, so it occupies no physical memory.
        RAISED.call_once(|| drop(black_box(Vec::<u8>::with_capacity(BLOCK_BYTES))));
    }
}
