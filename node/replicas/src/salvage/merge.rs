//! Reconstructs a Raft group's log from the logs of its replicas, which may be damaged, behind, or end in entries that a later
//! leader replaced.
//!
//! As in an election, the newest entry decides which log is the group's. The merge walks back from that entry, by Raft's log matching:
//! a position always has the same entry, and a log that has one of the group's entries also has the right ones before it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use prost::Message;
use weft_cluster_base::ids::{LogPosition, RaftGroup};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{RegistryEntry, ShardEntry};
use weft_raft::offline::{self, LoggedEntry};
use weft_storage::LogEntry;

use super::surveyed_log::{LogContents, SurveyedLog};

/// The log with which a group continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergedLog {
    /// The replica that continues.
    pub(crate) replica: u64,
    /// That replica keeps its own data up to this position.
    pub(crate) kept: Option<LogPosition>,
    /// The entries that follow. Only a shard's can have gaps.
    pub(crate) entries: Vec<LogEntry>,
    /// Whether the log lacks an entry before the newest one.
    pub has_gap: bool,
}

impl MergedLog {
    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.entries.last().map(|entry| entry.at).or(self.kept)
    }
}

/// Merges the logs of one group. Their order does not matter. Returns `None` if no replica can continue.
pub(crate) fn merge(logs: &[&SurveyedLog]) -> Option<MergedLog> {
    let group = logs.first()?.group;
    let mut walk = Walk::new(logs);
    let (base, mut entries) = walk.run(group)?;
    let (replica, kept) = walk.earliest_base(base, &mut entries);
    entries.reverse();

    let first = kept.map_or(0, |at| at.index.saturating_add(1));
    let consecutive =
        entries.iter().zip(first..=u64::MAX).take_while(|(entry, index)| entry.at.index == *index).count();
    let has_gap = consecutive < entries.len();
    if group == RaftGroup::REGISTRY {
        let later = entries.split_off(consecutive).into_iter().filter(changes_access);
        let indexes = first.saturating_add(consecutive as u64)..=u64::MAX;
        entries.extend(later.zip(indexes).map(|(it, index)| LogEntry { at: LogPosition { index, ..it.at }, ..it }));
    }
    Some(MergedLog { replica, kept, entries, has_gap })
}

/// Whether a registry entry changes credentials or permissions. Only these are applied after a gap, so that revocations hold. Other
/// commands assign IDs in turn, and would give a topic another's events.
fn changes_access(entry: &LogEntry) -> bool {
    let Ok(LoggedEntry::Command(command)) = offline::decode(entry) else { return false };
    matches!(
        RegistryEntry::decode(command).ok().and_then(|entry| entry.command?.command),
        Some(
            Command::PutToken(_)
                | Command::RevokeToken(_)
                | Command::RestoreTokens(_)
                | Command::AlterUser(_)
                | Command::DeleteUser(_)
                | Command::RestoreUsers(_)
                | Command::SetRole(_)
                | Command::DeleteRole(_)
                | Command::GrantRole(_)
                | Command::SetAccessMode(_)
        )
    )
}

/// A replica, and the position up to which it keeps its data.
type Base = (u64, Option<LogPosition>);

/// Consecutive entries of one term in one log.
struct Run {
    term: u64,
    first: u64,
    last: u64,
}

struct Source<'a> {
    log: &'a SurveyedLog,
    /// In ascending order.
    runs: Vec<Run>,
    /// Whether the log has an entry that the walk has accepted.
    is_matched: bool,
}

impl<'a> Source<'a> {
    fn new(log: &'a SurveyedLog) -> Source<'a> {
        let mut runs = Vec::new();
        match &log.contents {
            LogContents::Intact(term_ends) => {
                let mut first = log.committed.map_or(0, |at| at.index.saturating_add(1));
                for end in term_ends {
                    runs.push(Run { term: end.term, first, last: end.index });
                    first = end.index.saturating_add(1);
                }
            }
            LogContents::Fenced(entries) => {
                runs.extend(entries.iter().map(|it| Run { term: it.at.term, first: it.at.index, last: it.at.index }));
            }
        }
        Source { log, runs, is_matched: false }
    }

    /// Returns the newest position that could precede `next` in a log.
    fn last_before(&self, next: LogPosition) -> Option<LogPosition> {
        let count = self.runs.partition_point(|run| run.first < next.index && run.term <= next.term);
        let run = self.runs[..count].last()?;
        Some(LogPosition { term: run.term, index: run.last.min(next.index.checked_sub(1)?) })
    }

    fn has(&self, at: LogPosition) -> bool {
        self.last_before(LogPosition { index: at.index.saturating_add(1), ..at }) == Some(at)
    }
}

struct Walk<'a> {
    /// Ordered by replica ID.
    sources: Vec<Source<'a>>,
    /// The newest position that a replica has complete and committed. The walk ends there.
    floor: Option<LogPosition>,
    entries: BTreeMap<LogPosition, &'a LogEntry>,
    /// The lowest known index of each term.
    term_starts: BTreeMap<u64, u64>,
}

