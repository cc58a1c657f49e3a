//! The order in which a client tries the nodes.

use std::collections::BTreeSet;

use weft_common::rng::SeededRng;
use weft_proto::v1::{Member, MemberState};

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
}

impl Nodes {
    pub(crate) fn new(mut seeds: Vec<String>, seeds_only: bool, mut rng: Option<SeededRng>) -> Nodes {
        shuffle(&mut seeds, &mut rng);
        Nodes { seeds, learned: Vec::new(), seeds_only, rng, next: 0, tried: 0 }
    }

    pub(crate) fn next(&mut self) -> String {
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

    pub(crate) fn reset_round(&mut self) {
        self.tried = 0;
    }

    /// Replaces the learned addresses. A node that is cut off lists its peers as down, but this client may still reach them.
    pub(crate) fn learn(&mut self, members: &[Member]) {
        if self.seeds_only {
            return;
        }
        let given: BTreeSet<&String> = self.seeds.iter().collect();
        let is_candidate = |member: &&Member| member.state() != MemberState::Left && !member.client_address.is_empty();
        let learned = members.iter().filter(is_candidate).map(|member| &member.client_address);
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
        let first = |seed| Nodes::new(seeds.to_vec(), false, Some(SeededRng::new(seed))).next();
        assert_eq!((0..50).map(first).collect::<BTreeSet<_>>(), seeds.clone().into());
    }

    #[test]
    fn nodes_are_tried_in_turn_and_learned_ones_after_those_given() {
        let mut nodes = Nodes::new(vec!["a:1".into(), "b:1".into()], false, None);
        assert_eq!(nodes.next(), "a:1");
        assert!(!nodes.round_over());
        assert_eq!(nodes.next(), "b:1");
        assert!(nodes.round_over());
        let member = |address: &str, state: MemberState| Member {
            client_address: address.into(),
            state: state.into(),
            ..Member::default()
        };
        nodes.learn(&[
            member("b:1", MemberState::Alive),
            member("c:1", MemberState::Down),
            member("d:1", MemberState::Left),
        ]);
        let tried: Vec<String> = (0..4).map(|_| nodes.next()).collect();
        assert_eq!(tried, ["c:1", "a:1", "b:1", "c:1"]);

        let mut seeds = Nodes::new(vec!["a:1".into()], true, None);
        seeds.learn(&[member("c:1", MemberState::Alive)]);
        assert_eq!([seeds.next(), seeds.next()], ["a:1", "a:1"]);
    }
}
