//! Node metadata in gossip: one card per node, and the newest wins. Cards travel in SWIM packets, which stop after a few rounds, so
//! they are also pushed to members that come up and compared periodically.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Generation, NodeId};

/// The maximum number of stored cards.
const CARDS_MAX: usize = 16_384;
/// The longest text on a card.
const TEXT_BYTES_MAX: usize = 256;
/// The maximum number of cards per packet, which keeps it within the link's limit even with the longest strings.
const PACKET_CARDS_MAX: usize = 64;
/// The maximum number of entries in a digest.
const DIGEST_MAX: usize = 3_000;

/// A node's metadata, written only by that node. The encoding is positional: see `card_encoding` before changing a
/// field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Card {
    pub(super) node: NodeId,
    pub(super) generation: Generation,
    /// Grows with each change within a generation.
    pub(super) revision: u32,
    pub(super) name: String,
    pub(super) client_address: String,
    pub(super) version: String,
    /// Whether the node's free disk space is below the watermark.
    pub(super) disk_full: bool,
    /// The number of fenced replicas on the node.
    pub(super) replicas_fenced: u32,
    /// Whether the node is shutting down gracefully.
    pub(super) leaving: bool,
}

/// A card's generation and revision. Higher is newer.
pub(super) type CardVersion = (Generation, u32);

impl Card {
    fn card_version(&self) -> CardVersion {
        (self.generation, self.revision)
    }

    fn is_valid(&self) -> bool {
        let texts = [&self.name, &self.client_address, &self.version];
        self.node != NodeId(0) && texts.iter().all(|text| text.len() <= TEXT_BYTES_MAX)
    }
}

/// The newest card of each node.
#[derive(Default)]
pub(super) struct Cards {
    by_node: BTreeMap<NodeId, Card>,
    changes: u64,
}

impl Cards {
    /// A counter that increases whenever a card is stored.
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&Card> {
        self.by_node.get(&node)
    }

    /// Stores a card if it is valid and newer than the stored one. Returns whether it did.
    pub(super) fn insert(&mut self, card: Card) -> bool {
        let has_capacity = self.by_node.len() < CARDS_MAX || self.by_node.contains_key(&card.node);
        if !has_capacity
            || !card.is_valid()
            || self.by_node.get(&card.node).is_some_and(|have| have.card_version() >= card.card_version())
        {
            return false;
        }
        self.by_node.insert(card.node, card);
        self.changes += 1;
        true
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.by_node.remove(&node);
    }

    /// All cards, in packets.
    pub(super) fn packets(&self) -> Vec<Vec<Card>> {
        let all: Vec<Card> = self.by_node.values().cloned().collect();
        all.chunks(PACKET_CARDS_MAX).map(<[Card]>::to_vec).collect()
    }

    /// Lists the version of each stored card.
    pub(super) fn digest(&self) -> Vec<(NodeId, CardVersion)> {
        self.by_node.values().take(DIGEST_MAX).map(|card| (card.node, card.card_version())).collect()
    }

    /// Returns the cards that the sender of `digest` lacks, in packets, and whether the sender has a newer card.
    pub(super) fn compare(&self, digest: &[(NodeId, CardVersion)]) -> (Vec<Vec<Card>>, bool) {
        let theirs: BTreeMap<NodeId, CardVersion> = digest.iter().copied().collect();
        let lacking = |card: &&Card| theirs.get(&card.node).is_none_or(|age| *age < card.card_version());
        let lacks: Vec<Card> = self.by_node.values().filter(lacking).cloned().collect();
        let newer =
            theirs.iter().any(|(node, age)| self.by_node.get(node).is_none_or(|card| card.card_version() < *age));
        (lacks.chunks(PACKET_CARDS_MAX).map(<[Card]>::to_vec).collect(), newer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(node: u64, generation: u64, revision: u32) -> Card {
        Card {
            node: NodeId(node),
            generation: Generation(generation),
            revision,
            name: format!("n{node}"),
            client_address: String::new(),
            version: String::new(),
            disk_full: false,
            replicas_fenced: 0,
            leaving: false,
        }
    }

    #[test]
    fn the_newest_card_stays() {
        let mut cards = Cards::default();
        assert!(cards.insert(card(1, 1, 5)));
        assert!(!cards.insert(card(1, 1, 5)));
        assert!(!cards.insert(card(1, 1, 4)));
        assert!(cards.insert(card(1, 2, 0)));
        assert!(!cards.insert(card(0, 1, 0)));
        assert!(!cards.insert(Card { name: "x".repeat(300), ..card(2, 1, 0) }));
    }

    #[test]
    fn digest_comparison_finds_missing_cards_on_both_sides() {
        let mut one = Cards::default();
        let mut two = Cards::default();
        for node in 1..=100 {
            one.insert(card(node, 1, 0));
        }
        two.insert(card(1, 2, 0));
        let (for_one, more) = two.compare(&one.digest());
        assert_eq!((for_one, more), (vec![vec![card(1, 2, 0)]], true));
        let (for_two, more) = one.compare(&two.digest());
        assert!(more);
        assert_eq!(for_two.len(), 2);
        for card in for_two.into_iter().flatten() {
            two.insert(card);
        }
        assert_eq!(two.compare(&one.digest()), (vec![vec![card(1, 2, 0)]], false));
    }

    /// Fields are sent without names, so reordering them changes the format.
    #[test]
    fn cards_do_not_change() {
        let card = Card { disk_full: true, replicas_fenced: 2, ..card(300, 2, 5) };
        weft_fuzz::golden("gossip-cards", &postcard::to_stdvec(&vec![card]).expect("it encodes"));
    }

    #[test]
    fn fuzz_gossip_cards() {
        let mut cards = Cards::default();
        assert!((1..=5).all(|node| cards.insert(card(node, 1, 0))));
        let encoded = postcard::to_stdvec(&cards.packets().concat()).expect("it encodes");
        let digest = postcard::to_stdvec(&cards.digest()).expect("it encodes");
        weft_fuzz::run(&[encoded, digest], |input| {
            if let Ok(theirs) = postcard::from_bytes::<Vec<Card>>(input) {
                for card in theirs {
                    cards.insert(card);
                }
            }
            if let Ok(digest) = postcard::from_bytes::<Vec<(NodeId, CardVersion)>>(input) {
                let _ = cards.compare(&digest);
            }
            assert!(cards.packets().concat().iter().all(Card::is_valid));
        });
    }
}
