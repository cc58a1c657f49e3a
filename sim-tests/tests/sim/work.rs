//! `HANDLED` publishes and deduplicated resends during failovers; and filtered, delayed, expiring and failing events
//! under random faults.

use std::collections::{BTreeMap, BTreeSet};

use weft_sim::history::HistoryEvent;
use weft_sim::plan::{ConsumerBehaviour, Fault, Plan};
use weft_sim::workload::selective::Kind;

use super::scenarios::{ms, plan, random, run_checked, seeds};

/// The checkers verify that reported outcomes match the consumers' actions and that no ID is stored twice. This test
/// ensures that those cases occur.
#[test]
fn reports_handled_outcomes_and_deduplicates_through_failovers() {
    let group = ConsumerBehaviour { parks_per_mille: 100, ..ConsumerBehaviour::default() };
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    for seed in seeds([131, 132]) {
        let faults = vec![kill(1_500, 0), kill(3_000, 1), kill(4_500, 2), kill(6_000, 0), kill(7_500, 1)];
        let verdict = run_checked(Plan { group, work: true, producers: 0, ..plan(seed, ms(12_000), faults) });
        let outcomes = verdict.history.iter().filter_map(|entry| match entry.what {
            HistoryEvent::Handled { parked, .. } => Some(parked),
            _ => None,
        });
        let outcomes: Vec<bool> = outcomes.collect();
        let parked = outcomes.iter().filter(|parked| **parked).count();
        let sent = verdict
            .history
            .iter()
            .filter(|entry| entry.who.starts_with("waiting") && matches!(entry.what, HistoryEvent::PublishOk { .. }));
        assert!(parked > 3 && outcomes.len() - parked > 50, "{seed}: {parked} of {} were parked", outcomes.len());
        assert_eq!(outcomes.len(), sent.count(), "{seed}: every publish got the group's result");
        let mut positions: BTreeMap<u64, BTreeSet<(u32, u64)>> = BTreeMap::new();
        let mut repeated = 0;
        for entry in verdict.history.iter().filter(|entry| entry.who == "repeating") {
            if let HistoryEvent::PublishOk { id, partition, offset, duplicate, .. } = entry.what {
                positions.entry(id).or_default().insert((partition, offset));
                repeated += usize::from(duplicate);
            }
        }
        assert!(
            repeated > 10 && positions.values().all(|positions| positions.len() == 1),
            "{seed}: {repeated} {positions:?}"
        );
    }
}

/// P4 allows some events to reach no consumer. This test checks that they are the right ones.
#[test]
fn events_are_filtered_delayed_expired_and_parked_under_random_faults() {
    // An event that a consumer does not settle could expire or be dead-lettered without a trace in the history.
    let group = ConsumerBehaviour {
        leaves_per_mille: 0,
        forgets_per_mille: 0,
        nacks_per_mille: 0,
        ..ConsumerBehaviour::default()
    };
    for seed in seeds([1340, 1341, 1342, 1343, 1344, 1345, 1346, 1347]) {
        let verdict = run_checked(Plan { group, selective: true, producers: 0, ..random(seed) });
        let mut stored = BTreeMap::new();
        let mut fired = BTreeMap::new();
        let mut delivered = BTreeSet::new();
        let mut parked = BTreeSet::new();
        let mut expired = 0;
        for entry in &verdict.history {
            match entry.what {
                HistoryEvent::Final { id, partition, offset, .. } => drop(stored.insert(id, (partition, offset))),
                HistoryEvent::Fired { id, partition, offset } => drop(fired.insert(id, (partition, offset))),
                HistoryEvent::Delivered { id, .. } => drop(delivered.insert(id)),
                HistoryEvent::Parked { id, .. } => drop(parked.insert(id)),
                HistoryEvent::Expired { events } => expired = events as usize,
                _ => {}
            }
        }
        let of = |kind| stored.keys().copied().filter(|id| Kind::of(*id) == kind).collect::<BTreeSet<u64>>();
        let unwanted = of(Kind::Unwanted);
        let failing = of(Kind::Failing);
        let perishable = of(Kind::Perishable);
        assert!(!unwanted.is_empty() && unwanted.is_disjoint(&delivered), "{seed}: the filter lets through too much");
        assert!(!failing.is_empty() && failing.is_subset(&parked), "{seed}: of {failing:?}, {parked:?} are parked");
        let unseen = perishable.iter().filter(|id| !delivered.contains(id) && !parked.contains(id)).count();
        assert!(unseen > 0 && (unseen..=perishable.len()).contains(&expired), "{seed}: {unseen}, {expired} expired");
        assert!(!fired.is_empty(), "{seed}: some were delayed");
        assert!(
            fired.iter().all(|(id, place)| stored.get(id) == Some(place)),
            "{seed}: tickets report their events' offsets"
        );
    }
}
