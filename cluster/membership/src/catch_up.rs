//! Decides whether a replica is in sync with its leader, from what the replica itself observes.
//!
//! Every message of a leader carries its commit index. The replica chases that index in rounds, and is in sync while each round
//! ends within [`LAG_MAX`]. Lag is measured in time and not in entries, so the rate and size of the writes do not matter, and a replica
//! under constant load is in sync although it never has the latest entry.
//!
//! Source: Ongaro's thesis, section 4.2.1, which uses such rounds before a new server may vote.

use std::time::{Duration, Instant};

/// A replica is in sync if it applies each commit within this time of learning about it.
pub const LAG_MAX: Duration = Duration::from_secs(2);
/// After an interruption, messages are ignored for this long, because they may have been queued since before it.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// The last message from a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderContact {
    /// When it arrived.
    pub at: Instant,
    /// The leader's commit index.
    pub commit: u64,
}

/// A sample of a running replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The index of the last applied entry.
    pub applied: u64,
    /// `None` if no leader has made contact since the replica started. A leader is always in contact with itself.
    pub contact: Option<LeaderContact>,
    /// The time between the leader's heartbeats.
    pub heartbeat: Duration,
}

/// A replica's position relative to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    InSync,
    /// It has yet to apply this many committed entries.
    Behind(u64),
    /// It has no recent message from a leader, so its lag is unknown.
    NoLeader,
}

/// Follows the progress of one replica.
#[derive(Debug, Default)]
pub struct CatchUp {
    /// The commit that the current round must reach.
    round: Option<LeaderContact>,
    is_in_sync: bool,
    has_been_in_sync: bool,
    /// Earlier contacts are ignored.
    trusted_from: Option<Instant>,
}

impl CatchUp {
    /// Records that the replica may have missed messages, because its leader was unreachable or its process was paused. It is out of
    /// sync until it has reached a commit that it learns of afterwards.
    pub fn interrupt(&mut self, now: Instant) {
        // A replica that has just started has no old messages, and must not be delayed while its node meets its peers.
        if self.has_been_in_sync {
            self.round = None;
            self.is_in_sync = false;
            self.trusted_from = Some(now + SETTLE_TIME);
        }
    }

    /// Takes a sample, and returns the replica's state.
    pub fn observe(&mut self, now: Instant, progress: ReplicaProgress) -> SyncState {
        // An append counts as a heartbeat, so the next heartbeat can take two intervals.
        let silence_max = 2 * progress.heartbeat + LAG_MAX;
        let is_current = |contact: &LeaderContact| {
            now <= contact.at + silence_max && self.trusted_from.is_none_or(|from| contact.at >= from)
        };
        let Some(contact) = progress.contact.filter(is_current) else {
            self.round = None;
            self.is_in_sync = false;
            return SyncState::NoLeader;
        };

        let round = *self.round.get_or_insert(contact);
        if progress.applied >= contact.commit {
            self.round = None;
            self.is_in_sync = true;
        } else if progress.applied >= round.commit {
            self.round = Some(contact);
            self.is_in_sync = now <= round.at + LAG_MAX;
        } else if now > round.at + LAG_MAX {
            self.is_in_sync = false;
        }
        self.has_been_in_sync |= self.is_in_sync;
        if self.is_in_sync { SyncState::InSync } else { SyncState::Behind(contact.commit - progress.applied) }
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing::origin;

    use super::SyncState::{Behind, InSync, NoLeader};
    use super::*;

    struct Replica {
        start: Instant,
        catch_up: CatchUp,
    }

    impl Replica {
        fn new() -> Replica {
            Replica { start: origin(), catch_up: CatchUp::default() }
        }

        fn at(&self, ms: u64) -> Instant {
            self.start + Duration::from_millis(ms)
        }

        /// `contact` is the time of the leader's last message, and its commit index.
        fn observe(&mut self, now_ms: u64, applied: u64, contact: Option<(u64, u64)>) -> SyncState {
            let contact = contact.map(|(ms, commit)| LeaderContact { at: self.at(ms), commit });
            let progress = ReplicaProgress { applied, contact, heartbeat: Duration::from_secs(2) };
            self.catch_up.observe(self.at(now_ms), progress)
        }
    }

    #[test]
    fn a_restarted_replica_is_in_sync_after_a_short_round() {
        let mut replica = Replica::new();
        assert_eq!(replica.observe(0, 10, None), NoLeader);
        assert_eq!(replica.observe(100, 10, Some((100, 900))), Behind(890));
        assert_eq!(replica.observe(9_000, 900, Some((9_000, 1_500))), Behind(600), "that round took 9 s");
        assert_eq!(replica.observe(10_000, 1_499, Some((10_000, 1_600))), Behind(101));
        assert_eq!(replica.observe(10_500, 1_500, Some((10_500, 1_650))), InSync);
    }

    #[test]
    fn constant_load_does_not_matter_at_any_rate() {
        for entries_per_ms in [1, 1_000] {
            let mut replica = Replica::new();
            for now in (1_000..60_000).step_by(100) {
                let state = replica.observe(now, (now - 800) * entries_per_ms, Some((now, now * entries_per_ms)));
                assert_eq!(state == InSync, now >= 1_800, "{state:?} at {now} ms");
            }
        }
    }

    #[test]
    fn a_stranded_replica_falls_out_of_sync_although_heartbeats_arrive() {
        let mut replica = Replica::new();
        assert_eq!(replica.observe(0, 10, Some((0, 10))), InSync);
        assert_eq!(replica.observe(2_900, 10, Some((1_000, 11))), InSync);
        assert_eq!(replica.observe(3_100, 10, Some((3_000, 11))), Behind(1));
    }

    #[test]
    fn a_replica_without_messages_does_not_know_its_lag() {
        let mut replica = Replica::new();
        assert_eq!(replica.observe(6_000, 10, Some((0, 10))), InSync);
        assert_eq!(replica.observe(6_001, 10, Some((0, 10))), NoLeader);
    }

    #[test]
    fn messages_from_before_an_interruption_prove_nothing() {
        let mut replica = Replica::new();
        assert_eq!(replica.observe(0, 10, Some((0, 10))), InSync);
        replica.catch_up.interrupt(replica.at(3_000));
        assert_eq!(replica.observe(3_100, 11, Some((3_050, 11))), NoLeader);
        assert_eq!(replica.observe(3_600, 20, Some((3_550, 500))), Behind(480));
        assert_eq!(replica.observe(4_000, 500, Some((3_950, 500))), InSync);
    }
}
