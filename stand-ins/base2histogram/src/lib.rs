//! A stub for `base2histogram`, of which openraft keeps about 20 histograms per Raft group.
//!
//! Only openraft's `runtime-stats` feature reads them, and Weft leaves it off. The real crate would still cost memory:
//! the first histogram builds tables for all 16 widths, 27 MiB that stay resident, although only one width (2 KiB) is
//! used.
//!
//! The stub has the API that openraft needs, and records nothing. To use `runtime-stats`, remove the patch from the
//! workspace's `Cargo.toml`.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that counts nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates a histogram, which stays empty.
    #[expect(clippy::new_without_default, reason = "openraft only calls `new`")]
    pub const fn new() -> Self {
        Histogram(PhantomData)
    }

    /// Does nothing.
    #[inline]
    pub fn record(&mut self, _value: u64) {}

    /// Does nothing.
    #[inline]
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns all-zero statistics.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Percentiles: all 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names mirror the real crate")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[samples: 0]")
    }
}

/// A chart that displays nothing.
#[derive(Clone, Debug)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates a chart, which stays empty.
    #[expect(clippy::new_without_default, reason = "openraft only calls `new`")]
    pub const fn new() -> Self {
        AsciiChart
    }

    /// Adds nothing.
    pub fn add(self, _name: impl Into<String>, _histogram: Histogram) -> Self {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
