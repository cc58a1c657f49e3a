//! Quiescence: a Raft group in which nothing happens has no timers and no heartbeats.
//!
//! Once for each heartbeat a node looks at its replicas. A leader whose followers have had all of its log since the last look asks
//! them to sleep: one message to each node, for all its groups. It sleeps too when all have agreed, and asks again with each look.
//! That message is a lease in place of the heartbeats. While it lasts, a replica votes for no other; when it is over, the replica
//! wakes and Raft's own election follows. Safety rests on none of this: a replica that sleeps only has no timer.
//!
//! Source: docs/adr/014-quiescence.md.

use std::time::{Duration, Instant};

use weft_cluster_base::ids::{Epoch, LogPosition};

/// Whether one replica sleeps, and on whose word.
#[derive(Debug)]
pub struct Quiescence {
    lease: Duration,
    asleep: bool,
    /// At the leader: where all logs ended at the last look, if nothing has happened since.
    level: Option<LogPosition>,
    /// The leader of this epoch is known to lead until then.
    led: Option<(Epoch, Instant)>,
}

/// What a replica is at a look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It leads, and all replicas have its whole log, which ends here.
    Level(LogPosition),
    /// It leads, and some replica lacks something.
    Leader,
    /// It does not lead in this epoch.
    Follower(Epoch),
}

impl Quiescence {
    /// A replica that is awake. `lease`: for how long a leader's word holds.
    pub fn new(lease: Duration) -> Quiescence {
        Quiescence { lease, asleep: false, level: None, led: None }
    }

    /// Whether the replica's timers are off.
    pub fn is_asleep(&self) -> bool {
        self.asleep
    }

    /// Whether the leader of `epoch` has asked for sleep so lately that nobody else gets a vote.
    pub fn is_led(&self, now: Instant, epoch: Epoch) -> bool {
        self.led.is_some_and(|(of, until)| of == epoch && now < until)
    }

    /// Something happens in the group.
    pub fn stir(&mut self) {
        (self.asleep, self.level) = (false, None);
    }

    /// A look at the replica. Returns where its log ends, if its followers are to be asked to sleep there.
    pub fn look(&mut self, now: Instant, role: Role) -> Option<LogPosition> {
        match role {
            Role::Level(end) if self.level == Some(end) => return Some(end),
            Role::Level(end) => (self.asleep, self.level) = (false, Some(end)),
            Role::Follower(epoch) if self.is_led(now, epoch) => {}
            Role::Leader | Role::Follower(_) => self.stir(),
        }
        None
    }

    /// At the leader: all followers sleep at `end`, as they were asked at `asked`. What has happened since keeps it awake.
    pub fn agreed(&mut self, asked: Instant, end: LogPosition) {
        if self.level == Some(end) {
            self.sleep(asked, end);
        }
    }

    /// The replica has the log of its leader up to `end`, and that is all of it.
    pub fn sleep(&mut self, now: Instant, end: LogPosition) {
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

    fn sleeping_leader(now: Instant) -> Quiescence {
        let mut leader = Quiescence::new(LEASE);
        assert_eq!(leader.look(now, Role::Level(END)), None, "it may have been written a moment ago");
        assert_eq!(leader.look(now, Role::Level(END)), Some(END));
        assert!(!leader.is_asleep(), "nobody has agreed yet");
        leader.agreed(now, END);
        leader
    }

    #[test]
    fn a_leader_sleeps_as_long_as_all_have_the_same_log() {
        let now = testing::origin();
        for (role, asks, asleep) in [
            (Role::Level(END), Some(END), true),
            (Role::Level(LATER), None, false),
            (Role::Leader, None, false),
            (Role::Follower(Epoch(4)), None, false),
        ] {
            let mut leader = sleeping_leader(now);
            assert_eq!((leader.look(now, role), leader.is_asleep()), (asks, asleep), "{role:?}");
        }
    }

    #[test]
    fn what_happens_while_followers_are_asked_keeps_the_leader_awake() {
        let now = testing::origin();
        let mut leader = sleeping_leader(now);
        assert_eq!(leader.look(now, Role::Level(END)), Some(END));
        leader.stir();
        leader.agreed(now, END);
        assert!(!leader.is_asleep());
        assert!(leader.is_led(now, Epoch(3)), "its heartbeats have not been answered yet");
    }

    #[test]
    fn a_follower_wakes_when_the_word_of_its_leader_is_old_or_another_leads() {
        let began = testing::origin();
        for (after, epoch, asleep) in [(LEASE / 2, 3, true), (LEASE, 3, false), (Duration::ZERO, 4, false)] {
            let mut follower = Quiescence::new(LEASE);
            let now = began + after;
            follower.sleep(began, END);
            assert_eq!(follower.look(now, Role::Follower(Epoch(epoch))), None);
            assert_eq!(
                (follower.is_asleep(), follower.is_led(now, Epoch(epoch))),
                (asleep, asleep),
                "{after:?}, {epoch}"
            );
        }
    }
}
