//! Attributes failed calls to a caller, a key, a subset or a deadline, so that the consequences spare other calls.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use weft_cluster_base::caller::Caller;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A client's timeout loses some time on its way, so timeouts within this percentage of each other count as equal.
const TIMEOUT_TOLERANCE_PERCENT: u64 = 10;

/// Who made a call, as hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallOrigin {
    /// The principal with its self-reported name.
    pub caller: u64,
    /// The client's IP address, or 0.
    pub address: u64,
    /// The call's key, or 0.
    pub key: u64,
}

impl CallOrigin {
    /// `name` is the name that the client reports for itself. It cannot make one principal pass for another.
    pub fn new(caller: &Caller, name: &str, key: Option<u64>) -> CallOrigin {
        let address = caller.remote.map_or(0, |remote| match remote.ip().to_canonical() {
            IpAddr::V4(ip) => xxh3_64(&ip.octets()),
            IpAddr::V6(ip) => xxh3_64(&ip.octets()),
        });
        let caller = xxh3_64_with_seed(name.as_bytes(), xxh3_64(caller.principal.as_bytes()));
        CallOrigin { caller, address, key: key.unwrap_or(0) }
    }

    pub(super) fn is_same_client(self, other: CallOrigin) -> bool {
        (self.caller, self.address) == (other.caller, other.address)
    }
}

/// The properties by which a circuit breaker distinguishes calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallTraits {
    /// Who made the call.
    pub origin: CallOrigin,
    /// The hash of the subset that the call is confined to, or 0.
    pub subset: u64,
    /// The hash of the method and the path.
    pub target: u64,
    /// The time from the call's arrival to its deadline.
    pub timeout_us: Option<u64>,
}

/// The names of [`CallTraits::values`].
const DIMENSIONS: [&str; 5] = ["caller", "client address", "key", "subset", "method"];
const TARGET: usize = 4;

impl CallTraits {
    fn values(&self) -> [u64; DIMENSIONS.len()] {
        [self.origin.caller, self.origin.address, self.origin.key, self.subset, self.target]
    }
}

/// A finished call.
#[derive(Clone, Copy, Debug)]
pub(super) struct JudgedCall {
    pub(super) traits: CallTraits,
    pub(super) second: u64,
    pub(super) failed: bool,
    pub(super) missed_deadline: bool,
}

/// The calls that an open circuit rejects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitScope {
    values: [Option<u64>; DIMENSIONS.len()],
    /// If set, calls with a longer timeout or none are not rejected.
    timeout_us_max: Option<u64>,
}

impl CircuitScope {
    /// Returns the narrowest scope that explains the failures among `calls`. A value, such as one key, is part of it if it has most
    /// of the failures and the calls without it stay below `failure_percent`.
    pub(super) fn of(calls: &[JudgedCall], failure_percent: u64) -> CircuitScope {
        let failures = || calls.iter().filter(|call| call.failed);
        let is_most = |count: usize| count * 2 > failures().count();
        let culprit = |dimension: usize| {
            let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
            failures().for_each(|call| *counts.entry(call.traits.values()[dimension]).or_default() += 1);
            let (value, _) = counts.into_iter().find(|(_, count)| is_most(*count))?;
            let others = || calls.iter().filter(|call| call.traits.values()[dimension] != value);
            let failed = others().filter(|call| call.failed).count() as u64;
            (failed == 0 || failed * 100 < others().count() as u64 * failure_percent).then_some(value)
        };

        let missed = || failures().filter(|call| call.missed_deadline);
        let longest_us = missed().filter_map(|call| call.traits.timeout_us).max().filter(|_| is_most(missed().count()));
        // A deadline can be too short for one method only. For other failures, a policy's `method` sets the extent of the circuit.
        let values = std::array::from_fn(|it| if it == TARGET && longest_us.is_none() { None } else { culprit(it) });
        let timeout_us_max = longest_us.map(|us| us.saturating_add(us / 100 * TIMEOUT_TOLERANCE_PERCENT));
        CircuitScope { values, timeout_us_max }
    }

    pub(super) fn contains(&self, call: &CallTraits) -> bool {
        self.values.iter().zip(call.values()).all(|(wanted, value)| wanted.is_none_or(|wanted| wanted == value))
            && self.timeout_us_max.is_none_or(|max_us| call.timeout_us.is_some_and(|timeout_us| timeout_us <= max_us))
    }

    pub(super) fn is_about_deadlines(&self) -> bool {
        self.timeout_us_max.is_some()
    }
}

impl fmt::Display for CircuitScope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = DIMENSIONS.iter().zip(self.values).filter(|(_, value)| value.is_some_and(|value| value != 0));
        let names: Vec<&str> = named.map(|(name, _)| *name).collect();
        match names.is_empty() {
            true => formatter.write_str("all calls")?,
            false => write!(formatter, "calls with the same {}", names.join(", "))?,
        }
        self.timeout_us_max.map_or(Ok(()), |us| write!(formatter, " whose timeout is at most {} ms", us / 1_000))
    }
}
