//! A node's most recent decisions, limited in bytes.

use std::collections::VecDeque;

use weft_cluster_base::ids::{Millis, NodeId};
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};

/// Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 512;
/// Calls get one of this many parts of the capacity, and decisions about services get another. A flood of failed calls
/// therefore evicts no ejection, and a flood of ejections evicts no election.
const PARTS: usize = 4;
/// Maximum size of one node's response to a query, in bytes.
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// A node's recent decisions.
#[derive(Debug)]
pub struct History {
    of_calls: RecordBuffer,
    of_services: RecordBuffer,
    others: RecordBuffer,
}

#[derive(Debug)]
struct RecordBuffer {
    records: VecDeque<DecisionRecord>,
    bytes: usize,
    bytes_max: usize,
}

impl History {
    /// Creates an empty history that keeps at most `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> History {
        let part = bytes_max / PARTS;
        let kept = |bytes_max| RecordBuffer { records: VecDeque::new(), bytes: 0, bytes_max };
        History { of_calls: kept(part), of_services: kept(part), others: kept(bytes_max - 2 * part) }
    }

    /// Adds a record, and evicts the oldest of its kind if necessary.
    pub fn record(&mut self, now: Millis, record: DecisionRecord) {
        let mut record = DecisionRecord { at_ms: now.0, ..record };
        record.text.truncate(record.text.floor_char_boundary(TEXT_BYTES_MAX));
        let kept = match (record.method.is_empty(), record.service.is_empty()) {
            (false, _) => &mut self.of_calls,
            (true, false) => &mut self.of_services,
            (true, true) => &mut self.others,
        };
        kept.bytes += bytes_of(&record);
        kept.records.push_back(record);
        while kept.bytes > kept.bytes_max {
            let Some(oldest) = kept.records.pop_front() else { return };
            kept.bytes -= bytes_of(&oldest);
        }
    }

    /// Returns the memory in use, in bytes.
    pub fn bytes(&self) -> usize {
        self.of_calls.bytes + self.of_services.bytes + self.others.bytes
    }

    /// Returns the records that match a query, oldest first. If they exceed the response limit, returns the newest.
    /// `me` is this node.
    pub fn about(&self, query: &AskDecisions, me: NodeId) -> Vec<DecisionRecord> {
        let parts = [&self.of_calls, &self.of_services, &self.others];
        let mut found: Vec<&DecisionRecord> = parts.into_iter().flat_map(|part| &part.records).collect();
        found.retain(|record| matters(record, query, me));
        found.sort_by_key(|record| record.at_ms);
        let mut bytes = 0;
        let fits = |record: &&&DecisionRecord| {
            bytes += bytes_of(record);
            bytes <= ANSWER_BYTES_MAX
        };
        let count = found.iter().rev().take_while(fits).count();
        found[found.len() - count..].iter().map(|record| (*record).clone()).collect()
    }
}

/// Returns a record's size in memory.
fn bytes_of(record: &DecisionRecord) -> usize {
    let texts = [&record.text, &record.namespace, &record.service, &record.method, &record.trace];
    size_of::<DecisionRecord>() + texts.iter().map(|text| text.len()).sum::<usize>()
}

fn matters(record: &DecisionRecord, query: &AskDecisions, me: NodeId) -> bool {
    let is_call = !record.method.is_empty();
    let is_of_peer = record.group.is_none() && record.service.is_empty() && query.peers.contains(&record.node);
    let is_of_service =
        !query.service.is_empty() && (&record.namespace, &record.service) == (&query.namespace, &query.service);
    record.at_ms >= query.since_ms
        && (is_of_peer
            || is_of_service
            || query.group.is_some() && record.group == query.group
            || !query.trace.is_empty() && record.trace == query.trace
            || query.node != 0 && !is_call && (record.node == query.node || me.0 == query.node))
}
