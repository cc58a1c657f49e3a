//! Load balancing: chooses an instance for a call.

use weft_common::rng;
use weft_proto::v1::Balance;
use xxhash_rust::xxh3::xxh3_64;

/// Of two idle instances, the cheaper one always wins only if its cost is lower by this factor.
const IDLE_MARGIN: u128 = 2;

/// With least request, one call in so many is a probe that ignores latency. Without probes, an instance that was slow
/// once, for example while starting, would get no calls that could correct its latency or reveal its failures.
const PROBE_INTERVAL: u64 = 64;

/// With keyed balancing, an instance may always have this many calls in flight, so that keys stay in place under low
/// load.
const KEYED_IN_FLIGHT_MIN: u64 = 8;
/// Beyond that, an instance has at most this percentage of its share of all calls in flight. Source: Mirrokni, Thorup
/// and Zadimoghaddam, "Consistent Hashing with Bounded Loads".
const KEYED_LOAD_PERCENT: u64 = 125;

/// The state of an instance when a call is balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// False if the instance is ejected, unreachable or already tried. It is then chosen only if no instance is open.
    pub open: bool,
    /// Whether many of its recent calls failed. Fast failures keep `in_flight` low, which must not attract calls.
    pub failing: bool,
    /// Relative share, from 1.
    pub weight: u32,
    /// This node's calls in flight to it.
    pub in_flight: u32,
    /// Its decayed average latency, or 0 if unknown.
    pub latency_us: u64,
    /// The hash of its address, from which every node chooses the same instance for a key.
    pub hash: u64,
}

/// The hash of a call's key, or of an instance's address.
pub fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Chooses one of `count` instances, which `describe` returns by index. Returns `None` if there are none.
///
/// `key` is the hash of the call's key. `turn` counts the service's calls. All 64 bits of `rng` must be random.
///
/// Least request (the default): of two chosen at random, the one with the smaller latency times calls in flight, per
/// weight (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing"; the product is Finagle's).
pub fn choose(
    balance: Balance,
    key: Option<u64>,
    count: usize,
    describe: impl Fn(usize) -> Candidate,
    turn: u64,
    rng: u64,
) -> Option<usize> {
    match count {
        0 => return None,
        1 => return Some(0),
        _ => {}
    }
    let chosen = match (balance, key) {
        (Balance::Keyed, Some(key)) => by_key(count, &describe, key),
        (balance, _) => by_load(balance, count, &describe, turn, rng),
    };
    // If none is open, an instance that has just failed is better than none.
    Some(chosen.unwrap_or_else(|| scaled((rng >> 32) as u32, count)))
}

fn by_load(
    balance: Balance,
    count: usize,
    describe: &impl Fn(usize) -> Candidate,
    turn: u64,
    rng: u64,
) -> Option<usize> {
    let open = |index: usize| describe(index).open;
    let high = (rng >> 32) as u32;
    let low = rng as u32;
    match balance {
        Balance::RoundRobin => in_turn(count, turn, open),
        Balance::Random => any_open(count, high, low, open),
        Balance::Weighted => by_weight(count, describe, rng),
        Balance::Unspecified | Balance::LeastRequest | Balance::Keyed | Balance::Owned => {
            probe(count, describe, turn).or_else(|| least_of_two(count, describe, high, low))
        }
    }
}

/// Returns the open instance with the highest score for the key, preferring those below their load bound.
fn by_key(count: usize, describe: &impl Fn(usize) -> Candidate, key: u64) -> Option<usize> {
    let weight = |it: &Candidate| u64::from(it.weight.max(1));
    let open = || (0..count).map(|index| (index, describe(index))).filter(|(_, it)| it.open);
    let (calls, weights) =
        open().fold((1, 0), |(calls, weights), (_, it)| (calls + u64::from(it.in_flight), weights + weight(&it)));
    let has_capacity = |it: &Candidate| {
        let share = (calls * KEYED_LOAD_PERCENT * weight(it)).div_ceil(100 * weights);
        u64::from(it.in_flight) < share.max(KEYED_IN_FLIGHT_MIN)
    };
    let best = |wanted: &dyn Fn(&Candidate) -> bool| {
        let score = |(index, it): (usize, Candidate)| (index, keyed_score(key, it.weight, it.hash));
        let scored = open().filter(|(_, it)| wanted(it)).map(score);
        scored.max_by(|first, second| first.1.total_cmp(&second.1)).map(|(index, _)| index)
    };
    best(&has_capacity).or_else(|| best(&|_| true))
}

