//! The decisions that a node still knows: the newest, within bytes.

use std::collections::VecDeque;

use weft_cluster_base::ids::{Millis, NodeId};
use weft_proto::internal::v1::{AskDecisions, DecisionRecord};

/// The longest text that is kept of a decision.
const TEXT_BYTES_MAX: usize = 512;
/// Calls get one of this many parts of the capacity, and decisions about services get another. A flood of failed calls
/// therefore evicts no ejection, and a flood of ejections evicts no election.
const PARTS: usize = 4;
/// The most bytes that one node answers a question with.
const ANSWER_BYTES_MAX: usize = 256 << 10;

/// What a node has decided lately.
#[derive(Debug)]
pub struct History {
    of_calls: Kept,
    of_services: Kept,
    others: Kept,
}

#[derive(Debug)]
struct Kept {
    records: VecDeque<DecisionRecord>,
    bytes: usize,
    bytes_max: usize,
}

impl History {
    /// An empty one that keeps at most `bytes_max` bytes of decisions.
    pub fn new(bytes_max: usize) -> History {
        let part = bytes_max / PARTS;
        let kept = |bytes_max| Kept { records: VecDeque::new(), bytes: 0, bytes_max };
        History { of_calls: kept(part), of_services: kept(part), others: kept(bytes_max - 2 * part) }
    }

    /// Keeps one more, and forgets the oldest where there is no room for it.
    pub fn note(&mut self, now: Millis, record: DecisionRecord) {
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

    /// What it holds now, in bytes.
    pub fn bytes(&self) -> usize {
        self.of_calls.bytes + self.of_services.bytes + self.others.bytes
    }

    /// What matters to a question, oldest first. If that is too much for one answer, the newest of it. `me`: whose decisions
    /// these are.
    pub fn about(&self, asked: &AskDecisions, me: NodeId) -> Vec<DecisionRecord> {
        let parts = [&self.of_calls, &self.of_services, &self.others];
        let mut found: Vec<&DecisionRecord> = parts.into_iter().flat_map(|part| &part.records).collect();
        found.retain(|record| matters(record, asked, me));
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

/// What a decision takes in memory.
fn bytes_of(record: &DecisionRecord) -> usize {
    let texts = [&record.text, &record.namespace, &record.service, &record.method, &record.trace];
    size_of::<DecisionRecord>() + texts.iter().map(|text| text.len()).sum::<usize>()
}

fn matters(record: &DecisionRecord, asked: &AskDecisions, me: NodeId) -> bool {
    let is_call = !record.method.is_empty();
    let is_of_peer = record.group.is_none() && record.service.is_empty() && asked.peers.contains(&record.node);
    let is_of_service =
        !asked.service.is_empty() && (&record.namespace, &record.service) == (&asked.namespace, &asked.service);
    record.at_ms >= asked.since_ms
        && (is_of_peer
            || is_of_service
            || asked.group.is_some() && record.group == asked.group
            || !asked.trace.is_empty() && record.trace == asked.trace
            || asked.node != 0 && !is_call && (record.node == asked.node || me.0 == asked.node))
}
