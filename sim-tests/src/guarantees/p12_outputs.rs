//! P12: the outputs of an ack are stored exactly once if that ack takes effect, and never otherwise. Those of one key are stored in the
//! order of their inputs.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent, grown_topics};

/// A topic, a partition and an offset.
type Input<'a> = (&'a str, u32, u64);

struct Ack<'a> {
    input: Input<'a>,
    outputs: u32,
    /// Whether it took effect, if the client was told.
    outcome: Option<bool>,
    /// The indexes of its stored outputs.
    stored: Vec<u32>,
}

/// Returns the violations in a history in which every ack has outputs, and no group seeks.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut acks: BTreeMap<u64, Ack<'_>> = BTreeMap::new();
    let mut effective: BTreeMap<Input<'_>, Vec<u64>> = BTreeMap::new();
    // The offset of the input and the index of the last output, by the input's partition and the output's topic and key.
    let mut last = BTreeMap::new();
    let grown = grown_topics(entries);
    for entry in entries {
        match entry.what {
            HistoryEvent::OutputsInvoke { ack, ref topic, partition, offset, outputs } => {
                acks.insert(
                    ack,
                    Ack { input: (topic.as_str(), partition, offset), outputs, outcome: None, stored: Vec::new() },
                );
            }
            HistoryEvent::OutputsOk { ack } | HistoryEvent::OutputsFail { ack, .. } => {
                let is_ok = matches!(entry.what, HistoryEvent::OutputsOk { .. });
                acks.entry(ack).and_modify(|ack| ack.outcome = Some(is_ok));
            }
            HistoryEvent::InputAcked { ref topic, partition, offset } => {
                effective.entry((topic.as_str(), partition, offset)).or_default();
            }
            HistoryEvent::OutputStored { ack: number, index, ref topic, partition: destination, ref key } => {
                let Some(ack) = acks.get_mut(&number) else {
                    broken.push(format!("an output of ack {number} is stored, but that was never sent"));
                    continue;
                };
                ack.stored.push(index);
                let (source, partition, offset) = ack.input;
                let destination = grown.contains(&topic.as_str()).then_some(destination);
                if last.insert((source, partition, topic, destination, key), (offset, index)) > Some((offset, index)) {
                    broken.push(format!("output {index} of {:?} follows a later one with key {key}", ack.input));
                }
            }
            _ => {}
        }
    }

    for (number, Ack { input, outputs, outcome, mut stored }) in acks {
        stored.sort_unstable();
        let is_stored = !stored.is_empty();
        if is_stored && !stored.iter().copied().eq(0..outputs) {
            broken.push(format!("ack {number} of {input:?} has {outputs} outputs, but these are stored: {stored:?}"));
        }
        if let Some(took_effect) = outcome.filter(|took_effect| *took_effect != is_stored) {
            let reported = if took_effect { "confirmed" } else { "rejected" };
            broken.push(format!("ack {number} of {input:?} was {reported}, and has {} stored outputs", stored.len()));
        }
        if is_stored {
            match effective.get_mut(&input) {
                Some(numbers) => numbers.push(number),
                None => broken.push(format!("the outputs of ack {number} are stored, but {input:?} is not acked")),
            }
        }
    }
    for (input, numbers) in effective.iter().filter(|(_, numbers)| numbers.len() != 1) {
        broken.push(format!("{input:?} is acked, and the outputs of these acks are stored: {numbers:?}"));
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::super::testing::history;
    use super::*;

    fn invoke(ack: u64, offset: u64) -> HistoryEvent {
        HistoryEvent::OutputsInvoke { ack, topic: "in".into(), partition: 0, offset, outputs: 2 }
    }

    /// Checks two attempts for offset 0, and one for offset 1, which is confirmed.
    fn violations(stored: &[(u64, u32)], rejected: u64) -> String {
        let mut what = vec![invoke(1, 0), invoke(2, 0), invoke(3, 1), HistoryEvent::OutputsOk { ack: 3 }];
        what.push(HistoryEvent::OutputsFail { ack: rejected, error: "stale".into() });
        what.extend([0, 1].map(|offset| HistoryEvent::InputAcked { topic: "in".into(), partition: 0, offset }));
        let output = |&(ack, index)| HistoryEvent::OutputStored {
            ack,
            index,
            topic: "out".into(),
            partition: 0,
            key: "k".into(),
        };
        what.extend(stored.iter().map(output));
        check(&history(what)).join("\n")
    }

    #[test]
    fn detects_each_kind_of_violation() {
        let correct = [(2, 0), (2, 1), (3, 0), (3, 1)];
        assert_eq!(violations(&correct, 1), "");
        assert!(violations(&correct, 2).contains("was rejected"));
        assert!(violations(&correct[..2], 1).contains("was confirmed"));
        assert!(violations(&correct[1..], 1).contains("these are stored: [1]"));
        assert!(violations(&correct[2..], 1).contains("these acks are stored: []"));
        assert!(violations(&[&correct[..], &[(3, 1)]].concat(), 1).contains("these are stored: [0, 1, 1]"));
        assert!(violations(&[&[(1, 0), (1, 1)], &correct[..]].concat(), 0).contains("these acks are stored: [1, 2]"));
        assert!(violations(&[(3, 0), (3, 1), (2, 0), (2, 1)], 1).contains("follows a later one"));
    }
}
