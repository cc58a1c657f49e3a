//! Table tests, and random histories checked against a model of the rules.

use proptest::prelude::*;
use weft_cluster_base::ids::LogPosition;
use weft_cluster_base::testing::origin;

use super::*;

const ME: NodeId = NodeId(1);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn alone() -> Vec<Survivor> {
    vec![Survivor { may_campaign: true, stays: true, last: None, replica: 1, node: ME }]
}

#[test]
fn deaths_are_reported_once_and_retracted() {
    use Verdict::{Dead, Suspect, Up};
    let lost = |generation| vec![Change::Lost(NodeId(2), Generation(generation))];
    let steps = [
        (3, Up, vec![]),
        (3, Suspect, vec![]),
        (3, Dead, lost(3)),
        (3, Dead, vec![]),
        (3, Up, vec![Change::Back(NodeId(2))]),
        // The peer has restarted without its death being detected.
        (5, Up, lost(4)),
        (6, Dead, lost(6)),
        (7, Up, lost(6)),
    ];
    let mut deaths = Deaths::default();
    for (step, (generation, verdict, changes)) in steps.into_iter().enumerate() {
        let now = [(NodeId(2), (Generation(generation), verdict))].into();
        assert_eq!(deaths.follow(&now), changes, "step {step}");
    }
}

#[test]
fn polls_immediately_only_if_the_leader_is_dead() {
    let start = origin();
    let mut effects = Vec::new();
    let mut elections = Elections::new(ME);
    assert_eq!(elections.next_deadline(), None);
    elections.handle(start, Input::Leaderless(vec![(RaftGroup(1), false)]), &mut effects);
    assert_eq!(elections.next_deadline(), Some(start + SILENCE_MAX));
    elections.handle(start, Input::Leaderless(vec![(RaftGroup(1), false), (RaftGroup(2), true)]), &mut effects);
    assert_eq!(elections.next_deadline(), Some(start));
    let polled =
        Input::Polled { group: RaftGroup(2), survivors: alone(), voters: vec![[1].into()], took: ms(30), roll: 0.0 };
    elections.handle(start, polled, &mut effects);
    assert_eq!((elections.next_deadline(), effects.as_slice()), (Some(start + ms(80)), &[RaftGroup(2)][..]));
    elections.handle(start, Input::Leaderless(Vec::new()), &mut effects);
    assert_eq!(elections.next_deadline(), None);
}

/// An event for one Raft group.
#[derive(Clone, Debug)]
enum Step {
    Wait(u64),
    Leaderless { dead: bool },
    Led,
    Death,
    Polled { took: u64, roll: f64 },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        3 => (0..3_000u64).prop_map(Step::Wait),
        2 => any::<bool>().prop_map(|dead| Step::Leaderless { dead }),
        1 => Just(Step::Led),
        1 => Just(Step::Death),
        8 => (0..150u64, 0.0..=1.0f64).prop_map(|(took, roll)| Step::Polled { took, roll }),
    ];
    proptest::collection::vec(step, 1..120)
}

/// Returns the range in which the next attempt is due, computed from the attempts since the count was last reset.
fn due(history: &[(u64, Step)]) -> Option<(f64, f64)> {
    let led = history.iter().rposition(|(_, step)| matches!(step, Step::Led)).map_or(0, |at| at + 1);
    let lost = led + history[led..].iter().position(|(_, step)| matches!(step, Step::Leaderless { .. }))?;
    let began = history[lost..].iter().rposition(|(_, step)| matches!(step, Step::Death)).map_or(lost, |at| lost + at);
    let tries = history[began..].iter().filter_map(|(at, step)| match step {
        Step::Polled { took, .. } => Some(*at + took),
        _ => None,
    });
    let first = match history[began].1 {
        Step::Leaderless { dead: false } => history[began].0 + 500,
        _ => history[began].0,
    };
    Some(match (tries.clone().count(), tries.clone().next_back()) {
        (1..=8, Some(last)) => ((last + 50) as f64, (last + 100) as f64),
        (9, Some(last)) => ((last + 100) as f64, (last + 200) as f64),
        (10, Some(last)) => ((last + 200) as f64, (last + 400) as f64),
        (11..=40, Some(last)) => ((last + 400) as f64, (last + 800) as f64),
        (_, Some(last)) => ((last + 1_000) as f64, (last + 2_000) as f64),
        _ => (first as f64, first as f64),
    })
}

