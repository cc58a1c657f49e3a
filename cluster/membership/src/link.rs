//! Failure detection on a link (a peer connection): when the peer is pinged, suspect, or dead.
//!
//! A silent peer gets pings that QUIC itself acknowledges, and becomes suspect if the silence lasts. If there is
//! evidence of death (its TCP liveness connection closed, or another node declared it dead), it is probed: its process
//! must respond immediately, or it is dead. A stall of this node never counts against a peer, whose packets may still
//! be waiting to be read.

use std::time::{Duration, Instant};

use weft_cluster_base::ids::Generation;

/// The number of pings in a probe.
const PROBE_PINGS: u32 = 3;
/// The time between a probe's pings, and the minimum wait after the last.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// If checks are this many periods apart, this node has stalled, and the silence is not the peer's fault.
const STALL_TURNS: u32 = 3;
/// All links are checked together, so some checks are slightly early. Timeouts tolerate one part in this many of a
/// period.
const EARLY_PART: u32 = 10;
/// A retired link is closed once it has been idle for this long.
const RETIRED_LINGER: Duration = Duration::from_secs(1);

/// A peer's status according to one link. It is local to this node, and reversible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The peer is responding.
    Up,
    /// Silent for `link.suspect_after`: send nothing new there.
    Suspect,
    /// The peer failed a probe, announced its shutdown, or has restarted.
    Dead,
}

impl Verdict {
    /// Returns a peer's status after its only link has closed. `dead` is whether it was already declared dead.
    pub fn after(end: LinkEnd, dead: bool) -> Verdict {
        match end {
            LinkEnd::Stopped | LinkEnd::Reset => Verdict::Dead,
            LinkEnd::Lost if dead => Verdict::Dead,
            LinkEnd::Lost => Verdict::Suspect,
        }
    }

    /// Whether this status changes the `known` one. A status of an earlier generation never does.
    pub fn is_news(self, generation: Generation, known: Option<(Generation, Verdict)>) -> bool {
        known.is_none_or(|(newest, verdict)| newest < generation || newest == generation && verdict != self)
    }
}

/// How a link was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEnd {
    /// The peer announced its shutdown.
    Stopped,
    /// A stateless reset. It needs the secret in the peer's data directory, so it proves that a later process is
    /// running.
    Reset,
    /// In any other way.
    Lost,
}

/// An input to [`Liveness::handle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The periodic check, at the deadline or earlier.
    Check(LinkSample),
    /// The peer may be dead: another node declared it so, or its TCP liveness connection closed. Follow with `Check`
    /// immediately.
    Probe,
    /// The peer has answered the probe with this number.
    Answered(u64),
}

/// A link's counters and state at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkSample {
    /// Datagrams received so far.
    pub datagrams: u64,
    /// The measured round-trip time.
    pub rtt: Duration,
    /// The peer's current status, which another link may have set.
    pub status: Verdict,
    /// Whether the link is retired. A retired link does not determine the peer's status.
    pub retired: bool,
    /// Whether the link has no traffic.
    pub idle: bool,
    /// Whether no request is waiting for the peer.
    pub calm: bool,
}

/// An action for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a ping that only QUIC acknowledges.
    Ping,
    /// Send a ping that the peer must answer with this number.
    Probe(u64),
    /// Set the peer's status.
    SetVerdict(Verdict),
    /// Stop using the link for new traffic, at both ends.
    Retire,
    /// Close the link.
    Close(CloseReason),
}

/// Why a link is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// No ping of a probe was answered.
    Dead,
    /// The link is retired and idle.
    Retired,
}

/// The failure detector of one link.
#[derive(Debug)]
pub struct Liveness {
    turn: Duration,
    ping_after: Duration,
    suspect_after: Duration,
    /// For an on-demand link, the idle time after which it is retired.
    unused_after: Option<Duration>,
    /// The factor by which timeouts are stretched while no request waits for the peer.
    calm_pace: u32,
    /// The factor in effect at the last check.
    pace: u32,
    received_at: Instant,
    pinged_at: Instant,
    checked_at: Instant,
    datagrams: u64,
    retired: bool,
    idle_since: Option<Instant>,
    probe: Option<Probe>,
    probes: u64,
}

