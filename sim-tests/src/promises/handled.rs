//! What a publisher is told that the group has come to is what a consumer had said of the event before (P4 as publishers see it).

use std::collections::BTreeSet;

use crate::history::{Entry, Place, What};

/// What broke the promise.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut acked = BTreeSet::<Place>::new();
    let mut given_up = BTreeSet::<Place>::new();
    let mut broken = Vec::new();
    for entry in entries {
        match entry.what {
            What::AckInvoke { partition, offset, .. } => drop(acked.insert((partition, offset))),
            What::GivenUp { partition, offset, .. } => drop(given_up.insert((partition, offset))),
            What::Handled { id, partition, offset, parked } => {
                let said = if parked { &given_up } else { &acked };
                if !said.contains(&(partition, offset)) {
                    let told = if parked { "parked" } else { "acked" };
                    broken.push(format!(
                        "event {id} at {partition}/{offset} was told to be {told}; nobody had done that"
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
    use crate::history::What;
    use crate::promises::testing::{ack, history};

    #[test]
    fn an_outcome_that_nobody_has_caused_is_noticed() {
        let told = |parked| What::Handled { id: 1, partition: 0, offset: 0, parked };
        assert!(check(&history(vec![ack(0, 1), told(false)])).is_empty());
        assert_eq!(check(&history(vec![told(false), ack(0, 1), told(true)])).len(), 2);
    }
}
