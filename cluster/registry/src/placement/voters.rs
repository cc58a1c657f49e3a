//! Chooses the nodes that vote in the registry's Raft group.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_base::ids::NodeId;

use super::can_survive_zone_loss;

/// The number of registry voters to aim for, however few nodes there are.
pub const VOTERS_MIN: usize = 3;

/// A node as the voter planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterCandidate {
    /// The store ID.
    pub id: NodeId,
    /// Its zone; nodes of one zone fail together.
    pub zone: String,
    /// Whether it is assigned a replica of the registry.
    pub is_member: bool,
    /// Whether it has left, or has been down for too long to wait for.
    pub gone: bool,
    /// Whether it is draining, or an edge node.
    pub draining: bool,
}

impl VoterCandidate {
    /// Whether it is eligible to be a voter.
    fn stays(&self) -> bool {
        !self.gone && !self.draining
    }
}

/// Returns the next set of voters, which adds, removes or replaces one. Returns `None` if no change is needed.
///
/// The target is 3 voters for up to 4 nodes, 5 from 5 nodes, and 7 from 7 if `voters_max` allows, spread over zones. No
/// voter is added unless there are enough nodes for an odd number, because an even number tolerates no more failures
/// than one fewer. A node that is gone stays a voter until another can replace it, because its data still counts. A
/// draining node is removed even without a replacement, as long as another voter remains.
pub fn next_voters(nodes: &[VoterCandidate], voters_max: usize) -> Option<BTreeSet<NodeId>> {
    let present = nodes.iter().filter(|node| node.stays()).count();
    let wanted = if present.is_multiple_of(2) { present.saturating_sub(1) } else { present };
    let wanted = wanted.clamp(VOTERS_MIN, voters_max.max(VOTERS_MIN));
    // Five voters with three in one zone would not survive its loss, while three would.
    let zones = || nodes.iter().filter(|node| node.stays()).map(|node| &node.zone);
    let mut counts = (VOTERS_MIN..=wanted).rev().step_by(2);
    let wanted = counts.find(|count| can_survive_zone_loss(*count, zones())).unwrap_or(wanted);
    let seated: BTreeSet<NodeId> = nodes.iter().filter(|node| node.is_member).map(|node| node.id).collect();
    let mut in_zone: BTreeMap<&str, usize> = BTreeMap::new();
    nodes
        .iter()
        .filter(|node| node.is_member && node.stays())
        .for_each(|node| *in_zone.entry(&node.zone).or_default() += 1);
    let zone_voters = |node: &&VoterCandidate| in_zone.get(node.zone.as_str()).copied().unwrap_or(0);

    let successor =
        nodes.iter().filter(|node| !node.is_member && node.stays()).min_by_key(|node| (zone_voters(node), node.id));
    let gone = nodes.iter().find(|node| node.is_member && node.gone);
    let drained = nodes.iter().find(|node| node.is_member && node.draining && !node.gone);
    let crowded =
        nodes.iter().filter(|node| node.is_member && node.stays()).max_by_key(|node| (zone_voters(node), node.id));
    let (taken, given) = match (gone.or(drained), successor, crowded) {
        (Some(out), _, _) if seated.len() > wanted => (Some(out), None),
        (Some(out), Some(successor), _) => (Some(out), Some(successor)),
        // Two voters tolerate no more failures than one, but they keep a second copy of the data.
        (Some(_), None, Some(_)) if drained.is_some() => (drained, None),
        (None, _, Some(crowded)) if seated.len() > wanted => (Some(crowded), None),
        (_, Some(successor), _) if seated.len() < wanted && present >= wanted => (None, Some(successor)),
        // A zone with at least two more voters than the successor's zone loses one.
        (None, Some(successor), Some(crowded)) if zone_voters(&crowded) > zone_voters(&successor) + 1 => {
            (Some(crowded), Some(successor))
        }
        _ => return None,
    };
    let mut voters = seated;
    taken.map(|node| voters.remove(&node.id));
    voters.extend(given.map(|node| node.id));
    Some(voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses nodes such as `a1+`: node 1 in zone a. The suffix is `+` for a voter, `-` for a voter that is gone, `~`
    /// for a draining voter, and nothing, `x` or `d` for a non-voter that is up, gone or draining.
    fn nodes(text: &str) -> Vec<VoterCandidate> {
        let node = |word: &str| VoterCandidate {
            id: NodeId(word[1..2].parse().expect("a digit")),
            zone: word[..1].to_owned(),
            is_member: word.ends_with(['+', '-', '~']),
            gone: word.ends_with(['-', 'x']),
            draining: word.ends_with(['~', 'd']),
        };
        text.split(' ').map(node).collect()
    }

    #[test]
    fn voters_follow_the_nodes_one_at_a_time() {
        let cases: [(&str, usize, Option<&[u64]>); 24] = [
            ("a1+", 5, None),
            // Two voters are no better than one.
            ("a1+ b2", 5, None),
            ("a1+ a2 b3", 5, Some(&[1, 3])),
            ("a1+ a2 b3+", 5, Some(&[1, 2, 3])),
            ("a1+ b2+ c3+", 5, None),
            ("a1+ b2+ c3+ a4", 5, None),
            ("a1+ b2+ c3+ a4 b5", 5, Some(&[1, 2, 3, 4])),
            ("a1+ b2+ c3+ a4+ b5", 5, Some(&[1, 2, 3, 4, 5])),
            ("a1+ b2+ c3+ a4+ b5+ c6 a7", 5, None),
            ("a1+ b2+ c3+ a4+ b5+ c6 a7", 7, Some(&[1, 2, 3, 4, 5, 6])),
            // A voter that is gone stays if it has no replacement. Otherwise it is replaced, preferably in its own
            // zone.
            ("a1+ b2+ c3-", 5, None),
            ("a1+ b2+ c3- a4 c5", 5, Some(&[1, 2, 5])),
            ("a1+ b2+ c3+ a4+ b5-", 5, Some(&[1, 2, 3, 4])),
            ("a1+ b2+ c3+ a4+ b5x", 5, Some(&[1, 2, 3])),
            ("a1+ b2+ c3+ a4 a5", 5, None),
            // Three in one zone, and a node in another.
            ("a1+ a2+ a3+ b4", 5, Some(&[1, 2, 4])),
            // A draining voter is replaced or just removed, but the last voter stays.
            ("a1+ b2+ c3~ a4 c5", 5, Some(&[1, 2, 5])),
            ("a1+ b2+ c3~ a4d", 5, Some(&[1, 2])),
            ("a1+ b2+ c3d", 5, None),
            ("a1+ b2+ c3d a4", 5, Some(&[1, 2, 4])),
            ("a1+ b2~", 5, Some(&[1])),
            ("a1~ b2~", 5, None),
            ("a1+ b2- c3~", 5, Some(&[1, 2])),
            ("a1+ b2+ c3+ a4+ b5~", 5, Some(&[1, 2, 3, 4])),
        ];
        for (before, most, after) in cases {
            let after = after.map(|ids| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>());
            assert_eq!(next_voters(&nodes(before), most), after, "{before}, at most {most}");
        }
    }

    #[test]
    fn changes_come_to_an_end() {
        let mut candidates = nodes("a1+ a2+ a3+ b4 b5 c6 c7x");
        for _ in 0..10 {
            let Some(voters) = next_voters(&candidates, 5) else { break };
            candidates.iter_mut().for_each(|node| node.is_member = voters.contains(&node.id));
        }
        assert_eq!(next_voters(&candidates, 5), None);
        let seated = |zone: &str| candidates.iter().filter(|node| node.is_member && node.zone == zone).count();
        assert_eq!((seated("a"), seated("b"), seated("c")), (2, 2, 1));
    }
}