/// Weighted rendezvous hashing: the highest score wins, with a probability proportional to the weight. Source:
/// Schindelhauer and Schomaker, "Weighted Distributed Hash Tables".
pub(super) fn keyed_score(key: u64, weight: u32, hash: u64) -> f64 {
    // Strictly between 0 and 1.
    let part = ((rng::mix(key ^ hash) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    f64::from(weight.max(1)) / -part.ln()
}

/// Maps a random number to one below `count`.
fn scaled(rng: u32, count: usize) -> usize {
    ((u64::from(rng) * count as u64) >> 32) as usize
}

/// Round robin. The turns of closed instances rotate among the open ones, so that no neighbour gets a double share.
fn in_turn(count: usize, turn: u64, open: impl Fn(usize) -> bool) -> Option<usize> {
    let round = turn / count as u64;
    let index = (turn % count as u64) as usize;
    if open(index) {
        return Some(index);
    }
    let open_indexes = || (0..count).filter(|index| open(*index));
    let position = round.wrapping_add(index as u64).checked_rem(open_indexes().count() as u64)?;
    open_indexes().nth(position as usize)
}

/// Returns the first open index at or after `from`, wrapping around.
fn next_open(count: usize, from: usize, open: impl Fn(usize) -> bool) -> Option<usize> {
    (from..count).chain(0..from).find(|index| open(*index))
}

/// Returns a uniformly random open index.
fn any_open(count: usize, high: u32, low: u32, open: impl Fn(usize) -> bool) -> Option<usize> {
    let first = scaled(high, count);
    if open(first) {
        return Some(first);
    }
    let total = (0..count).filter(|index| open(*index)).count();
    (0..count).filter(|index| open(*index)).nth(scaled(low, total))
}

fn by_weight(count: usize, describe: &impl Fn(usize) -> Candidate, rng: u64) -> Option<usize> {
    let weight = |index: usize| Some(describe(index)).filter(|it| it.open).map_or(0, |it| u64::from(it.weight.max(1)));
    let total: u64 = (0..count).map(weight).sum();
    let mut left = ((u128::from(rng) * u128::from(total)) >> 64) as u64;
    (0..count).find(|index| {
        let here = weight(*index);
        let found = left < here;
        left = left.saturating_sub(here);
        found
    })
}

/// Returns the instance to probe with this call, if any. Instances take turns. One with calls in flight is already being
/// measured, and may be hanging.
fn probe(count: usize, describe: &impl Fn(usize) -> Candidate, turn: u64) -> Option<usize> {
    if turn % PROBE_INTERVAL != PROBE_INTERVAL - 1 {
        return None;
    }
    let index = (turn / PROBE_INTERVAL % count as u64) as usize;
    let candidate = describe(index);
    (candidate.open && candidate.in_flight == 0).then_some(index)
}

fn least_of_two(count: usize, describe: &impl Fn(usize) -> Candidate, high: u32, low: u32) -> Option<usize> {
    let open = |index: usize| describe(index).open;
    // A mix of both halves supplies the fallback if the first choice is closed.
    let first = any_open(count, high, low.rotate_left(16) ^ high, open)?;
    let from = (first + 1 + scaled(low, count - 1)) % count;
    let Some(second) = next_open(count, from, |index| index != first && open(index)) else { return Some(first) };
    Some(if is_better(describe(second), describe(first)) { second } else { first })
}

fn is_better(one: Candidate, other: Candidate) -> bool {
    // A failing instance keeps at most its random share. With no calls at all, it could be neither ejected nor cleared.
    if one.failing && !other.failing {
        return false;
    }
    let cost = |it: Candidate, weight: u32, latency: u64| {
        u128::from(latency) * u128::from(it.in_flight + 1) * u128::from(weight.max(1))
    };
    let known = one.latency_us > 0 && other.latency_us > 0;
    let (ones, others) = if known { (one.latency_us, other.latency_us) } else { (1, 1) };
    // Idle instances of similar latency are chosen at random, or sequential calls would all go to the fastest.
    let margin = if one.in_flight == 0 && other.in_flight == 0 { IDLE_MARGIN } else { 1 };
    // Cross-multiplying by the weights avoids a division.
    cost(one, other.weight, ones) * margin < cost(other, one.weight, others)
}
