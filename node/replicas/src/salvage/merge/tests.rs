//! Merges of example logs, and of the logs of a model of Raft.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_proto::internal::v1::{CreateTopic, EntryPayload, RevokeToken};

use super::super::surveyed_log::term_ends;
use super::*;

const SHARD: RaftGroup = RaftGroup(1);

fn entry(at: LogPosition, is_blank: bool) -> LogEntry {
    if is_blank {
        return LogEntry { at, payload: EntryPayload::default().encode_to_vec().into() };
    }
    let command = ShardEntry { log_time_ms: (at.term << 32 | at.index) as i64, ..ShardEntry::default() };
    offline::command_entry(at, &Bytes::from(command.encode_to_vec()))
}

fn surveyed(
    group: RaftGroup,
    replica: u64,
    committed: LogPosition,
    entries: Vec<LogEntry>,
    is_fenced: bool,
) -> SurveyedLog {
    let contents = match is_fenced {
        true => LogContents::Fenced(entries),
        false => LogContents::Intact(term_ends(entries.iter().map(|entry| entry.at))),
    };
    SurveyedLog { group, replica, has_state: true, committed: Some(committed), contents }
}

/// Parses a log with one character per index: a digit is an entry's term, a letter is a blank entry (`b` in term 2), and `_` is
/// a lost entry. `|` follows the checkpoint, and a final `!` marks a fenced log.
fn parse(group: RaftGroup, replica: u64, text: &str) -> SurveyedLog {
    let checkpointed = text.find('|').expect("the log has a checkpoint");
    let mut entries = Vec::new();
    for (symbol, index) in text.chars().filter(|symbol| !"|!".contains(*symbol)).zip(0..) {
        let Some(digit) = symbol.to_digit(16) else { continue };
        let term = if symbol.is_alphabetic() { digit - 9 } else { digit };
        entries.push(entry(LogPosition { term: term.into(), index }, symbol.is_alphabetic()));
    }
    let later = entries.split_off(checkpointed);
    surveyed(group, replica, entries[checkpointed - 1].at, later, text.ends_with('!'))
}

/// Returns the continuing replica, its last kept index, and the terms of the later entries.
fn merged(group: RaftGroup, texts: &[&str]) -> (u64, u64, String) {
    let logs: Vec<SurveyedLog> = texts.iter().zip(1..).map(|(text, replica)| parse(group, replica, text)).collect();
    let merged = merge(&logs.iter().collect::<Vec<_>>()).expect("a replica continues");
    assert_eq!(merge(&logs.iter().rev().collect::<Vec<_>>()).as_ref(), Some(&merged), "the order matters");
    let kept = merged.kept.expect("there is a checkpoint").index;
    let mut terms = String::new();
    for entry in &merged.entries {
        terms = format!("{terms:_<0$}{1}", (entry.at.index - kept - 1) as usize, entry.at.term);
    }
    (merged.replica, kept, terms)
}

#[test]
fn holes_are_filled_only_with_entries_of_the_newest_log() {
    for (case, logs, (replica, kept, terms)) in [
        ("different holes", &["1|_111!", "1|1_11!", "1|11_1!"][..], (3, 0, "1111")),
        ("one hole in all", &["1|1_11!", "1|1__1!"], (2, 0, "1_11")),
        ("a lost tail", &["1|1_1!", "1|11!"], (2, 0, "111")),
        ("a hole that another has checkpointed", &["1|1_11!", "111|_1!"], (2, 2, "11")),
        ("an earlier checkpoint with all later entries", &["1|11_1!", "111|1_!"], (1, 0, "1111")),
        ("an intact log is behind", &["1|1", "1|11_1!", "1|1_11!"], (1, 1, "111")),
        ("an intact log is behind a checkpoint", &["1|1", "1111|1!"], (2, 3, "1")),
        ("an intact log has the checkpointed entries", &["1|111", "1111|1!"], (1, 3, "1")),
        ("an intact log is ahead", &["1|1b2", "1|_111!"], (1, 3, "")),
        ("an intact log ends in replaced entries", &["1|11111", "1|1b2!"], (1, 1, "22")),
        ("the intact log that matches longer", &["1|b", "1|111", "1|111c!"], (2, 3, "3")),
        ("a replaced entry does not fill a hole", &["1|1111!", "1|b_2!"], (2, 0, "2_2")),
        ("nor one where a term began", &["1|111!", "1|1_2!"], (2, 0, "1_2")),
        ("a lost truncation", &["1|112!", "1|1b_!"], (2, 0, "122")),
        ("a lost truncation in the only log", &["1|112!"], (1, 0, "1_2")),
        ("a higher term that was replaced", &["1|b22!", "1|1_c!"], (2, 0, "1_3")),
        ("a higher term that a checkpoint contradicts", &["1|b22!", "111|1!"], (2, 2, "1")),
        ("the end of a term, with no term between", &["1|11!", "1|1_b2!"], (2, 0, "1122")),
        ("an entry that may have been replaced precedes a gap", &["1|11!", "1|1_c3!"], (2, 0, "11_3")),
    ] {
        assert_eq!(merged(SHARD, logs), (replica, kept, terms.to_owned()), "{case}");
    }
}

