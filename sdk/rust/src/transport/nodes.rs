//! The order in which a client tries the nodes.

use std::collections::BTreeSet;

use weft_common::rng::SeededRng;

use super::zone::ZonePreference;

/// At most this many learned addresses are kept.
const LEARNED_MAX: usize = 256;

/// The addresses to try in rotation: the configured ones, then the discovered ones.
pub(crate) struct Nodes {
    seeds: Vec<String>,
    learned: Vec<String>,
    seeds_only: bool,
    /// Present if the addresses are shuffled.
    rng: Option<SeededRng>,
    /// The index of the next address.
    next: usize,
    /// How many were tried since the last success.
    tried: usize,
    zone: String,
    preference: ZonePreference,
    /// Addresses in the zone, which are tried before the rotation continues.
    first_choices: Vec<String>,
}

impl Nodes {
    /// `seeds` must not be empty. With `seeds_only`, no address is learned.
    pub(crate) fn new(mut seeds: Vec<String>, seeds_only: bool, mut rng: Option<SeededRng>) -> Nodes {
        shuffle(&mut seeds, &mut rng);
        Nodes {
            seeds,
            learned: Vec::new(),
            seeds_only,
            rng,
            next: 0,
            tried: 0,
            zone: String::new(),
            preference: ZonePreference::default(),
            first_choices: Vec::new(),
        }
    }

    /// Prefers the nodes in `zone`, unless it is empty.
    pub(crate) fn in_zone(self, zone: String) -> Nodes {
        Nodes { zone, ..self }
    }

    /// Whether the nodes of a zone are preferred.
    pub(crate) fn has_zone(&self) -> bool {
        !self.zone.is_empty() && !self.seeds_only
    }

    /// Replaces the live nodes, each given by its zone and address.
    pub(crate) fn learn_zones<'a>(
        &mut self,
        live: impl Iterator<Item = (&'a String, &'a String)>,
        rng: &mut SeededRng,
    ) {
        let near = live.filter(|(zone, address)| self.has_zone() && **zone == self.zone && !address.is_empty());
        let mut addresses: Vec<String> = near.take(LEARNED_MAX).map(|(_, address)| address.clone()).collect();
        addresses.sort_by_cached_key(|_| rng.draw());
        self.preference.addresses = addresses;
    }

    /// Counts a message of the member stream from `address`, and returns whether to leave that node for the client's zone.
    pub(crate) fn should_leave(&mut self, address: &str) -> bool {
        self.first_choices = self.preference.first_choices(address);
        self.preference.should_leave(address)
    }

    /// Returns the address to try next.
    pub(crate) fn next_address(&mut self) -> String {
        if let Some(address) = self.first_choices.pop() {
            return address;
        }
        let count = self.seeds.len() + self.learned.len();
        let index = self.next % count;
        self.next = index + 1;
        self.tried += 1;
        let learned = index.checked_sub(self.seeds.len());
        learned.map_or_else(|| self.seeds[index].clone(), |index| self.learned[index].clone())
    }

    /// True when every address was tried since the last success or round.
    pub(crate) fn round_over(&mut self) -> bool {
        let over = self.tried >= self.seeds.len() + self.learned.len();
        if over {
            self.tried = 0;
        }
        over
    }

    /// Starts a new round, after a success.
    pub(crate) fn reset_round(&mut self) {
        self.tried = 0;
    }

    /// Replaces the learned addresses with those of the cluster that has taken over, which commas separate.
    pub(crate) fn redirect(&mut self, addresses: &str) {
        let addresses = BTreeSet::from_iter(addresses.split(',').map(str::to_owned));
        self.learn(addresses.iter());
        self.preference = ZonePreference::default();
        self.first_choices.clear();
    }

    /// Replaces the learned addresses.
    pub(crate) fn learn<'a>(&mut self, learned: impl Iterator<Item = &'a String>) {
        if self.seeds_only {
            return;
        }
        let given: BTreeSet<&String> = self.seeds.iter().collect();
        let learned = learned.filter(|address| !given.contains(address)).take(LEARNED_MAX).cloned().collect();
        self.learned = learned;
        shuffle(&mut self.learned, &mut self.rng);
    }
}

fn shuffle(addresses: &mut [String], rng: &mut Option<SeededRng>) {
    if let Some(rng) = rng {
        addresses.sort_by_cached_key(|_| rng.draw());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shuffled_clients_start_at_every_seed() {
        let seeds = ["a:1", "b:1", "c:1"].map(String::from);
        let first = |seed| Nodes::new(seeds.to_vec(), false, Some(SeededRng::new(seed))).next_address();
        assert_eq!((0..50).map(first).collect::<BTreeSet<_>>(), seeds.clone().into());
    }

    #[test]
    fn nodes_are_tried_in_turn_and_learned_ones_after_those_given() {
        let mut nodes = Nodes::new(vec!["a:1".into(), "b:1".into()], false, None);
        assert_eq!(nodes.next_address(), "a:1");
        assert!(!nodes.round_over());
        assert_eq!(nodes.next_address(), "b:1");
        assert!(nodes.round_over());
        nodes.learn(["b:1", "c:1"].map(String::from).iter());
        let tried: Vec<String> = (0..4).map(|_| nodes.next_address()).collect();
        assert_eq!(tried, ["c:1", "a:1", "b:1", "c:1"]);

        let mut seeds = Nodes::new(vec!["a:1".into()], true, None);
        seeds.learn(["c:1".to_owned()].iter());
        assert_eq!([seeds.next_address(), seeds.next_address()], ["a:1", "a:1"]);
    }
}
