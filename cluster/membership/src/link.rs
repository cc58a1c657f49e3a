//! Liveness of the node at the other end of a link: when it is pinged, when it is suspect, and when it is dead.
//!
//! Silence is pinged, which QUIC itself acknowledges, and silence that lasts makes the peer suspect. Where there is doubt (its
//! tripwire has closed, or another node holds it for dead) the peer is probed: it has to answer itself, and at once. A node
//! that stood still holds nothing against its peers: what they said meanwhile is still to be read.

use std::time::{Duration, Instant};

use weft_cluster_base::ids::Generation;

/// Pings of a probe.
const PROBE_PINGS: u32 = 3;
/// Between them, and the least wait after the last.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Turns that may be missed before this node holds itself, not the peer, for the silent one.
const STALL_TURNS: u32 = 3;
/// Looks come together with those at other links, and some a little early: one that is so small a part of a turn early counts as
/// the one that is due.
const EARLY_PART: u32 = 10;
/// A retired link ends when nothing has run on it for so long.
const RETIRED_LINGER: Duration = Duration::from_secs(1);

/// What a link alone can say of a peer: reversible, this node's own view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Answers.
    Up,
    /// Silent for `link.suspect_after`: send nothing new there.
    Suspect,
    /// The tripwire closed and pings stay unanswered, or a newer generation showed up.
    Dead,
}

impl Verdict {
    /// What the end of the only link to a peer says about it. `dead`: it was held for dead before.
    pub fn after(end: End, dead: bool) -> Verdict {
        match end {
            End::Stopped | End::Reset => Verdict::Dead,
            End::Lost if dead => Verdict::Dead,
            End::Lost => Verdict::Suspect,
        }
    }

    /// Whether it changes what is `known` of a peer: nobody is judged by a start that is over.
    pub fn is_news(self, generation: Generation, known: Option<(Generation, Verdict)>) -> bool {
        known.is_none_or(|(newest, verdict)| newest < generation || newest == generation && verdict != self)
    }
}

/// How a link has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The peer has said that it stops.
    Stopped,
    /// The peer does not know it. Only a process that has the secret of the peer's folder can say so: a later one.
    Reset,
    /// In any other way.
    Lost,
}

/// What has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// A look at the link, at the deadline or before.
    Look(Sight),
    /// The peer may be dead: another node holds it for that, or its tripwire has closed. `Look` at once.
    Probe,
    /// The peer has answered the probe with this number.
    Answered(u64),
}

/// What there is to see of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sight {
    /// Datagrams that have come over it so far.
    pub datagrams: u64,
    /// Its round trip, as measured.
    pub rtt: Duration,
    /// It is out of use: what is to be thought of the peer is not said here.
    pub retired: bool,
    /// Nothing runs on it.
    pub idle: bool,
    /// Nothing on it waits for the peer.
    pub calm: bool,
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a ping that only its receipt by QUIC answers.
    Ping,
    /// Send a ping that the peer must answer with this number.
    Probe(u64),
    /// This is to be thought of the peer now.
    SetVerdict(Verdict),
    /// Take the link out of use, here and at the peer.
    Retire,
    /// Close the link.
    Close(Because),
}

/// Why a link is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Because {
    /// No ping of a probe was answered.
    Dead,
    /// It is out of use, and nothing is left on it.
    Retired,
}

/// The watch over one link.
#[derive(Debug)]
pub struct Liveness {
    turn: Duration,
    ping_after: Duration,
    suspect_after: Duration,
    /// The link is there on demand: out of use once nothing has run on it for so long.
    unused_after: Option<Duration>,
    /// So many times as long may the peer be silent while nothing waits for it.
    calm_pace: u32,
    /// The same as of the last look.
    pace: u32,
    heard_at: Instant,
    pinged_at: Instant,
    looked_at: Instant,
    datagrams: u64,
    suspect: bool,
    retired: bool,
    idle_since: Option<Instant>,
    /// What is thought of the peer comes from another link: what is heard here next is news.
    news: bool,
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
    /// A link that is up. The peer is pinged when it was silent for `ping_after`, and suspect after `suspect_after`.
    pub fn new(now: Instant, ping_after: Duration, suspect_after: Duration, retired: bool) -> Liveness {
        Liveness {
            turn: ping_after / 2,
            ping_after,
            suspect_after,
            unused_after: None,
            calm_pace: 1,
            pace: 1,
            heard_at: now,
            pinged_at: now,
            looked_at: now,
            datagrams: 0,
            suspect: false,
            retired,
            idle_since: None,
            news: false,
            probe: None,
            probes: 0,
        }
    }

    /// The same link, but there on demand: out of use once nothing has run on it for `unused_after`. While nothing on it waits
    /// for the peer, that one may be silent `calm_pace` times as long, at least once.
    pub fn on_demand(self, unused_after: Duration, calm_pace: u32) -> Liveness {
        Liveness { unused_after: Some(unused_after), calm_pace: calm_pace.max(1), ..self }
    }

