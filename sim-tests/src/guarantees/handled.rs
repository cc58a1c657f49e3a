//! P4 as publishers see it: a receipt reports an event as acked or dead-lettered only after a consumer has done that.

use std::collections::BTreeSet;

use crate::history::{Entry, HistoryEvent, LogPosition};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut acked = BTreeSet::<LogPosition>::new();
    let mut given_up = BTreeSet::<LogPosition>::new();
    let mut broken = Vec::new();
    for entry in entries {
        match entry.what {
            HistoryEvent::AckInvoke { partition, offset, .. } => drop(acked.insert((partition, offset))),
            HistoryEvent::GivenUp { partition, offset, .. } => drop(given_up.insert((partition, offset))),
            HistoryEvent::Handled { id, partition, offset, parked } => {
                let settled = if parked { &given_up } else { &acked };
                if !settled.contains(&(partition, offset)) {
                    let outcome = if parked { "parked" } else { "acked" };
                    broken.push(format!(
                        "event {id} at {partition}/{offset} was reported as {outcome}, but no consumer had done that"
                    ));
                }
            }
            _ => {}
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::{ack, history};
    use crate::history::HistoryEvent;

    #[test]
    fn detects_outcome_without_settlement() {
        let reported = |parked| HistoryEvent::Handled { id: 1, partition: 0, offset: 0, parked };
        assert!(check(&history(vec![ack(0, 1), reported(false)])).is_empty());
        assert_eq!(check(&history(vec![reported(false), ack(0, 1), reported(true)])).len(), 2);
    }
}
