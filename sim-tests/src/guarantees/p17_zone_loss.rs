//! P17: every partition and the registry keep accepting writes through the loss of a zone, and no disk fills.
//!
//! It applies only to plans whose sole failure is that of one zone.

use std::collections::BTreeMap;

use crate::history::{Entry, HistoryEvent};
use crate::plan::Expectation;

/// The longest time without a write: the detection of a silent zone, an election, and a client's timeout and retry.
const GAP_US_MAX: u64 = 12_000_000;

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    // By partition, with `None` for the registry.
    let mut written_at = BTreeMap::<Option<u32>, u64>::new();
    for entry in super::expecting(entries, Expectation::ZoneTolerance) {
        if let Some((partition, at_us)) = written_at.iter().find(|(_, at_us)| entry.at_us > **at_us + GAP_US_MAX) {
            let subject = partition.map_or_else(|| "the registry".to_owned(), |it| format!("partition {it}"));
            broken.push(format!("{subject} accepted no write for {} ms from {} ms", GAP_US_MAX / 1_000, at_us / 1_000));
            break;
        }
        match &entry.what {
            HistoryEvent::PublishOk { partition, .. } => {
                written_at.insert(Some(*partition), entry.at_us);
            }
            HistoryEvent::RegistryOk { .. } | HistoryEvent::RegistryRefused { .. } => {
                written_at.insert(None, entry.at_us);
            }
            HistoryEvent::PublishFail { error, .. } if error.to_lowercase().contains("disk") => {
                broken.push(format!("a publish failed at {} ms: {error}", entry.at_us / 1_000));
                break;
            }
            HistoryEvent::Fault { text } if text == "heal" => break,
            _ => {}
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::super::testing::{history, receipt};
    use super::*;

    #[test]
    fn finds_a_stalled_partition_and_a_full_disk() {
        let expecting = HistoryEvent::Expecting { expects: Expectation::ZoneTolerance };
        let mut entries = history(vec![expecting.clone(), receipt(1, 0), receipt(2, 1)]);
        assert_eq!(check(&entries).len(), 0);
        entries[2].at_us += GAP_US_MAX;
        assert_eq!(check(&entries).len(), 1);
        assert_eq!(
            check(&history(vec![expecting, HistoryEvent::PublishFail { id: 1, error: "DISK_FULL".into() }])).len(),
            1
        );
    }
}
