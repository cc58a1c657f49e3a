//! Stripes divide a lane's traffic to one peer among several tasks and connections, so that it can use many cores (ADR 050).
//!
//! The sender chooses the number of stripes, from its own threads. It never changes while the process runs, so the requests of one
//! Raft group stay in order. The receiver serves any number.

use weft_cluster_base::ids::RaftGroup;
use weft_host::Workers;
use weft_host::threads::Threads;

use super::Lane;
use super::peers::Link;

/// The maximum number of stripes that follow the Raft threads.
const RAFT_STRIPES_MAX: usize = 64;
/// The maximum number of stripes that follow the client workers. Each can keep one of them busy.
const CLIENT_STRIPES_MAX: usize = 16;

/// One ordered part of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stripe {
    pub(super) lane: Lane,
    pub(super) index: u8,
}

impl Stripe {
    pub(super) fn first(lane: Lane) -> Stripe {
        Stripe { lane, index: 0 }
    }

    /// Returns the stripe that carries this one's requests on `link`.
    pub(super) fn on(self, link: &Link) -> Stripe {
        if link.has_stripes() { self } else { Stripe::first(self.lane) }
    }

    /// The threads that write this node's requests, and read the responses.
    pub(super) fn client_workers(self) -> Workers {
        match self.lane {
            // Forwarded publishes begin and end on the client workers.
            Lane::Publish => Workers::Clients,
            _ => self.server_workers(),
        }
    }

    /// The threads that serve a peer. Client traffic must not delay the messages that nodes wait for.
    pub(super) fn server_workers(self) -> Workers {
        match self.lane {
            Lane::Control | Lane::Gossip => Workers::Core,
            // If both nodes have as many Raft threads, this is the thread of the stripe's groups.
            Lane::Raft | Lane::Publish => Workers::Lane(self.index.into()),
            Lane::Deliver | Lane::Call | Lane::Bulk => Workers::Clients,
        }
    }
}

/// The numbers of stripes that this node sends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct StripeCounts {
    raft: usize,
    clients: usize,
}

impl StripeCounts {
    pub(super) fn new(threads: Threads) -> StripeCounts {
        StripeCounts {
            raft: threads.lanes.clamp(1, RAFT_STRIPES_MAX),
            clients: threads.workers.clamp(1, CLIENT_STRIPES_MAX),
        }
    }

    /// The stripes of a lane's requests.
    pub(super) fn of_requests(self, lane: Lane) -> usize {
        match lane {
            Lane::Raft | Lane::Publish => self.raft,
            Lane::Call => self.clients,
            Lane::Control | Lane::Gossip | Lane::Deliver | Lane::Bulk => 1,
        }
    }

    /// The stripes of a lane's dedicated streams.
    pub(super) fn of_streams(self) -> usize {
        self.clients
    }

    pub(super) fn of_group(self, lane: Lane, group: RaftGroup) -> Stripe {
        Stripe { lane, index: (group.0 % self.of_requests(lane) as u64) as u8 }
    }
}
