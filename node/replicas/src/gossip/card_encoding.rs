//! The two encodings of gossip cards. Release 1 (link protocol 1) has no `replicas_fenced`; release 2 put it before `leaving`.
//!
//! Both are positional and carry no version, so a receiver picks the one that consumes the input exactly.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_cluster_base::ids::{Generation, NodeId};

use super::cards::Card;

/// The first link protocol whose cards have `replicas_fenced`.
pub(super) const FENCED_SINCE_PROTOCOL: u32 = 2;

/// A card in the layout of release 1.
#[derive(Serialize, Deserialize)]
pub(super) struct Release1Card {
    node: NodeId,
    generation: Generation,
    revision: u32,
    name: String,
    client_address: String,
    version: String,
    disk_full: bool,
    leaving: bool,
}

impl From<Card> for Release1Card {
    fn from(card: Card) -> Release1Card {
        let Card { node, generation, revision, name, client_address, version, disk_full, leaving, .. } = card;
        Release1Card { node, generation, revision, name, client_address, version, disk_full, leaving }
    }
}

impl From<Release1Card> for Card {
    fn from(card: Release1Card) -> Card {
        let Release1Card { node, generation, revision, name, client_address, version, disk_full, leaving } = card;
        Card { node, generation, revision, name, client_address, version, disk_full, replicas_fenced: 0, leaving }
    }
}

/// Decodes a broadcast card of either layout.
pub(super) fn decode_card(bytes: &[u8]) -> Result<Card, postcard::Error> {
    exact(bytes).or_else(|_| exact::<Release1Card>(bytes).map(Card::from))
}

/// Decodes a packet of cards of either layout.
pub(super) fn decode_cards(bytes: &[u8]) -> Result<Vec<Card>, postcard::Error> {
    exact(bytes).or_else(|_| Ok(exact::<Vec<Release1Card>>(bytes)?.into_iter().map(Card::from).collect()))
}

/// Whether release 1 reads this card correctly from a broadcast. It takes `replicas_fenced` for `leaving` and ignores the last byte.
pub(super) fn is_readable_by_release_1(card: &Card) -> bool {
    card.replicas_fenced == u32::from(card.leaving)
}

fn exact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, postcard::Error> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(postcard::Error::DeserializeBadEncoding),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(node: u64, replicas_fenced: u32, leaving: bool) -> Card {
        Card {
            node: NodeId(node << 40),
            generation: Generation(2),
            revision: 5,
            name: format!("n{node}"),
            client_address: "127.0.0.1:7400".into(),
            version: "0.1.0".into(),
            disk_full: true,
            replicas_fenced,
            leaving,
        }
    }

    fn encoded(value: &impl Serialize) -> Vec<u8> {
        postcard::to_stdvec(value).expect("it encodes")
    }

    #[test]
    fn decodes_both_layouts() {
        let cards = vec![card(1, 0, false), card(2, 0, true), card(3, 0, false)];
        let old: Vec<Release1Card> = cards.iter().cloned().map(Release1Card::from).collect();
        assert_eq!(decode_cards(&encoded(&old)), Ok(cards.clone()));
        assert_eq!(decode_cards(&encoded(&cards)), Ok(cards.clone()));
        assert_eq!(decode_card(&encoded(&old[1])), Ok(card(2, 0, true)));
        assert_eq!(decode_card(&encoded(&card(2, 3, true))), Ok(card(2, 3, true)));
    }

    #[test]
    fn knows_which_broadcasts_release_1_misreads() {
        for (replicas_fenced, leaving) in [(0, false), (0, true), (1, false), (1, true), (2, false), (2, true)] {
            let card = card(1, replicas_fenced, leaving);
            let read = postcard::from_bytes::<Release1Card>(&encoded(&card));
            assert_eq!(read.is_ok_and(|read| read.leaving == leaving), is_readable_by_release_1(&card), "{card:?}");
        }
    }
}