    /// Takes in what has happened and says what is to be done.
    pub fn handle(&mut self, now: Instant, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Look(sight) => self.look(now, sight, effects),
            Input::Probe => self.begin_probe(now),
            Input::Answered(number) => self.probe = self.probe.take().filter(|probe| probe.number != number),
        }
    }

    /// When `Input::Look` is due, at the latest.
    pub fn next_deadline(&self) -> Instant {
        let turn = self.looked_at + self.turn * self.pace;
        self.probe.as_ref().map_or(turn, |probe| probe.next_at.min(turn))
    }

    /// Probes the peer, unless that is under way.
    fn begin_probe(&mut self, now: Instant) {
        if self.probe.is_none() {
            self.probes += 1;
            self.probe = Some(Probe { number: self.probes, sent: 0, next_at: now });
        }
    }

    fn look(&mut self, now: Instant, sight: Sight, effects: &mut Vec<Effect>) {
        if now > self.looked_at + self.turn * self.pace * STALL_TURNS {
            // This node stood still: what the peer said meanwhile is still to be read.
            self.heard_at = now;
            if let Some(probe) = &mut self.probe {
                (probe.sent, probe.next_at) = (0, now);
            }
        }
        self.looked_at = now;
        let pace = if sight.calm && !sight.retired { self.calm_pace } else { 1 };
        if std::mem::replace(&mut self.pace, pace) > pace {
            // Something waits for the peer from now on: that it was silent before says nothing.
            self.heard_at = now;
        }
        let set = |verdict: Verdict| (!sight.retired).then_some(Effect::SetVerdict(verdict));
        if sight.datagrams != self.datagrams {
            (self.datagrams, self.heard_at) = (sight.datagrams, now);
            if std::mem::take(&mut self.suspect) | std::mem::take(&mut self.news) {
                effects.extend(set(Verdict::Up));
            }
        }
        match self.next_ping(now, sight.rtt) {
            Some(Ping::Next(number)) => effects.push(Effect::Probe(number)),
            Some(Ping::Over) => {
                effects.extend(set(Verdict::Dead));
                effects.push(Effect::Close(Because::Dead));
            }
            None => {}
        }
        let early = self.turn / EARLY_PART;
        let silence = now - self.heard_at + early;
        if silence >= self.suspect_after * pace && !self.suspect {
            self.suspect = true;
            effects.extend(set(Verdict::Suspect));
        }
        if silence >= self.ping_after * pace && now - self.pinged_at + early >= self.ping_after * pace {
            self.pinged_at = now;
            effects.push(Effect::Ping);
        }
        self.retire(now, sight, effects);
    }

    fn next_ping(&mut self, now: Instant, rtt: Duration) -> Option<Ping> {
        let probe = self.probe.as_mut().filter(|probe| now >= probe.next_at)?;
        if probe.sent == PROBE_PINGS {
            self.probe = None;
            return Some(Ping::Over);
        }
        probe.sent += 1;
        // The last one gets the time that an answer takes.
        let last = probe.sent == PROBE_PINGS;
        probe.next_at = now + if last { PROBE_INTERVAL.max(rtt * 2) } else { PROBE_INTERVAL };
        Some(Ping::Next(probe.number))
    }

    fn retire(&mut self, now: Instant, sight: Sight, effects: &mut Vec<Effect>) {
        // In use again, after another one that may have ended as dead: that is not true of this one if anything is heard on
        // it from now on.
        let was_retired = std::mem::replace(&mut self.retired, sight.retired);
        self.news |= was_retired && !sight.retired;
        if was_retired != sight.retired || !sight.idle {
            self.idle_since = None;
        }
        let after = if sight.retired { Some(RETIRED_LINGER) } else { self.unused_after };
        if let Some(after) = after.filter(|_| sight.idle)
            && now - *self.idle_since.get_or_insert(now) >= after
        {
            effects.push(if sight.retired { Effect::Close(Because::Retired) } else { Effect::Retire });
        }
    }
}

