//! P9: every event that is served equals the published one bit for bit, even after disk corruption.

use crate::history::{Entry, HistoryEvent, final_log};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let bad = entries.iter().filter_map(|entry| match &entry.what {
        HistoryEvent::Observed { partition, offset, id, intact: false, .. }
        | HistoryEvent::Delivered { partition, offset, id, intact: false, .. }
        | HistoryEvent::Final { partition, offset, id, intact: false, .. } => {
            Some(format!("{} was served a damaged event {id} at {partition}/{offset}", entry.who))
        }
        _ => None,
    });
    bad.collect()
}

/// Counts the events of the final log, if a bit has flipped on any disk.
pub(super) fn exposed_events(entries: &[Entry]) -> usize {
    let is_flip = |entry: &Entry| matches!(&entry.what, HistoryEvent::Fault { text } if text.contains("flipped"));
    if entries.iter().any(is_flip) { final_log(entries).len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::{history, stored};
    use crate::history::HistoryEvent;

    #[test]
    fn detects_corrupt_events() {
        assert!(check(&history(vec![stored(1, 0)])).is_empty());
        let bad = HistoryEvent::Observed { partition: 0, offset: 0, epoch: 1, id: 1, intact: false };
        assert_eq!(check(&history(vec![bad])).len(), 1);
    }
}
