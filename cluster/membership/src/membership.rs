//! Gossip membership (SWIM): node identities, protocol settings, and which nodes count as down.
//!
//! The protocol itself is implemented by foca, which the node's gossip task drives.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams, State};
use weft_cluster_base::ids::{Generation, NodeId};

/// The largest SWIM packet. With a one-byte prefix, it fits a QUIC datagram at the minimum MTU of 1,200 bytes.
pub const PACKET_BYTES_MAX: usize = 1_150;
/// How often each node retransmits an update.
const TRANSMISSIONS_MAX: u8 = 10;
/// The number of members that retry an unanswered probe.
const INDIRECT_PROBES: usize = 3;
/// The number of members that each gossip round is sent to.
const GOSSIP_FANOUT: usize = 3;

/// A node as SWIM names it. A start with a newer generation, or a renewal after it was declared down by
/// mistake (`bump`), replaces the older identity at the same address.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    /// The store ID, or 0 in the placeholder for a seed whose node is not known yet.
    pub node: NodeId,
    /// Its peer address. Seeds are matched by it.
    pub address: SocketAddr,
    /// Its zone.
    pub zone: String,
    /// Increases with each of its starts.
    pub generation: Generation,
    /// Increases when it learns that it was wrongly declared down.
    pub bump: u32,
}

impl Identity {
    /// Returns a placeholder for the unknown node at `address`, to announce to.
    pub fn seed(address: SocketAddr) -> Self {
        Identity { node: NodeId(0), address, zone: String::new(), generation: Generation(0), bump: 0 }
    }

    /// Orders the identities of one node. The greater wins.
    fn age(&self) -> (Generation, u32) {
        (self.generation, self.bump)
    }
}

impl foca::Identity for Identity {
    type Addr = SocketAddr;

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn renew(&self) -> Option<Self> {
        Some(Identity { bump: self.bump.wrapping_add(1), ..self.clone() })
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        if self.node == other.node {
            return self.age() > other.age();
        }
        // A different data directory has the address, and generations of different directories are not comparable. Only
        // the live node renews itself, so `bump` eventually wins. Ties need only an order that is the same on all
        // nodes.
        let bid = |it: &Self| (it.bump, it.generation, it.node);
        bid(self) > bid(other)
    }
}

/// The configurable SWIM times. The other settings are fixed.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// How often a member is probed.
    pub probe_period: Duration,
    /// How long a direct probe may take.
    pub probe_timeout: Duration,
    /// How long a suspected member has to refute the suspicion.
    pub suspect_to_down: Duration,
    /// How often updates are gossiped.
    pub gossip_period: Duration,
    /// How often a member is queried for the members that it knows.
    pub announce_period: Duration,
    /// How often members that are down are contacted.
    pub announce_to_down_period: Duration,
    /// How long a member that is down is remembered.
    pub forget_down_after: Duration,
}

/// Returns SWIM's settings. Without `notify_down_members`, periodic gossip and announcements to members that are down,
/// membership never recovers from a network partition. With them it took 1.2 to 7.3 s in simulation.
pub fn config(timing: &Timing) -> Config {
    let some = |count| NonZeroUsize::new(count).expect("a constant above 0");
    let every = |frequency, count| Some(PeriodicParams { frequency, num_members: some(count) });
    Config {
        probe_period: timing.probe_period,
        probe_rtt: timing.probe_timeout,
        num_indirect_probes: some(INDIRECT_PROBES),
        max_transmissions: NonZeroU8::new(TRANSMISSIONS_MAX).expect("a constant above 0"),
        suspect_to_down_after: timing.suspect_to_down,
        remove_down_after: Some(timing.forget_down_after),
        max_packet_size: some(PACKET_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: every(timing.announce_period, 1),
        periodic_announce_to_down_members: every(timing.announce_to_down_period, 2),
        periodic_gossip: every(timing.gossip_period, GOSSIP_FANOUT),
    }
}

/// A node's status according to SWIM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipStatus {
    /// The newest identity known.
    pub identity: Identity,
    /// Suspected members count as up, because they can still refute the suspicion.
    pub up: bool,
}

/// Returns one status per node. A node that has moved may also be known at its old address. Its newest identity counts,
/// and among equals the one that is up.
pub fn statuses<'a>(known: impl Iterator<Item = &'a foca::Member<Identity>>) -> BTreeMap<NodeId, GossipStatus> {
    let mut newest: BTreeMap<NodeId, GossipStatus> = BTreeMap::new();
    for member in known.filter(|member| member.id().node != NodeId(0)) {
        let found = GossipStatus { identity: member.id().clone(), up: member.state() != State::Down };
        let rank = |standing: &GossipStatus| (standing.identity.age(), standing.up, standing.identity.address);
        match newest.get_mut(&found.identity.node) {
            Some(have) if rank(have) >= rank(&found) => {}
            Some(have) => *have = found,
            None => drop(newest.insert(found.identity.node, found)),
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use foca::{Identity as _, Member};

    use super::*;

    fn identity(node: u64, port: u16, generation: u64, bump: u32) -> Identity {
        Identity {
            node: NodeId(node),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            zone: "a".into(),
            generation: Generation(generation),
            bump,
        }
    }

    #[test]
    fn newer_identity_wins_its_address() {
        assert!(identity(1, 1, 2, 0).win_addr_conflict(&identity(1, 1, 1, 9)));
        assert!(identity(1, 1, 2, 1).win_addr_conflict(&identity(1, 1, 2, 0)));
        assert!(!identity(1, 1, 2, 1).win_addr_conflict(&identity(1, 1, 2, 1)));
        assert!(identity(2, 1, 2, 1).win_addr_conflict(&identity(1, 1, 2, 1)));
        let renewed = identity(1, 1, 2, 0).renew().expect("identities renew");
        assert!(renewed.win_addr_conflict(&identity(1, 1, 2, 0)));
    }

    #[test]
    fn a_new_data_directory_wins_an_old_address() {
        let former = identity(9, 1, 40, 2);
        let mut new = identity(3, 1, 1, 0);
        let mut renewals = 0;
        while !new.win_addr_conflict(&former) {
            assert!(former.win_addr_conflict(&new), "one of them wins");
            new = new.renew().expect("identities renew");
            renewals += 1;
        }
        assert!(renewals <= 3 && !former.win_addr_conflict(&new), "{renewals}");
        assert!(identity(1, 1, 1, 0).win_addr_conflict(&Identity::seed(new.address)));
    }

    #[test]
    fn a_node_that_moved_is_listed_once() {
        let known = [Member::down(identity(1, 1, 1, 0)), Member::alive(identity(1, 2, 2, 0))];
        let standings = statuses(known.iter());
        assert_eq!(standings.len(), 1);
        assert_eq!(standings[&NodeId(1)], GossipStatus { identity: identity(1, 2, 2, 0), up: true });
    }

    #[test]
    fn the_newest_counts_even_if_it_is_down() {
        let known = [Member::alive(identity(1, 1, 1, 0)), Member::down(identity(1, 2, 2, 0))];
        assert!(!statuses(known.iter())[&NodeId(1)].up);
        assert!(statuses([Member::alive(Identity::seed(([127, 0, 0, 1], 1).into()))].iter()).is_empty());
    }
}