#[test]
fn the_registry_ends_at_the_first_entry_that_all_have_lost() {
    assert_eq!(merged(RaftGroup::REGISTRY, &["1|_11_1!", "1|1_1_1!"]), (2, 0, "111".to_owned()));
}

#[test]
fn the_registry_keeps_revocations_that_follow_a_lost_entry() {
    let at = |index| LogPosition { term: 1, index };
    let logged = |index, command: &Command| {
        let command = Some(weft_cluster_registry::registry::command(command.clone()));
        offline::command_entry(at(index), &RegistryEntry { log_time_ms: 1, command }.encode_to_vec().into())
    };
    let create = Command::CreateTopic(CreateTopic::default());
    let revoke = Command::RevokeToken(RevokeToken { id: "leaked".into(), last: false });
    let entries = vec![logged(1, &create), logged(3, &create), logged(4, &revoke)];

    let merged = merge(&[&surveyed(RaftGroup::REGISTRY, 1, at(0), entries, true)]).expect("a replica continues");
    assert_eq!((merged.entries, merged.has_gap), (vec![logged(1, &create), logged(2, &revoke)], true));
}

#[test]
fn a_replica_without_a_state_supplies_entries() {
    let donor = SurveyedLog { has_state: false, committed: None, ..parse(SHARD, 2, "1|11!") };
    assert_eq!(merge(&[&donor]), None);
    let merged = merge(&[&parse(SHARD, 1, "1|_1!"), &donor]).expect("a replica continues");
    assert_eq!((merged.replica, merged.entries.len(), merged.has_gap), (1, 2, false));
}

/// Runs random terms of Raft on three logs. Returns them, and the committed entries.
fn raft_logs(rng: &mut StdRng) -> ([Vec<LogEntry>; 3], Vec<LogEntry>) {
    let mut committed = vec![entry(LogPosition { term: 1, index: 0 }, true)];
    let mut logs = [committed.clone(), committed.clone(), committed.clone()];
    for term in 2..rng.random_range(3..9) {
        let leader = rng.random_range(0..3);
        let last = |log: &Vec<LogEntry>| log.last().map(|entry| entry.at);
        if logs.iter().filter(|log| last(log) <= last(&logs[leader])).count() < 2 {
            continue;
        }
        let followers = [(leader + 1) % 3, (leader + 2) % 3].map(|follower| (follower, rng.random_range(0..6)));
        for number in 0..rng.random_range(1..6) {
            let index = logs[leader].len() as u64;
            logs[leader].push(entry(LogPosition { term, index }, number == 0));
            for (follower, _) in followers.into_iter().filter(|(_, received)| number < *received) {
                logs[follower] = logs[leader].clone();
                committed = logs[leader].clone();
            }
        }
    }
    (logs, committed)
}

#[test]
fn a_committed_entry_survives_if_any_replica_has_it() {
    let mut filled = 0;
    for seed in 0..5_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (logs, committed) = raft_logs(&mut rng);
        let mut surveys = Vec::new();
        let mut remaining = BTreeSet::new();
        for (log, replica) in logs.iter().zip(1..) {
            let applied = log.iter().zip(&committed).take_while(|(own, right)| own == right).count();
            let checkpoint = rng.random_range(0..applied.min(4));
            let is_fenced = rng.random_bool(0.8);
            let mut entries = log[checkpoint + 1..].to_vec();
            entries.retain(|_| !is_fenced || rng.random_bool(0.8));
            remaining.extend(log[..=checkpoint].iter().chain(&entries).map(|entry| entry.at));
            surveys.push(surveyed(SHARD, replica, log[checkpoint].at, entries, is_fenced));
        }

        let merged = merge(&surveys.iter().collect::<Vec<_>>()).expect("a replica continues");
        let kept = merged.kept.expect("there is a checkpoint");
        let own = &logs[merged.replica as usize - 1][..=kept.index as usize];
        assert_eq!(own.last().map(|entry| entry.at), Some(kept), "seed {seed}");
        let result: Vec<&LogEntry> = own.iter().chain(&merged.entries).collect();
        assert!(result.is_sorted_by(|one, next| one.at.index < next.at.index && one.at.term <= next.at.term));

        // If a term has left no trace, nothing shows that it has replaced another.
        if !committed.iter().all(|entry| remaining.iter().any(|at| at.term == entry.at.term)) {
            continue;
        }
        for entry in committed.iter().filter(|entry| remaining.contains(&entry.at) && !may_begin_term(SHARD, entry)) {
            assert!(result.contains(&entry), "seed {seed}: entry {} is lost", entry.at);
        }
        if !merged.has_gap {
            assert!(result.iter().zip(&committed).all(|(found, right)| *found == right), "seed {seed}");
            filled += 1;
        }
    }
    assert!(filled > 3_000, "{filled}");
}
