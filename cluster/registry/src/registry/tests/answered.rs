//! Tests of commands that are retried because the outcome of the first attempt is unknown.

use weft_fuzz::golden;
use weft_proto::internal::v1::{AnsweredRecord, Done, DrainNode, RegistryState};

use super::grow::upgraded;
use super::*;
use crate::registry::limits::{ANSWERED_BYTES_MAX, ANSWERED_MS_MAX};

/// Runs a command under an id.
fn run_with_id(log: &mut Log, id: u64, command: Command) -> RegistryOutcome {
    log.index += 1;
    let entry = RegistryEntry {
        log_time_ms: log.time,
        command: Some(RegistryCommand { level: 2, command: Some(command), id }),
    };
    log.state.apply(LogPosition { term: 1, index: log.index }, &entry)
}

#[test]
fn a_retried_command_runs_once() {
    let mut log = upgraded();
    let first = run_with_id(&mut log, 7, create("a", 1));
    assert!(matches!(first.outcome, Some(Outcome::Topic(_))), "{first:?}");
    let before = log.state.clone();
    assert_eq!(run_with_id(&mut log, 7, create("a", 1)), first, "also the index is that of the first");
    log.state.applied = before.applied;
    assert!(log.state == before);
    log.state = State::from_proto(log.state.to_proto()).expect("a valid snapshot");
    assert_eq!(run_with_id(&mut log, 7, create("a", 1)), first, "a snapshot knows it, too");
    for id in [8, 0] {
        let refused = run_with_id(&mut log, id, create("a", 1));
        assert!(matches!(refused.outcome, Some(Outcome::Error(_))), "another command: {refused:?}");
    }
    log.ok(delete("a"));
    let now = run_with_id(&mut log, 8, create("a", 1));
    assert!(matches!(now.outcome, Some(Outcome::Topic(_))), "a rejected command runs when retried: {now:?}");
}

#[test]
fn outcomes_expire() {
    let mut log = upgraded();
    run_with_id(&mut log, 7, create("a", 1));
    log.time += ANSWERED_MS_MAX;
    run_with_id(&mut log, 8, create("b", 1));
    assert!(matches!(run_with_id(&mut log, 7, create("a", 1)).outcome, Some(Outcome::Topic(_))));
    log.time += 1;
    run_with_id(&mut log, 9, create("c", 1));
    assert!(matches!(run_with_id(&mut log, 7, create("a", 1)).outcome, Some(Outcome::Error(_))));
}

#[test]
fn the_oldest_outcomes_are_evicted_first() {
    let mut log = upgraded();
    let drain =
        |log: &mut Log, id| run_with_id(log, id, Command::DrainNode(DrainNode { id: 1, ..DrainNode::default() }));
    drain(&mut log, 1);
    let bytes = log.state.to_proto().answered[0].encoded_len();
    let fit = (ANSWERED_BYTES_MAX / bytes) as u64;
    (2..=fit + 2).for_each(|id| drop(drain(&mut log, id)));
    let kept = log.state.to_proto().answered;
    assert!(kept.iter().map(Message::encoded_len).sum::<usize>() <= ANSWERED_BYTES_MAX);
    assert!(kept[0].id > 1 && kept.len() as u64 > fit / 2, "{} of {fit}, from {} on", kept.len(), kept[0].id);
}

#[test]
fn ids_and_answers_do_not_change() {
    let command = RegistryCommand { id: 0x0102, ..super::super::command(create("a", 1)) };
    let outcome = RegistryOutcome { index: 5, outcome: Some(Outcome::Done(Done {})) };
    let answered = AnsweredRecord { id: 0x0102, log_time_ms: 9, outcome: Some(outcome) };
    let state = RegistryState { answered: vec![answered], ..RegistryState::default() };
    golden("registry-answered", &[command.encode_to_vec(), state.encode_to_vec()].concat());
}
