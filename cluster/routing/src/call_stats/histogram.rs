//! Latency buckets, and percentiles of a histogram over them.
//!
//! Each power of two is divided into eight buckets, so a bucket is at most 12.5% wider than its lower bound. Nodes exchange
//! bucket numbers: changing this layout needs a feature level.

use std::collections::BTreeMap;
use std::ops::Range;

const SUBDIVISION_BITS: u32 = 3;
const SUBDIVISIONS: usize = 1 << SUBDIVISION_BITS;
/// About 18 minutes. Longer latencies fall into the last bucket.
const LATENCY_US_MAX: u64 = (1 << 30) - 1;

/// The number of latency buckets.
pub const BUCKETS: usize = bucket_of(LATENCY_US_MAX) + 1;

/// Returns the bucket of a latency in microseconds.
pub const fn bucket_of(latency_us: u64) -> usize {
    let latency_us = if latency_us > LATENCY_US_MAX { LATENCY_US_MAX } else { latency_us };
    if latency_us < SUBDIVISIONS as u64 {
        return latency_us as usize;
    }
    let shift = latency_us.ilog2() - SUBDIVISION_BITS;
    shift as usize * SUBDIVISIONS + (latency_us >> shift) as usize
}

/// Returns the latencies in a bucket, in microseconds. A number beyond the last bucket is treated as the last.
pub fn bucket_bounds(bucket: usize) -> Range<u64> {
    let bucket = bucket.min(BUCKETS - 1);
    let shift = (bucket / SUBDIVISIONS).saturating_sub(1);
    let steps = (bucket - shift * SUBDIVISIONS) as u64;
    steps << shift..(steps + 1) << shift
}

/// Returns the latency that `share` of the calls do not exceed, interpolated within its bucket. 0 without calls.
pub(super) fn percentile_us(histogram: &BTreeMap<u32, u64>, share: f64) -> u64 {
    let mut rank = share * total(histogram);
    let mut latency_us = 0;
    for (bucket, count) in histogram.iter().filter(|(_, count)| **count > 0) {
        let bounds = bucket_bounds(*bucket as usize);
        let count = *count as f64;
        latency_us = bounds.start + ((bounds.end - 1 - bounds.start) as f64 * (rank / count).min(1.0)) as u64;
        if rank <= count {
            break;
        }
        rank -= count;
    }
    latency_us
}

/// Returns the mean latency, taking each call to be in the middle of its bucket. 0 without calls.
pub(super) fn mean_us(histogram: &BTreeMap<u32, u64>) -> u64 {
    let weighted = histogram.iter().map(|(bucket, count)| {
        let bounds = bucket_bounds(*bucket as usize);
        bounds.start.midpoint(bounds.end) as f64 * *count as f64
    });
    (weighted.sum::<f64>() / total(histogram).max(1.0)) as u64
}

fn total(histogram: &BTreeMap<u32, u64>) -> f64 {
    histogram.values().map(|count| *count as f64).sum()
}