#[derive(Debug)]
struct Probe {
    number: u64,
    sent: u32,
    next_at: Instant,
}

impl Liveness {
    /// Starts monitoring a link. The peer is pinged after `ping_after` of silence, and is suspect after
    /// `suspect_after`.
    pub fn new(now: Instant, ping_after: Duration, suspect_after: Duration, retired: bool) -> Liveness {
        Liveness {
            turn: ping_after / 2,
            ping_after,
            suspect_after,
            unused_after: None,
            calm_pace: 1,
            pace: 1,
            received_at: now,
            pinged_at: now,
            checked_at: now,
            datagrams: 0,
            retired,
            idle_since: None,
            probe: None,
            probes: 0,
        }
    }

    /// Makes this an on-demand link, which is retired after being idle for `unused_after`. While no request waits for
    /// the peer, timeouts are multiplied by `calm_pace`, which is at least 1.
    pub fn on_demand(self, unused_after: Duration, calm_pace: u32) -> Liveness {
        Liveness { unused_after: Some(unused_after), calm_pace: calm_pace.max(1), ..self }
    }

    /// Processes one input and appends the resulting actions to `effects`.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Check(sample) => self.check(now, sample, effects),
            Input::Probe => self.begin_probe(now),
            Input::Answered(number) => self.probe = self.probe.take().filter(|probe| probe.number != number),
        }
    }

    /// Returns the time by which `Input::Check` is needed.
    pub fn next_deadline(&self) -> Instant {
        let turn = self.checked_at + self.turn * self.pace;
        self.probe.as_ref().map_or(turn, |probe| probe.next_at.min(turn))
    }

    /// Starts a probe, unless one is in progress.
    fn begin_probe(&mut self, now: Instant) {
        if self.probe.is_none() {
            self.probes += 1;
            self.probe = Some(Probe { number: self.probes, sent: 0, next_at: now });
        }
    }

    fn check(&mut self, now: Instant, sample: LinkSample, effects: &mut Vec<Effect>) {
        if now > self.checked_at + self.turn * self.pace * STALL_TURNS {
            // This node has stalled, and the peer's packets may not have been read yet.
            self.received_at = now;
            if let Some(probe) = &mut self.probe {
                (probe.sent, probe.next_at) = (0, now);
            }
        }
        self.checked_at = now;
        let pace = if sample.calm && !sample.retired { self.calm_pace } else { 1 };
        if std::mem::replace(&mut self.pace, pace) > pace {
            // The timeouts become shorter, so the earlier silence must not count against them.
            self.received_at = now;
        }
        let set = |verdict: Verdict| (!sample.retired).then_some(Effect::SetVerdict(verdict));
        if sample.datagrams != self.datagrams {
            (self.datagrams, self.received_at) = (sample.datagrams, now);
            // What arrived while this link was retired may be older than the failure of the link that it replaces.
            if sample.status != Verdict::Up && !self.retired {
                effects.extend(set(Verdict::Up));
            }
        }
        match self.next_ping(now, sample.rtt) {
            Some(Ping::Next(number)) => effects.push(Effect::Probe(number)),
            Some(Ping::Over) => {
                effects.extend(set(Verdict::Dead));
                effects.push(Effect::Close(CloseReason::Dead));
                return;
            }
            None => {}
        }
        let early = self.turn / EARLY_PART;
        let silence = now - self.received_at + early;
        if silence >= self.suspect_after * pace && sample.status == Verdict::Up {
            effects.extend(set(Verdict::Suspect));
        }
        if silence >= self.ping_after * pace && now - self.pinged_at + early >= self.ping_after * pace {
            self.pinged_at = now;
            effects.push(Effect::Ping);
        }
        self.retire(now, sample, effects);
    }

    fn next_ping(&mut self, now: Instant, rtt: Duration) -> Option<Ping> {
        let probe = self.probe.as_mut().filter(|probe| now >= probe.next_at)?;
        if probe.sent == PROBE_PINGS {
            self.probe = None;
            return Some(Ping::Over);
        }
        probe.sent += 1;
        // The last ping gets time for a response.
        let last = probe.sent == PROBE_PINGS;
        probe.next_at = now + if last { PROBE_INTERVAL.max(rtt * 2) } else { PROBE_INTERVAL };
        Some(Ping::Next(probe.number))
    }

    fn retire(&mut self, now: Instant, sample: LinkSample, effects: &mut Vec<Effect>) {
        let was_retired = std::mem::replace(&mut self.retired, sample.retired);
        if was_retired != sample.retired || !sample.idle {
            self.idle_since = None;
        }
        let after = if sample.retired { Some(RETIRED_LINGER) } else { self.unused_after };
        if let Some(after) = after.filter(|_| sample.idle)
            && now - *self.idle_since.get_or_insert(now) >= after
        {
            effects.push(if sample.retired { Effect::Close(CloseReason::Retired) } else { Effect::Retire });
        }
    }
}