/// Simulates the survivors of a group whose leader has died. Each detects the death independently, and polls the others
/// over lossy links. Returns the time in ms until one wins.
fn elect(seed: u64, voters: u64, alive: u64) -> Option<u64> {
    /// The time from a vote request to the last vote.
    const ELECTION_MS: u64 = 10;
    let mut rng = weft_common::rng::SeededRng::new(seed);
    let start = origin();
    let group = RaftGroup(1);
    let survivors: Vec<Survivor> = (1..=alive)
        .map(|id| {
            let last = Some(LogPosition { term: 1 + rng.below(2), index: rng.below(4) });
            Survivor { may_campaign: true, stays: rng.below(4) > 0, last, replica: id, node: NodeId(id) }
        })
        .collect();
    let learns: Vec<u64> = (0..alive).map(|_| rng.below(300)).collect();
    let mut nodes: Vec<Elections> = survivors.iter().map(|survivor| Elections::new(survivor.node)).collect();
    let mut stood: Option<(u64, NodeId)> = None;
    for now_ms in 0..10_000 {
        let now = start + ms(now_ms);
        if let Some((at, _)) = stood
            && now_ms == at + ELECTION_MS
        {
            return Some(now_ms);
        }
        for (index, node) in nodes.iter_mut().enumerate() {
            if now_ms == learns[index] {
                node.handle(now, Input::Leaderless(vec![(group, true)]), &mut Vec::new());
            }
            if node.next_deadline().is_none_or(|due| due > now) {
                continue;
            }
            // Only nodes that have detected the death are leaderless, and a tenth of all responses are lost.
            let answers = |rng: &mut weft_common::rng::SeededRng, other: usize| {
                other == index || learns[other] <= now_ms && rng.below(10) > 0
            };
            let responders =
                (0..survivors.len()).filter(|other| answers(&mut rng, *other)).map(|at| survivors[at]).collect();
            let mut stands = Vec::new();
            let took = ms(rng.below(20));
            let roll = rng.roll();
            let polled =
                Input::Polled { group, survivors: responders, voters: vec![(1..=voters).collect()], took, roll };
            node.handle(now, polled, &mut stands);
            let mine = survivors[index];
            // Raft's rule: a majority's logs must end no later. Two simultaneous candidates split the vote.
            let wins = survivors.iter().filter(|voter| voter.last <= mine.last).count() as u64 * 2 > voters;
            if !stands.is_empty() {
                stood = (stood.is_none() && wins).then_some((now_ms, mine.node));
            }
        }
    }
    None
}

proptest! {
    #[test]
    fn the_next_attempt_matches_the_model(steps in steps()) {
        let start = origin();
        let group = RaftGroup(7);
        let mut now_ms = 0;
        let mut history = Vec::new();
        let mut elections = Elections::new(ME);
        let mut is_led = true;
        for step in steps {
            let now = start + ms(now_ms);
            let mut stands = Vec::new();
            match &step {
                Step::Wait(by) => now_ms += by,
                Step::Leaderless { dead } => {
                    elections.handle(now, Input::Leaderless(vec![(group, *dead)]), &mut stands);
                    is_led = false;
                }
                Step::Led => {
                    elections.handle(now, Input::Leaderless(Vec::new()), &mut stands);
                    is_led = true;
                }
                Step::Death => elections.handle(now, Input::Death, &mut stands),
                Step::Polled { took, roll } => {
                    let took = ms(*took);
                    let roll = *roll;
                    let polled = Input::Polled { group, survivors: alone(), voters: vec![[1].into()], took, roll };
                    elections.handle(now, polled, &mut stands);
                    prop_assert_eq!(!stands.is_empty(), !is_led, "a sole voter starts an election only if the group has no leader");
                }
            }
            history.push((now_ms, step));
            let next = elections.next_deadline().map(|due| due.duration_since(start).as_secs_f64() * 1000.0);
            match (due(&history), next) {
                (Some((from, to)), Some(next)) => prop_assert!(from - 0.01 <= next && next <= to + 0.01, "{next} of {from}..{to}"),
                (expected, next) => prop_assert_eq!(expected.is_some(), next.is_some()),
            }
        }
    }

    #[test]
    fn a_majority_that_lives_has_a_leader_soon(seed in any::<u64>(), voters in 1..8u64, dead in 0..8u64) {
        let alive = voters.saturating_sub(dead).max(1);
        let elected = elect(seed, voters, alive);
        match alive * 2 > voters {
            true => prop_assert!(elected.is_some_and(|after| after < 5_000), "after {elected:?} ms"),
            false => prop_assert_eq!(elected, None, "a minority elects no leader"),
        }
    }
}
