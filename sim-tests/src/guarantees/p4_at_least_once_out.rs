//! P4: every stored event reaches the group, and none is delivered after its ack is confirmed. An event that was never
//! acked must be in the dead-letter topic, exactly once.
//!
//! A network partition can delay a delivery until after the ack of a later attempt. Its (epoch, dispatch, attempt)
//! shows that it was dispatched earlier, so only a delivery newer than the acked one is a violation. The exception is
//! a later attempt of the same dispatch that the leader sent before the confirmation, which can overtake it.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{DeliveryOrder, Entry, HistoryEvent, LogPosition, final_log};

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let mut broken = Vec::new();
    // When the ack was confirmed, and the newest delivery by then.
    let mut acked: BTreeMap<LogPosition, (u64, (u64, DeliveryOrder))> = BTreeMap::new();
    let mut delivered: BTreeMap<LogPosition, (u64, DeliveryOrder)> = BTreeMap::new();
    let mut sent_before_ack = BTreeSet::new();
    let mut spared = BTreeSet::new();
    for entry in entries {
        match &entry.what {
            HistoryEvent::Redispatched { partition, offset, epoch, given } => {
                let position = (*partition, *offset);
                if !acked.contains_key(&position) {
                    sent_before_ack.insert((position, (*epoch, *given)));
                }
            }
            HistoryEvent::Spared { partition, offset } => drop(spared.insert((*partition, *offset))),
            HistoryEvent::AckOk { partition, offset, .. } => {
                let position = (*partition, *offset);
                let newest = delivered.get(&position).copied().unwrap_or_default();
                acked.entry(position).or_insert((entry.at_us, newest));
            }
            HistoryEvent::Delivered { partition, offset, epoch, given, .. } => {
                let position = (*partition, *offset);
                let this = (*epoch, *given);
                let newest = delivered.entry(position).or_default();
                *newest = this.max(*newest);
                let Some((at, known @ (acked_epoch, (acked_dispatch, _)))) = acked.get(&position) else { continue };
                let is_same_dispatch = (epoch, &given.0) == (acked_epoch, acked_dispatch);
                let was_in_transit = is_same_dispatch && sent_before_ack.contains(&(position, this));
                if this > *known && !was_in_transit {
                    broken.push(format!(
                        "{partition}/{offset} was delivered to {} at {} us (epoch {epoch}, dispatch {}, attempt {}), its \
                         ack was confirmed at {at} us",
                        entry.who, entry.at_us, given.0, given.1
                    ));
                }
            }
            _ => {}
        }
    }
    // A history without a group has nothing to deliver.
    if !delivered.is_empty() {
        let is_missing = |position: &LogPosition| !delivered.contains_key(position) && !spared.contains(position);
        for (position, id) in final_log(entries).iter().filter(|(position, _)| is_missing(position)) {
            broken.push(format!("event {id} at {}/{} never reached the group", position.0, position.1));
        }
    }
    check_dead_letters(entries, &mut broken);
    broken
}

fn check_dead_letters(entries: &[Entry], broken: &mut Vec<String>) {
    let log = final_log(entries);
    let mut missing = never_acked(entries);
    let mut parked = BTreeSet::new();
    for entry in entries {
        let HistoryEvent::Parked { partition, offset, id, intact } = entry.what else { continue };
        let position = (partition, offset);
        missing.remove(&position);
        if !parked.insert(position) {
            broken.push(format!("event {id} of {partition}/{offset} is in the dead-letter topic twice"));
        }
        if log.get(&position) != Some(&id) || !intact {
            broken.push(format!(
                "event {id} is in the dead-letter topic, and differs from the event at {partition}/{offset}"
            ));
        }
    }
    for (partition, offset) in missing {
        broken.push(format!("{partition}/{offset} was never acked, and is not in the dead-letter topic"));
    }
}

/// Returns the events that were delivered but never acked, or none if no consumer dead-lettered an event.
pub fn never_acked(entries: &[Entry]) -> BTreeSet<LogPosition> {
    let mut positions: BTreeSet<LogPosition> = entries
        .iter()
        .filter_map(|entry| match entry.what {
            HistoryEvent::Delivered { partition, offset, .. } => Some((partition, offset)),
            _ => None,
        })
        .collect();
    // Only dead-lettering can remove an event without an ack.
    let given_up = entries.iter().any(|entry| matches!(entry.what, HistoryEvent::GivenUp { .. }));
    for entry in entries {
        if let HistoryEvent::AckInvoke { partition, offset, .. } = entry.what {
            positions.remove(&(partition, offset));
        }
    }
    if given_up { positions } else { BTreeSet::new() }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::guarantees::testing::{ack, acked, delivered, history, stored};
    use crate::history::HistoryEvent;

    #[test]
    fn detects_delivery_after_ack_and_missing_delivery() {
        assert!(check(&history(vec![delivered(1, 0, 1), ack(0, 1), acked(0, 1), stored(1, 0)])).is_empty());
        assert_eq!(check(&history(vec![delivered(1, 0, 1), acked(0, 1), delivered(1, 0, 2)])).len(), 1);
        // The older delivery was already in flight when the ack was confirmed.
        assert!(check(&history(vec![delivered(1, 0, 2), acked(0, 2), delivered(1, 0, 1)])).is_empty());
        // A new dispatch counts its attempts from 1.
        let again = |given| HistoryEvent::Delivered {
            partition: 0,
            offset: 0,
            epoch: 1,
            given,
            id: 1,
            key: "k".into(),
            intact: true,
        };
        assert_eq!(check(&history(vec![again((1, 2)), acked(0, 1), again((2, 1))])).len(), 1);
        assert!(check(&history(vec![again((2, 1)), acked(0, 1), again((1, 2))])).is_empty());
        // Only the time of sending decides whether a later attempt was in transit.
        let sent = |given| HistoryEvent::Redispatched { partition: 0, offset: 0, epoch: 1, given };
        let mut overtaken = history(vec![again((1, 1)), sent((1, 2)), acked(0, 1), again((1, 2))]);
        overtaken[3].at_us += 10_000_000;
        assert!(check(&overtaken).is_empty());
        assert_eq!(check(&history(vec![again((1, 1)), acked(0, 1), sent((1, 2)), again((1, 2))])).len(), 1);
        assert_eq!(check(&history(vec![again((1, 1)), sent((1, 2)), acked(0, 1), again((1, 3))])).len(), 1);
        assert_eq!(check(&history(vec![again((1, 1)), sent((2, 2)), acked(0, 1), again((2, 2))])).len(), 1);
        assert_eq!(check(&history(vec![delivered(1, 0, 1), stored(1, 0), stored(2, 1)])).len(), 1);
        let spared = HistoryEvent::Spared { partition: 0, offset: 1 };
        assert_eq!(check(&history(vec![delivered(1, 0, 1), spared, stored(2, 1), stored(3, 2)])).len(), 1);
    }
}