/// The next step of a probe.
enum Ping {
    Next(u64),
    Over,
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::Effect::{Close, Ping, Probe, SetVerdict};
    use super::Verdict::{Dead, Suspect, Up};
    use super::*;

    /// The input in a row of a test table.
    enum Event {
        /// A check, with this total of received datagrams.
        See(u64),
        /// A check of a retired link, and whether it is idle.
        Retired(u64, bool),
        ProbeRequested,
        Answered(u64),
        /// Another link sets the peer's status.
        OtherLink(Verdict),
    }
    use Event::{Answered, OtherLink, ProbeRequested, Retired, See};

    fn status_after(status: Verdict, effects: &[Effect]) -> Verdict {
        effects.iter().fold(status, |status, effect| if let SetVerdict(new) = effect { *new } else { status })
    }

    /// Runs a table of times in milliseconds, inputs and expected effects.
    fn play(case: &str, table: &[(u64, Event, &[Effect])]) {
        let start = testing::origin();
        let mut liveness = Liveness::new(start, Duration::from_millis(200), Duration::from_millis(600), false);
        let mut status = Up;
        for (ms, event, expected) in table {
            let look = |datagrams: u64, retired, idle| {
                Input::Check(LinkSample { datagrams, rtt: Duration::from_millis(1), status, retired, idle, calm: idle })
            };
            let input = match event {
                See(datagrams) => look(*datagrams, false, true),
                Retired(datagrams, idle) => look(*datagrams, true, *idle),
                ProbeRequested => Input::Probe,
                Answered(number) => Input::Answered(*number),
                OtherLink(verdict) => {
                    status = *verdict;
                    continue;
                }
            };
            let mut effects = Vec::new();
            liveness.handle(start + Duration::from_millis(*ms), input, &mut effects);
            assert_eq!(effects, *expected, "{case}, after {ms} ms");
            status = status_after(status, &effects);
        }
    }

