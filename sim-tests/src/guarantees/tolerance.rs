//! The health report is true: if a node claims that the cluster tolerates a failure and the harness then kills one, every partition
//! and the registry accept writes again within the failover time.

use std::collections::BTreeSet;

use crate::history::{Entry, HistoryEvent};

/// The time within which writes must resume: 1 s for a failover, 2 s by which a replica in sync may lag, and 1 s of client backoff.
const RESUME_US_MAX: u64 = 4_000_000;
/// A receipt that arrives this soon after the kill may have been sent before it.
const IN_FLIGHT_US_MAX: u64 = 200_000;
/// A fault that began this shortly before a claim may not have been detected yet.
const DETECTION_US_MAX: u64 = 1_000_000;

/// Returns the violations in a history.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let partitions = written_partitions(entries.iter());
    let mut broken = Vec::new();
    for challenge in challenges(entries) {
        let HistoryEvent::Challenged { claimed_by, victim } = &challenge.what else { continue };
        let window = challenge.at_us..=challenge.at_us + RESUME_US_MAX;
        let afterwards = || entries.iter().filter(|entry| window.contains(&entry.at_us));
        let resumed = written_partitions(afterwards().filter(|entry| entry.at_us > challenge.at_us + IN_FLIGHT_US_MAX));
        let mut stalled: Vec<String> = partitions.difference(&resumed).map(|it| format!("partition {it}")).collect();
        if !afterwards().any(|entry| matches!(entry.what, HistoryEvent::RegistryResumed)) {
            stalled.push("the registry".to_owned());
        }
        if !stalled.is_empty() {
            broken.push(format!(
                "{claimed_by} claimed at {} ms that a failure is tolerated, but without {victim} these accepted no write for {} ms: {}",
                challenge.at_us / 1_000,
                RESUME_US_MAX / 1_000,
                stalled.join(", ")
            ));
        }
    }
    broken
}

/// Returns the challenges that can be judged, because no second fault began around them and the workload kept running.
pub fn challenges(entries: &[Entry]) -> Vec<&Entry> {
    let is_alone = |challenge: &&Entry| {
        let window = challenge.at_us.saturating_sub(DETECTION_US_MAX)..=challenge.at_us + RESUME_US_MAX;
        entries.iter().filter(|entry| window.contains(&entry.at_us) && is_disturbance(entry)).count() <= 1
    };
    entries.iter().filter(|entry| matches!(entry.what, HistoryEvent::Challenged { .. })).filter(is_alone).collect()
}

/// Whether an entry is the start of a fault, the exit of a node or the end of the storm. A challenge's own kill is one of them.
fn is_disturbance(entry: &Entry) -> bool {
    let HistoryEvent::Fault { text } = &entry.what else { return false };
    // The harness records a fault by the name of its variant.
    let is_fault = text.starts_with(char::is_uppercase) && !text.starts_with("Challenge");
    is_fault || text.contains(" ended: ") || text == "heal"
}

fn written_partitions<'a>(entries: impl Iterator<Item = &'a Entry>) -> BTreeSet<u32> {
    let partition = |entry: &Entry| match entry.what {
        HistoryEvent::PublishOk { partition, .. } => Some(partition),
        _ => None,
    };
    entries.filter_map(partition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guarantees::testing::receipt;

    /// Returns the violations of a challenge at 10 s that is followed by `later`, with times in milliseconds.
    fn violations(later: Vec<(u64, HistoryEvent)>) -> Vec<String> {
        let challenged = HistoryEvent::Challenged { claimed_by: "n2".into(), victim: "n1".into() };
        let start = [(0, receipt(0, 0)), (10_000, challenged), (10_001, fault("Kill { node: 0 }"))];
        let entry = |(ms, what): (u64, HistoryEvent)| Entry { at_us: ms * 1_000, who: "test".into(), what };
        check(&start.into_iter().chain(later).map(entry).collect::<Vec<_>>())
    }

    fn fault(text: &str) -> HistoryEvent {
        HistoryEvent::Fault { text: text.into() }
    }

    #[test]
    fn writes_must_resume_unless_another_fault_intervenes() {
        let registry = || (11_000, HistoryEvent::RegistryResumed);
        assert_eq!(violations(vec![registry(), (13_900, receipt(1, 1))]), [""; 0]);
        assert!(violations(vec![registry(), (14_100, receipt(1, 1))])[0].ends_with("ms: partition 0"));
        assert!(violations(vec![(10_010, receipt(1, 1)), registry()])[0].ends_with("ms: partition 0"));
        assert!(violations(vec![(11_000, receipt(1, 1))])[0].ends_with("ms: the registry"));
        assert_eq!(violations(vec![(11_000, fault("n3 starts"))]).len(), 1);
        assert_eq!(violations(vec![(11_000, fault("n3 ended: aborted"))]), [""; 0]);
    }
}
