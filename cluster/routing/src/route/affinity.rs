//! The cookie for sticky sessions.
//!
//! With a random key, one session in n would move whenever an instance is added. The cookie therefore holds a key for which the
//! session's instance has almost the highest possible score. The other instances' scores stay random, so the sessions of an instance
//! that leaves are spread evenly.

use http::HeaderValue;
use weft_cluster_registry::registry::Service;
use weft_cluster_registry::view::ClusterView;
use weft_common::rng::mix;
use weft_proto::v1::Balance;

use super::balance::keyed_score;
use super::{callable, key_hash};

/// The cookie that Weft generates if it is a service's key.
pub const AFFINITY_COOKIE: &str = "weft-affinity";
/// These bits of the instance's score are set. A new instance then takes one session in 2^17.
const HIGH_SCORE: u64 = 0xffff << 48;

/// Returns a key for a new visitor, and the `Set-Cookie` value that keeps it.
pub fn new_session(view: &ClusterView, service: &Service, random: u64, is_encrypted: bool) -> (u64, HeaderValue) {
    let instances = callable(view, service).map(|instance| (instance.weight, key_hash(instance.address.as_bytes())));
    // The cluster's ID keeps visitors from testing guesses of an instance's address.
    let value = format!("{:016x}", unmix(pinned_key(instances, random)) ^ view.registry.cluster_id());
    let secure = if is_encrypted { "; Secure" } else { "" };
    let cookie = HeaderValue::try_from(format!("{AFFINITY_COOKIE}={value}; Path=/; HttpOnly; SameSite=Lax{secure}"));
    (session_key(view, service, value.as_bytes()), cookie.expect("it is ASCII"))
}

/// Returns the key of a cookie's value. Any value is valid.
pub(super) fn session_key(view: &ClusterView, service: &Service, value: &[u8]) -> u64 {
    match str::from_utf8(value).map(|text| u64::from_str_radix(text, 16)) {
        Ok(Ok(number)) if service.record().balance() == Balance::Keyed => mix(number ^ view.registry.cluster_id()),
        _ => key_hash(value),
    }
}

/// Chooses among the weights and hashes of instances, and returns a key that stays with the chosen one.
fn pinned_key(instances: impl Iterator<Item = (u32, u64)>, random: u64) -> u64 {
    winner(instances, random).map_or(random, |hash| unmix(mix(random) | HIGH_SCORE) ^ hash)
}

fn winner(instances: impl Iterator<Item = (u32, u64)>, key: u64) -> Option<u64> {
    let scored = instances.map(|(weight, hash)| (keyed_score(key, weight, hash), hash));
    scored.max_by(|(first, _), (second, _)| first.total_cmp(second)).map(|(_, hash)| hash)
}

/// The inverse of [`mix`].
fn unmix(mixed: u64) -> u64 {
    let z = (mixed ^ (mixed >> 31) ^ (mixed >> 62)).wrapping_mul(0x3196_42b2_d24d_8ec3);
    let z = (z ^ (z >> 27) ^ (z >> 54)).wrapping_mul(0x96de_1b17_3f11_9089);
    z ^ (z >> 30) ^ (z >> 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_stay_when_instances_join_and_spread_when_theirs_leaves() {
        let instances = |numbers: std::ops::Range<u8>| numbers.map(|number| (1, key_hash(&[number])));
        let keys: Vec<u64> = (0..900).map(|seed| pinned_key(instances(0..3), mix(seed))).collect();
        assert!(keys.iter().all(|key| winner(instances(0..3), *key) == winner(instances(0..6), *key)));

        for (numbers, share) in [(0..3, 300), (1..3, 450)] {
            for (_, hash) in instances(numbers.clone()) {
                let sessions =
                    keys.iter().filter(|key| winner(instances(numbers.clone()), **key) == Some(hash)).count();
                assert!(sessions.abs_diff(share) < 50, "{sessions} instead of {share}");
            }
        }
    }
}
