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
    quiescent: bool,
    /// At the leader, where all logs ended at the last check, if the group has been idle since.
    level: Option<LogPosition>,
    /// The epoch and the expiry of the leader's lease.
    led: Option<(Epoch, Instant)>,
}

/// A replica's role at a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader, and all replicas have its whole log, which ends here.
    CaughtUp(LogPosition),
    /// The leader, and some replica is behind.
    Leader,
    /// Not the leader in this epoch.
    Follower(Epoch),
}

impl Quiescence {
    /// Creates the state of an active replica. `lease` is how long a leader's request is valid.
    pub fn new(lease: Duration) -> Quiescence {
        Quiescence { lease, quiescent: false, level: None, led: None }
    }

    /// Whether the replica's timers are off.
    pub fn is_quiescent(&self) -> bool {
        self.quiescent
    }

    /// Whether the leader of `epoch` holds a valid lease, so that no other candidate gets a vote.
    pub fn is_led(&self, now: Instant, epoch: Epoch) -> bool {
        self.led.is_some_and(|(of, until)| of == epoch && now < until)
    }

    /// Records activity in the group, which ends quiescence.
    pub fn wake(&mut self) {
        (self.quiescent, self.level) = (false, None);
    }

    /// Runs the periodic check. Returns the end of the log if the followers should be requested to become quiescent
    /// there.
    pub fn check(&mut self, now: Instant, role: Role) -> Option<LogPosition> {
        match role {
            Role::CaughtUp(end) if self.level == Some(end) => return Some(end),
            Role::CaughtUp(end) => (self.quiescent, self.level) = (false, Some(end)),
            Role::Follower(epoch) if self.is_led(now, epoch) => {}
            Role::Leader | Role::Follower(_) => self.wake(),
        }
        None
    }

    /// At the leader, records that all followers accepted the request that was sent at `requested_at` for `end`. Has no
    /// effect if there has been activity since.
    pub fn agreed(&mut self, requested_at: Instant, end: LogPosition) {
        if self.level == Some(end) {
            self.quiesce(requested_at, end);
        }
    }

    /// Makes the replica quiescent. It must have the leader's whole log, which ends at `end`.
    pub fn quiesce(&mut self, now: Instant, end: LogPosition) {
        (self.quiescent, self.led) = (true, Some((Epoch(end.term), now + self.lease)));
    }
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::*;

    const LEASE: Duration = Duration::from_secs(12);
    const END: LogPosition = LogPosition { term: 3, index: 7 };
    const LATER: LogPosition = LogPosition { term: 3, index: 8 };

    fn quiescent_leader(now: Instant) -> Quiescence {
        let mut leader = Quiescence::new(LEASE);
        assert_eq!(leader.check(now, Role::CaughtUp(END)), None, "it may have been written a moment ago");
        assert_eq!(leader.check(now, Role::CaughtUp(END)), Some(END));
        assert!(!leader.is_quiescent(), "no follower has agreed yet");
        leader.agreed(now, END);
        leader
    }

    #[test]
    fn a_leader_stays_quiescent_while_all_logs_match() {
        let now = testing::origin();
        for (role, request, quiescent) in [
            (Role::CaughtUp(END), Some(END), true),
            (Role::CaughtUp(LATER), None, false),
            (Role::Leader, None, false),
            (Role::Follower(Epoch(4)), None, false),
        ] {
            let mut leader = quiescent_leader(now);
            assert_eq!((leader.check(now, role), leader.is_quiescent()), (request, quiescent), "{role:?}");
        }
    }

    #[test]
    fn activity_during_a_request_keeps_the_leader_active() {
        let now = testing::origin();
        let mut leader = quiescent_leader(now);
        assert_eq!(leader.check(now, Role::CaughtUp(END)), Some(END));
        leader.wake();
        leader.agreed(now, END);
        assert!(!leader.is_quiescent());
        assert!(leader.is_led(now, Epoch(3)), "its heartbeats have not been answered yet");
    }

    #[test]
    fn a_follower_wakes_when_the_lease_expires_or_the_epoch_changes() {
        let began = testing::origin();
        for (after, epoch, quiescent) in [(LEASE / 2, 3, true), (LEASE, 3, false), (Duration::ZERO, 4, false)] {
            let mut follower = Quiescence::new(LEASE);
            let now = began + after;
            follower.quiesce(began, END);
            assert_eq!(follower.check(now, Role::Follower(Epoch(epoch))), None);
            assert_eq!(
                (follower.is_quiescent(), follower.is_led(now, Epoch(epoch))),
                (quiescent, quiescent),
                "{after:?}, {epoch}"
            );
        }
    }
}
