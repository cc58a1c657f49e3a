//! Quiescence: an idle Raft group has no timers and sends no heartbeats.
//!
//! A node checks its replicas once per heartbeat interval. A leader whose followers have had its whole log since the
//! last check requests them to become quiescent, with one message per node for all its groups. It becomes quiescent
//! itself when all have agreed, and repeats the request with each check.
//!
//! The request is a lease that replaces the heartbeats. While it lasts, a replica votes for no other candidate. When it
//! expires, the replica wakes and a normal Raft election follows. Safety does not depend on any of this: a quiescent
//! replica merely has no timer.
//!
//! Source: docs/adr/014-quiescence.md.

use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Epoch, LogPosition};

/// The quiescence state of one replica.
#[derive(Debug)]
pub struct Quiescence {
    lease: Duration,
    asleep/*=>quiescent*/: bool,
    /// At the leader, where all logs ended at the last check, if the group has been idle since.
    level: Option<LogPosition>,
    /// The epoch and the expiry of the leader's lease.
    led: Option<(Epoch, Instant)>,
}

/// A replica's role at a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader, and all replicas have its whole log, which ends here.
    Level/*=>CaughtUp*/(LogPosition),
    /// The leader, and some replica is behind.
    Leader,
    /// Not the leader in this epoch.
    Follower(Epoch),
}

impl Quiescence {
    /// Creates the state of an active replica. `lease` is how long a leader's request is valid.
    pub fn new(lease: Duration) -> Quiescence {
        Quiescence { lease, asleep: false, level: None, led: None }
    }

    /// Whether the replica's timers are off.
    pub fn is_asleep/*=>is_quiescent*/(&self) -> bool {
        self.asleep
    }

    /// Whether the leader of `epoch` holds a valid lease, so that no other candidate gets a vote.
    pub fn is_led(&self, now: Instant, epoch: Epoch) -> bool {
        self.led.is_some_and(|(of, until)| of == epoch && now < until)
    }

    /// Records activity in the group, which ends quiescence.
    pub fn stir/*=>wake*/(&mut self) {
        (self.asleep, self.level) = (false, None);
    }

    /// Runs the periodic check. Returns the end of the log if the followers should be requested to become quiescent
    /// there.
    pub fn look/*=>check*/(&mut self, now: Instant, role: Role) -> Option<LogPosition> {
        match role {
            Role::Level(end) if self.level == Some(end) => return Some(end),
            Role::Level(end) => (self.asleep, self.level) = (false, Some(end)),
            Role::Follower(epoch) if self.is_led(now, epoch) => {}
            Role::Leader | Role::Follower(_) => self.stir(),
        }
        None
    }

    /// At the leader, records that all followers accepted the request that was sent at `requested_at` for `end`. Has no
    /// effect if there has been activity since.
    pub fn agreed(&mut self, requested_at: Instant, end: LogPosition) {
        if self.level == Some(end) {
            self.sleep(requested_at, end);
        }
    }

    /// Makes the replica quiescent. It must have the leader's whole log, which ends at `end`.
    pub fn sleep/*=>quiesce*/(&mut self, now: Instant, end: LogPosition) {
        (self.asleep, self.led) = (true, Some((Epoch(end.term), now + self.lease)));
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::*;

    const LEASE: Duration = Duration::from_secs(12);
    const END: LogPosition = LogPosition { term: 3, index: 7 };
    const LATER: LogPosition = LogPosition { term: 3, index: 8 };

    fn sleeping_leader/*=>quiescent_leader*/(now: Instant) -> Quiescence {
        let mut leader = Quiescence::new(LEASE);
        assert_eq!(leader.look(now, Role::Level(END)), None, "it may have been written a moment ago");
        assert_eq!(leader.look(now, Role::Level(END)), Some(END));
        assert!(!leader.is_asleep(), "no follower has agreed yet");
        leader.agreed(now, END);
        leader
    }

    #[test]
    fn a_leader_stays_quiescent_while_all_logs_match() {
        let now = testing::origin();
        for (role, request, quiescent) in [
            (Role::Level(END), Some(END), true),
            (Role::Level(LATER), None, false),
            (Role::Leader, None, false),
            (Role::Follower(Epoch(4)), None, false),
        ] {
            let mut leader = sleeping_leader(now);
            assert_eq!((leader.look(now, role), leader.is_asleep()), (request, quiescent), "{role:?}");
        }
    }

    #[test]
    fn activity_during_a_request_keeps_the_leader_active() {
        let now = testing::origin();
        let mut leader = sleeping_leader(now);
        assert_eq!(leader.look(now, Role::Level(END)), Some(END));
        leader.stir();
        leader.agreed(now, END);
        assert!(!leader.is_asleep());
        assert!(leader.is_led(now, Epoch(3)), "its heartbeats have not been answered yet");
    }

    #[test]
    fn a_follower_wakes_when_the_lease_expires_or_the_epoch_changes() {
        let began = testing::origin();
        for (after, epoch, quiescent) in [(LEASE / 2, 3, true), (LEASE, 3, false), (Duration::ZERO, 4, false)] {
            let mut follower = Quiescence::new(LEASE);
            let now = began + after;
            follower.sleep(began, END);
            assert_eq!(follower.look(now, Role::Follower(Epoch(epoch))), None);
            assert_eq!(
                (follower.is_asleep(), follower.is_led(now, Epoch(epoch))),
                (quiescent, quiescent),
                "{after:?}, {epoch}"
            );
        }
    }
}