impl<'a> Walk<'a> {
    fn new(logs: &[&'a SurveyedLog]) -> Walk<'a> {
        let mut sources: Vec<Source> = logs.iter().map(|log| Source::new(log)).collect();
        sources.sort_by_key(|source| source.log.replica);
        let floor = logs.iter().filter(|log| log.has_state).filter_map(|log| log.committed).max();

        let mut entries = BTreeMap::new();
        let mut term_starts = BTreeMap::new();
        for source in &sources {
            if let LogContents::Fenced(remains) = &source.log.contents {
                entries.extend(remains.iter().map(|entry| (entry.at, entry)));
            }
            for run in &source.runs {
                let start = term_starts.entry(run.term).or_insert(run.first);
                *start = run.first.min(*start);
            }
        }
        Walk { sources, floor, entries, term_starts }
    }

    /// Walks back to the floor, or to an entry of an intact log. Returns the entries after that position, newest first.
    fn run(&mut self, group: RaftGroup) -> Option<(Base, Vec<LogEntry>)> {
        let mut accepted: Vec<LogEntry> = Vec::new();
        let mut bound = LogPosition { term: u64::MAX, index: u64::MAX };
        while let Some(at) = self.previous(bound) {
            bound.index = at.index;
            if let Some(next) = accepted.last()
                && next.at.index == at.index + 1
                && next.at.term != at.term
            {
                if !may_begin_term(group, next) {
                    // A lost entry of the later term has replaced this one.
                    continue;
                }
                if !self.is_proven(at, next.at) {
                    // This entry may stand in for a lost one. The blank entry gives way to a gap, so nothing later relies on it.
                    accepted.pop();
                }
            }
            if let Some(replica) = self.intact_replica_with(Some(at)) {
                return Some(((replica, Some(at)), accepted));
            }

            accepted.push((*self.entries.get(&at)?).clone());
            for source in &mut self.sources {
                source.is_matched |= source.has(at);
            }
            bound = at;
        }

        let mut logs = self.sources.iter().map(|source| source.log);
        let fenced = logs.rfind(|log| log.has_state && log.committed == self.floor).map(|log| log.replica);
        Some(((self.intact_replica_with(self.floor).or(fenced)?, self.floor), accepted))
    }

    /// Returns the newest position before `next` that does not contradict the floor or a matched log.
    fn previous(&self, next: LogPosition) -> Option<LogPosition> {
        let matched = self.sources.iter().filter(|source| source.is_matched);
        let known = matched.filter_map(|source| self.candidate(source, next)).max().or(self.floor);
        let candidates = self.sources.iter().filter_map(|source| self.candidate(source, next));
        candidates.filter(|at| at.term == next.term || !self.is_superseded(at.term, known)).max()
    }

    fn candidate(&self, source: &Source, next: LogPosition) -> Option<LogPosition> {
        let at = source.last_before(next)?;
        self.floor.is_none_or(|floor| floor.index < at.index && floor.term <= at.term).then_some(at)
    }

    /// Whether a term began at an index at which the group's log, which has `known`, is still in an earlier term.
    fn is_superseded(&self, term: u64, known: Option<LogPosition>) -> bool {
        known.is_some_and(|known| known.term < term && self.term_starts[&term] <= known.index)
    }

    /// Whether `at` is certain to precede `next`, the first entry of a later term.
    fn is_proven(&self, at: LogPosition, next: LogPosition) -> bool {
        let mut matched = self.sources.iter().filter(|source| source.is_matched);
        if matched.clone().any(|source| source.has(at)) {
            return true;
        }
        let has_term_begun = self.floor.is_some_and(|floor| floor.term == at.term)
            || matched.any(|source| source.last_before(at).is_some_and(|earlier| earlier.term == at.term));
        has_term_begun && next.term.checked_sub(at.term) == Some(1)
    }

    fn intact_replica_with(&self, at: Option<LogPosition>) -> Option<u64> {
        let mut intact = self.sources.iter().filter(|source| !source.log.is_fenced());
        let source = intact.rfind(|source| source.log.committed == at || at.is_some_and(|at| source.has(at)))?;
        Some(source.log.replica)
    }

    /// Replaces a fenced base with one that has an earlier checkpoint, if all entries between them are intact, and adds those to
    /// `accepted`. They have been verified, whereas the later checkpoint's segments may be damaged and have no other copy.
    fn earliest_base(&self, base: Base, accepted: &mut Vec<LogEntry>) -> Base {
        let (_, Some(mut at)) = base else { return base };
        if self.intact_replica_with(Some(at)).is_some() {
            return base;
        }

        let mut earliest = base;
        let mut between = Vec::new();
        while let Some(entry) = self.entries.get(&at)
            && at.index > 0
        {
            between.push((*entry).clone());
            at.index -= 1;
            let mut logs = self.sources.iter().map(|source| source.log);
            if let Some(log) = logs.rfind(|log| log.has_state && log.committed == Some(at)) {
                earliest = (log.replica, Some(at));
                accepted.append(&mut between);
            }
        }
        earliest
    }
}

/// Whether an entry can be the first of its term: a new leader's blank entry, or one that an earlier recovery put in a gap.
fn may_begin_term(group: RaftGroup, entry: &LogEntry) -> bool {
    match offline::decode(entry) {
        Ok(LoggedEntry::Blank) => true,
        Ok(LoggedEntry::Command(command)) if group != RaftGroup::REGISTRY => {
            ShardEntry::decode(command).is_ok_and(|command| command.log_time_ms == 0)
        }
        _ => false,
    }
}