    #[test]
    fn silence_is_pinged_and_suspect_and_only_a_probe_without_answer_is_death() {
        play(
            "silence is pinged, then suspected, then forgiven",
            &[
                (100, See(1), &[]),
                (200, See(1), &[]),
                (300, See(1), &[Ping]),
                (400, See(1), &[]),
                (500, See(1), &[Ping]),
                (600, See(1), &[]),
                (700, See(1), &[SetVerdict(Suspect), Ping]),
                (800, See(1), &[]),
                (900, See(2), &[SetVerdict(Up)]),
            ],
        );
        play(
            "a check that is a little early counts",
            &[
                (100, See(1), &[]),
                (200, See(1), &[]),
                (299, See(1), &[Ping]),
                (400, See(1), &[]),
                (498, See(1), &[Ping]),
                (600, See(1), &[]),
                (699, See(1), &[SetVerdict(Suspect), Ping]),
            ],
        );
        play(
            "a probe without answer is death in 60 ms, even if other datagrams arrive",
            &[
                (100, See(1), &[]),
                (110, ProbeRequested, &[]),
                (110, See(1), &[Probe(1)]),
                (130, See(2), &[Probe(1)]),
                (150, See(2), &[Probe(1)]),
                (160, See(2), &[]),
                (170, See(2), &[SetVerdict(Dead), Close(CloseReason::Dead)]),
            ],
        );
        play(
            "an answer ends a probe, and a late one does not end the next",
            &[
                (0, ProbeRequested, &[]),
                (0, See(1), &[Probe(1)]),
                (1, Answered(1), &[]),
                (100, See(2), &[]),
                (100, ProbeRequested, &[]),
                (100, Answered(1), &[]),
                (101, See(3), &[Probe(2)]),
            ],
        );
        play(
            "a stall of this node is not held against the peer",
            &[
                (0, ProbeRequested, &[]),
                (0, See(1), &[Probe(1)]),
                (20, See(1), &[Probe(1)]),
                (40, See(1), &[Probe(1)]),
                (2_000, See(1), &[Probe(1)]),
                (2_020, See(1), &[Probe(1)]),
            ],
        );
    }

    #[test]
    fn a_retired_link_sets_no_status_and_closes_when_idle() {
        play(
            "silence and death are reported by the link in use",
            &[
                (100, Retired(1, false), &[]),
                (300, Retired(1, false), &[Ping]),
                (500, Retired(1, false), &[Ping]),
                (700, Retired(1, false), &[Ping]),
                (700, ProbeRequested, &[]),
                (700, Retired(1, false), &[Probe(1)]),
                (720, Retired(1, false), &[Probe(1)]),
                (740, Retired(1, false), &[Probe(1)]),
                (760, Retired(1, false), &[Close(CloseReason::Dead)]),
            ],
        );
        play(
            "it lingers for a second",
            &[
                (100, Retired(1, true), &[]),
                (300, Retired(2, false), &[]),
                (400, Retired(3, true), &[]),
                (600, Retired(4, true), &[]),
                (800, Retired(5, true), &[]),
                (1_000, Retired(6, true), &[]),
                (1_200, Retired(7, true), &[]),
                (1_399, Retired(8, true), &[]),
                (1_400, Retired(9, true), &[Close(CloseReason::Retired)]),
            ],
        );
        play(
            "in use again, it reports up on the next datagram",
            &[
                (100, Retired(1, false), &[]),
                (150, OtherLink(Dead), &[]),
                (200, See(2), &[]),
                (300, See(2), &[]),
                (400, See(3), &[SetVerdict(Up)]),
                (500, See(4), &[]),
            ],
        );
    }

    #[test]
    fn the_link_in_use_corrects_the_status_that_another_set() {
        play(
            "a peer that responds is up, and a silent one is suspect",
            &[
                (50, OtherLink(Dead), &[]),
                (100, See(1), &[SetVerdict(Up)]),
                (400, See(1), &[Ping]),
                (700, See(1), &[SetVerdict(Suspect), Ping]),
                (750, OtherLink(Up), &[]),
                (800, See(1), &[SetVerdict(Suspect)]),
            ],
        );
    }

    #[test]
    fn silence_does_not_make_a_dead_peer_suspect() {
        play(
            "another link failed its probe",
            &[(0, OtherLink(Dead), &[]), (300, See(0), &[Ping]), (600, See(0), &[Ping])],
        );
        play(
            "the probe fails in the check that would suspect the peer",
            &[
                (300, See(0), &[Ping]),
                (540, ProbeRequested, &[]),
                (540, See(0), &[Probe(1), Ping]),
                (560, See(0), &[Probe(1)]),
                (580, See(0), &[Probe(1)]),
                (600, See(0), &[SetVerdict(Dead), Close(CloseReason::Dead)]),
            ],
        );
    }

