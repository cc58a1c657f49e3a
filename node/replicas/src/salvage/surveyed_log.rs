//! A replica's log as a survey carries it to the other nodes.

use std::io;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use weft_cluster_base::ids::{LogPosition, RaftGroup};
use weft_storage::{GroupLog, LogEntry, RecoveredGroup, Storage};

/// The part of a replica's log that a recovery can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedLog {
    pub(crate) group: RaftGroup,
    pub(crate) replica: u64,
    /// Whether the replica can continue its group. Otherwise it only supplies entries.
    pub(crate) has_state: bool,
    /// A committed position up to which the replica's data is complete.
    pub(crate) committed: Option<LogPosition>,
    pub(crate) contents: LogContents,
}

/// The entries that follow a log's committed position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LogContents {
    /// The last position of each term. No other replica needs the payloads, because the intact log that has most of them continues.
    Intact(Vec<LogPosition>),
    /// The intact entries, in order. Their indexes can have gaps.
    Fenced(#[serde(serialize_with = "serialize_entries", deserialize_with = "deserialize_entries")] Vec<LogEntry>),
}

impl SurveyedLog {
    /// Describes the log of a replica that is not fenced.
    pub(crate) fn intact(found: &RecoveredGroup, log: &GroupLog) -> SurveyedLog {
        let state = log.state();
        // A leader can save a commit position before its own disk has that entry.
        let saved = state.committed.filter(|at| log.term_at(at.index) == Some(at.term));
        let committed = saved.max(found.checkpoint.as_ref().map(|(at, _)| *at));
        let indexes = committed.map_or(0, |at| at.index + 1)..state.last.map_or(0, |at| at.index + 1);
        let positions = indexes.filter_map(|index| Some(LogPosition { term: log.term_at(index)?, index }));
        let contents = LogContents::Intact(term_ends(positions));
        SurveyedLog { group: found.group, replica: found.replica, has_state: true, committed, contents }
    }

    /// Reads the intact entries of a fenced replica, with their bodies.
    pub(crate) async fn fenced(found: &RecoveredGroup, storage: &Storage) -> io::Result<SurveyedLog> {
        let entries = storage.read_remains(found.group).await?;
        let committed = found.checkpoint.as_ref().map(|(at, _)| *at);
        // Without a checkpoint, only a log from its very beginning yields a state.
        let is_from_start = entries.first().is_some_and(|first| first.at.index == 0);
        let has_state = found.replica != 0 && (committed.is_some() || is_from_start);
        let contents = LogContents::Fenced(entries);
        Ok(SurveyedLog { group: found.group, replica: found.replica, has_state, committed, contents })
    }

    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self.contents, LogContents::Fenced(_))
    }
}

/// Returns the last position of each term.
pub(super) fn term_ends(positions: impl Iterator<Item = LogPosition>) -> Vec<LogPosition> {
    let mut ends: Vec<LogPosition> = Vec::new();
    for at in positions {
        ends.pop_if(|end| end.term == at.term);
        ends.push(at);
    }
    ends
}

#[derive(Serialize, Deserialize)]
struct EncodedEntry {
    at: LogPosition,
    crc: u32,
    /// Base64.
    payload: String,
}

fn crc_of(entry: &LogEntry) -> u32 {
    let position = [entry.at.term.to_le_bytes(), entry.at.index.to_le_bytes()];
    crc32c::crc32c_append(crc32c::crc32c(position.as_flattened()), &entry.payload)
}

fn serialize_entries<S: Serializer>(entries: &[LogEntry], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(entries.iter().map(|entry| EncodedEntry {
        at: entry.at,
        crc: crc_of(entry),
        payload: BASE64_STANDARD.encode(&entry.payload),
    }))
}

fn deserialize_entries<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<LogEntry>, D::Error> {
    let mut entries = Vec::new();
    for EncodedEntry { at, crc, payload } in Vec::deserialize(deserializer)? {
        let entry = LogEntry { at, payload: BASE64_STANDARD.decode(payload).map_err(de::Error::custom)?.into() };
        if crc_of(&entry) != crc {
            return Err(de::Error::custom(format_args!("log entry {at} does not match its CRC")));
        }
        entries.push(entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::salvage::merge;

    fn logs() -> Vec<SurveyedLog> {
        let at = |term, index| LogPosition { term, index };
        let log = |replica, contents| SurveyedLog {
            group: RaftGroup(3),
            replica,
            has_state: true,
            committed: Some(at(1, 4)),
            contents,
        };
        let entries = [6, 8].map(|index| LogEntry { at: at(2, index), payload: "payload".into() });
        vec![log(1, LogContents::Intact(vec![at(1, 5), at(2, 6)])), log(2, LogContents::Fenced(entries.into()))]
    }

    #[test]
    fn the_encoding_is_stable() {
        let text = serde_json::to_vec(&logs()).expect("it is JSON");
        weft_fuzz::golden("survey-logs", &text);
        assert_eq!(serde_json::from_slice::<Vec<SurveyedLog>>(&text).expect("it is valid"), logs());
    }

    #[test]
    fn a_damaged_survey_yields_no_other_entry() {
        let LogContents::Fenced(written) = logs().remove(1).contents else { panic!("the log is fenced") };
        weft_fuzz::run(&[serde_json::to_vec(&logs()).expect("it is JSON")], |text| {
            let Ok(logs) = serde_json::from_slice::<Vec<SurveyedLog>>(text) else { return };
            let Some(merged) = merge(&logs.iter().collect::<Vec<_>>()) else { return };
            assert!(merged.entries.iter().all(|entry| written.contains(entry)));
        });
    }
}
