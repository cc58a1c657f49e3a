//! P9: every event that is served equals the published one bit for bit, even after disk corruption.

use crate::history::{Entry, What};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let bad = entries.iter().filter_map(|entry| match &entry.what {
        What::Observed { partition, offset, id, intact: false, .. }
        | What::Delivered { partition, offset, id, intact: false, .. }
        | What::Final { partition, offset, id, intact: false, .. } => {
            Some(format!("{} was served a damaged event {id} at {partition}/{offset}", entry.who))
        }
        _ => None,
    });
    bad.collect()
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::history::What;
    use crate::promises::testing::{history, stored};

    #[test]
    fn detects_corrupt_events() {
        assert!(check(&history(vec![stored(1, 0)])).is_empty());
        let bad = What::Observed { partition: 0, offset: 0, epoch: 1, id: 1, intact: false };
        assert_eq!(check(&history(vec![bad])).len(), 1);
    }
}