/// What a probe comes to.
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

    /// What happens in a row of a table.
    enum Event {
        /// So many datagrams have come.
        See(u64),
        /// The same on a link that is retired, with or without anything that runs on it.
        Retired(u64, bool),
        Doubted,
        Answered(u64),
    }
    use Event::{Answered, Doubted, Retired, See};

    /// Plays a table of milliseconds, what happens then, and what is to be done.
    fn play(what: &str, table: &[(u64, Event, &[Effect])]) {
        let start = testing::origin();
        let mut liveness = Liveness::new(start, Duration::from_millis(200), Duration::from_millis(600), false);
        for (ms, event, expected) in table {
            let look = |datagrams: u64, retired, idle| {
                Input::Look(Sight { datagrams, rtt: Duration::from_millis(1), retired, idle, calm: idle })
            };
            let input = match event {
                See(datagrams) => look(*datagrams, false, true),
                Retired(datagrams, idle) => look(*datagrams, true, *idle),
                Doubted => Input::Probe,
                Answered(number) => Input::Answered(*number),
            };
            let mut effects = Vec::new();
            liveness.handle(start + Duration::from_millis(*ms), input, &mut effects);
            assert_eq!(effects, *expected, "{what}, after {ms} ms");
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
            "a look that is a little early counts",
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
            "a probe without answer is death in 60 ms, whatever else is heard",
            &[
                (100, See(1), &[]),
                (110, Doubted, &[]),
                (110, See(1), &[Probe(1)]),
                (130, See(2), &[Probe(1)]),
                (150, See(2), &[Probe(1)]),
                (160, See(2), &[]),
                (170, See(2), &[SetVerdict(Dead), Close(Because::Dead)]),
            ],
        );
        play(
            "an answer ends a probe, and a late one does not end the next",
            &[
                (0, Doubted, &[]),
                (0, See(1), &[Probe(1)]),
                (1, Answered(1), &[]),
                (100, See(2), &[]),
                (100, Doubted, &[]),
                (100, Answered(1), &[]),
                (101, See(3), &[Probe(2)]),
            ],
        );
        play(
            "a stall of this node is not held against the peer",
            &[
                (0, Doubted, &[]),
                (0, See(1), &[Probe(1)]),
                (20, See(1), &[Probe(1)]),
                (40, See(1), &[Probe(1)]),
                (2_000, See(1), &[Probe(1)]),
                (2_020, See(1), &[Probe(1)]),
            ],
        );
    }

    #[test]
    fn a_retired_link_says_nothing_and_ends_when_it_is_idle() {
        play(
            "silence and death are said by the link in use",
            &[
                (100, Retired(1, false), &[]),
                (300, Retired(1, false), &[Ping]),
                (500, Retired(1, false), &[Ping]),
                (700, Retired(1, false), &[Ping]),
                (700, Doubted, &[]),
                (700, Retired(1, false), &[Probe(1)]),
                (720, Retired(1, false), &[Probe(1)]),
                (740, Retired(1, false), &[Probe(1)]),
                (760, Retired(1, false), &[Close(Because::Dead)]),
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
                (1_400, Retired(9, true), &[Close(Because::Retired)]),
            ],
        );
        play(
            "in use again, it says up once it hears something",
            &[
                (100, Retired(1, false), &[]),
                (200, See(2), &[]),
                (300, See(2), &[]),
                (400, See(3), &[SetVerdict(Up)]),
                (500, See(4), &[]),
            ],
        );
    }

    #[test]
    fn a_busy_link_is_never_pinged() {
        let table: Vec<(u64, Event, &[Effect])> = (1..100).map(|turn| (turn * 100, See(turn), &[][..])).collect();
        play("busy", &table);
    }

    #[test]
    fn looks_are_due_twice_per_ping_and_with_each_ping_of_a_probe() {
        let start = testing::origin();
        let ms = Duration::from_millis;
        let mut liveness = Liveness::new(start, ms(200), ms(600), false);
        assert_eq!(liveness.next_deadline(), start + ms(100));
        liveness.handle(start + ms(50), Input::Probe, &mut Vec::new());
        assert_eq!(liveness.next_deadline(), start + ms(50));
        let sight = Sight { datagrams: 1, rtt: ms(30), retired: false, idle: true, calm: true };
        let mut waits = Vec::new();
        for _ in 0..4 {
            let now = liveness.next_deadline();
            liveness.handle(now, Input::Look(sight), &mut Vec::new());
            waits.push((liveness.next_deadline() - now).as_millis());
        }
        assert_eq!(waits, [20, 20, 60, 100], "the last ping gets two round trips");
    }

    #[test]
    fn a_link_on_demand_ends_when_it_is_not_used_and_is_pinged_seldom_while_nothing_waits() {
        let start = testing::origin();
        let ms = Duration::from_millis;
        let mut liveness = Liveness::new(start, ms(200), ms(600), false).on_demand(ms(6_000), 5);
        // Looks whenever that is due, hears nothing, and tells how many pings were sent and what else was to be done when.
        let mut watch = |until: u64, retired, idle, calm| {
            let mut pings = 0;
            let mut others = Vec::new();
            while liveness.next_deadline() <= start + ms(until) {
                let now = liveness.next_deadline();
                let sight = Sight { datagrams: 0, rtt: ms(1), retired, idle, calm };
                let mut effects = Vec::new();
                liveness.handle(now, Input::Look(sight), &mut effects);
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
        // From 3,100 on: what went before does not count.
        assert_eq!(watch(3_700, false, false, false), (3, vec![(3_700, SetVerdict(Suspect))]), "requests wait");
        assert_eq!(watch(9_800, false, true, true).1, [(9_800, Effect::Retire)], "nothing runs on it");
        assert_eq!(watch(11_300, true, true, true).1, [(11_300, Close(Because::Retired))], "out of use for a second");
    }

    #[test]
    fn the_end_of_a_link_and_an_old_start_say_only_what_is_certain() {
        for (end, dead, expected) in [
            (End::Stopped, false, Dead),
            (End::Reset, false, Dead),
            (End::Lost, false, Suspect),
            (End::Lost, true, Dead),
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
