//! The choice of an instance.

use weft_common::rng;
use weft_proto::v1::Balance;
use xxhash_rust::xxh3::xxh3_64;

/// Of two idle instances, the better one is chosen for sure if its cost is less than the other's by this factor.
const IDLE_MARGIN: u128 = 2;

/// With least request, one call in so many is a probe that ignores latency. Without probes, an instance that was slow
/// once, for example while starting, would get no calls that could correct its latency or reveal its failures.
const PROBE_INTERVAL: u64 = 64;

/// With keys, an instance may always have so many calls in flight: keys stay together where little goes on.
const KEYED_IN_FLIGHT_MIN: u64 = 8;
/// Beyond that it has at most so many percent of its share of all calls in flight. Source: Mirrokni, Thorup and Zadimoghaddam,
/// "Consistent Hashing with Bounded Loads".
const KEYED_LOAD_PERCENT: u64 = 125;

/// What is known of an instance at the moment of a choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// False if the instance is ejected, unreachable or already tried. It is then chosen only if no instance is open.
    pub open: bool,
    /// Whether many of its recent calls failed. Fast failures keep `in_flight` low, which must not attract calls.
    pub failing: bool,
    /// Relative share, from 1.
    pub weight: u32,
    /// Calls on their way to it from this node.
    pub in_flight: u32,
    /// Its latency, faded; 0: unknown.
    pub latency_us: u64,
    /// The hash of its address: by it and a key's, every node chooses the same instance.
    pub hash: u64,
}

/// The hash of a call's key, or of an instance's address.
pub fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Chooses one of `count` instances, which `look` describes; `None` if there are none.
///
/// `key`: the hash of the call's. `turn` counts the calls of the service. `rng` is random, all of its 64 bits.
///
/// Least request (the default): of two chosen at random, the one with the smaller latency times calls in flight, per
/// weight (Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing"; the product is Finagle's).
pub fn choose(
    balance: Balance,
    key: Option<u64>,
    count: usize,
    look: impl Fn(usize) -> Candidate,
    turn: u64,
    rng: u64,
) -> Option<usize> {
    match count {
        0 => return None,
        1 => return Some(0),
        _ => {}
    }
    let chosen = match (balance, key) {
        (Balance::Keyed, Some(key)) => by_key(count, &look, key),
        (balance, _) => by_load(balance, count, &look, turn, rng),
    };
    // None is open: better one that has just failed than none.
    Some(chosen.unwrap_or_else(|| scaled((rng >> 32) as u32, count)))
}

fn by_load(balance: Balance, count: usize, look: &impl Fn(usize) -> Candidate, turn: u64, rng: u64) -> Option<usize> {
    let open = |index: usize| look(index).open;
    let high = (rng >> 32) as u32;
    let low = rng as u32;
    match balance {
        Balance::RoundRobin => in_turn(count, turn, open),
        Balance::Random => any_open(count, high, low, open),
        Balance::Weighted => by_weight(count, look, rng),
        Balance::Unspecified | Balance::LeastRequest | Balance::Keyed | Balance::Owned => {
            probe(count, look, turn).or_else(|| least_of_two(count, look, high, low))
        }
    }
}

/// Of the open ones with room for another call, the one with the highest score for the key.
fn by_key(count: usize, look: &impl Fn(usize) -> Candidate, key: u64) -> Option<usize> {
    let weight = |it: &Candidate| u64::from(it.weight.max(1));
    let open = || (0..count).map(|index| (index, look(index))).filter(|(_, it)| it.open);
    let (calls, weights) =
        open().fold((1, 0), |(calls, weights), (_, it)| (calls + u64::from(it.in_flight), weights + weight(&it)));
    let has_room = |it: &Candidate| {
        let share = (calls * KEYED_LOAD_PERCENT * weight(it)).div_ceil(100 * weights);
        u64::from(it.in_flight) < share.max(KEYED_IN_FLIGHT_MIN)
    };
    let best = |wanted: &dyn Fn(&Candidate) -> bool| {
        let score = |(index, it): (usize, Candidate)| (index, keyed_score(key, it.weight, it.hash));
        let scored = open().filter(|(_, it)| wanted(it)).map(score);
        scored.max_by(|first, second| first.1.total_cmp(&second.1)).map(|(index, _)| index)
    };
    best(&has_room).or_else(|| best(&|_| true))
}

/// Weighted rendezvous hashing: the highest score wins, each as often as its weight says. Source: Schindelhauer and Schomaker,
/// "Weighted Distributed Hash Tables".
pub(super) fn keyed_score(key: u64, weight: u32, hash: u64) -> f64 {
    // Between 0 and 1, neither of them.
    let part = ((rng::mix(key ^ hash) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    f64::from(weight.max(1)) / -part.ln()
}

/// A number below `count`, as random as `rng`.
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

/// The first open one at or after `from`, around the end.
fn next_open(count: usize, from: usize, open: impl Fn(usize) -> bool) -> Option<usize> {
    (from..count).chain(0..from).find(|index| open(*index))
}

/// Any open one, each with the same chance.
fn any_open(count: usize, high: u32, low: u32, open: impl Fn(usize) -> bool) -> Option<usize> {
    let first = scaled(high, count);
    if open(first) {
        return Some(first);
    }
    let total = (0..count).filter(|index| open(*index)).count();
    (0..count).filter(|index| open(*index)).nth(scaled(low, total))
}

fn by_weight(count: usize, look: &impl Fn(usize) -> Candidate, rng: u64) -> Option<usize> {
    let weight = |index: usize| Some(look(index)).filter(|it| it.open).map_or(0, |it| u64::from(it.weight.max(1)));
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
fn probe(count: usize, look: &impl Fn(usize) -> Candidate, turn: u64) -> Option<usize> {
    if turn % PROBE_INTERVAL != PROBE_INTERVAL - 1 {
        return None;
    }
    let index = (turn / PROBE_INTERVAL % count as u64) as usize;
    let candidate = look(index);
    (candidate.open && candidate.in_flight == 0).then_some(index)
}

fn least_of_two(count: usize, look: &impl Fn(usize) -> Candidate, high: u32, low: u32) -> Option<usize> {
    let open = |index: usize| look(index).open;
    // The other half's bits, mixed, serve where the first choice is closed.
    let first = any_open(count, high, low.rotate_left(16) ^ high, open)?;
    let from = (first + 1 + scaled(low, count - 1)) % count;
    let Some(second) = next_open(count, from, |index| index != first && open(index)) else { return Some(first) };
    Some(if is_better(look(second), look(first)) { second } else { first })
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
    // Idle ones that are about as quick are left to chance: calls one after another would all go to the quickest.
    let margin = if one.in_flight == 0 && other.in_flight == 0 { IDLE_MARGIN } else { 1 };
    // Each is multiplied by the other's weight: no division.
    cost(one, other.weight, ones) * margin < cost(other, one.weight, others)
}