    #[test]
    fn a_busy_link_is_never_pinged() {
        let table: Vec<(u64, Event, &[Effect])> = (1..100).map(|turn| (turn * 100, See(turn), &[][..])).collect();
        play("busy", &table);
    }

    #[test]
    fn checks_are_due_twice_per_ping_and_with_each_ping_of_a_probe() {
        let start = testing::origin();
        let ms = Duration::from_millis;
        let mut liveness = Liveness::new(start, ms(200), ms(600), false);
        assert_eq!(liveness.next_deadline(), start + ms(100));
        liveness.handle(start + ms(50), Input::Probe, &mut Vec::new());
        assert_eq!(liveness.next_deadline(), start + ms(50));
        let sight = LinkSample { datagrams: 1, rtt: ms(30), status: Up, retired: false, idle: true, calm: true };
        let mut waits = Vec::new();
        for _ in 0..4 {
            let now = liveness.next_deadline();
            liveness.handle(now, Input::Check(sight), &mut Vec::new());
            waits.push((liveness.next_deadline() - now).as_millis());
        }
        assert_eq!(waits, [20, 20, 60, 100], "the last ping gets two round trips");
    }

    #[test]
    fn a_link_on_demand_ends_when_it_is_not_used_and_is_pinged_seldom_while_nothing_waits() {
        let start = testing::origin();
        let ms = Duration::from_millis;
        let mut liveness = Liveness::new(start, ms(200), ms(600), false).on_demand(ms(6_000), 5);
        let mut status = Up;
        // Runs every due check on a silent link. Returns the number of pings, and the other effects with their times.
        let mut watch = |until: u64, retired, idle, calm| {
            let mut pings = 0;
            let mut others = Vec::new();
            while liveness.next_deadline() <= start + ms(until) {
                let now = liveness.next_deadline();
                let sight = LinkSample { datagrams: 0, rtt: ms(1), status, retired, idle, calm };
                let mut effects = Vec::new();
                liveness.handle(now, Input::Check(sight), &mut effects);
                status = status_after(status, &effects);
                for effect in effects {
                    match effect {
                        Ping => pings += 1,
                        other => others.push(((now - start).as_millis(), other)),
                    }
                }
            }
            (pings, others)
        };
        assert_eq!(watch(2_600, false, false, true), (2, vec![]), "only the registry's watch runs on it");
        // The shorter timeouts count from 3,100 ms.
        assert_eq!(watch(3_700, false, false, false), (3, vec![(3_700, SetVerdict(Suspect))]), "requests wait");
        assert_eq!(watch(9_800, false, true, true).1, [(9_800, Effect::Retire)], "nothing runs on it");
        assert_eq!(
            watch(11_300, true, true, true).1,
            [(11_300, Close(CloseReason::Retired))],
            "out of use for a second"
        );
    }

    #[test]
    fn only_certain_evidence_declares_a_peer_dead() {
        for (end, dead, expected) in [
            (LinkEnd::Stopped, false, Dead),
            (LinkEnd::Reset, false, Dead),
            (LinkEnd::Lost, false, Suspect),
            (LinkEnd::Lost, true, Dead),
        ] {
            assert_eq!(Verdict::after(end, dead), expected, "{end:?}, {dead}");
        }
        let known = |generation, verdict| Some((Generation(generation), verdict));
        for (known, expected) in
            [(None, true), (known(4, Up), true), (known(5, Up), true), (known(5, Dead), false), (known(6, Up), false)]
        {
            assert_eq!(Dead.is_news(Generation(5), known), expected, "{known:?}");
        }
    }
}
