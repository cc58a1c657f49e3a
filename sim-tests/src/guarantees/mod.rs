//! One checker per guarantee. Each reads the history and returns the violations.

pub mod coverage;
pub mod handled;
pub mod kafka;
pub mod p10_graceful;
pub mod p11_owned_keys;
pub mod p12_outputs;
pub mod p13_key_expiry;
pub mod p14_keyed_calls;
pub mod p15_queued_calls;
pub mod p16_transactions;
pub mod p17_zone_loss;
pub mod p18_backups;
pub mod p1_durable;
pub mod p20_progress;
pub mod p2_identical;
pub mod p3_once_in;
pub mod p4_at_least_once_out;
pub mod p5_ordered;
pub mod p6_one_owner;
pub mod p7_registry;
pub mod p8_call_outcomes;
pub mod p9_no_silent_corruption;
pub mod repair;
mod running_jobs;
pub mod tolerance;

use crate::history::{Entry, HistoryEvent};
use crate::plan::Expectation;

/// A guarantee's checker.
struct Checker {
    guarantee: &'static str,
    check: fn(&[Entry]) -> Vec<String>,
    /// Each kind of thing that it checks, with a function that counts those in a history.
    subjects: &'static [(&'static str, fn(&[Entry]) -> usize)],
}

/// Expands to a function that counts the entries that match a pattern.
macro_rules! count {
    ($pattern:pat $(if $guard:expr)?) => {
        |entries| entries.iter().filter(|entry| matches!(&entry.what, $pattern $(if $guard)?)).count()
    };
}

const CHECKERS: &[Checker] = {
    use HistoryEvent::*;
    &[
        Checker { guarantee: "repair", check: repair::check, subjects: &[("damaged files", repair::damaged_files)] },
        Checker { guarantee: "P1", check: p1_durable::check, subjects: &[("receipts", count!(PublishOk { .. }))] },
        Checker {
            guarantee: "P2",
            check: p2_identical::check,
            subjects: &[("events on disks", count!(OnDisk { .. }))],
        },
        Checker {
            guarantee: "P3",
            check: p3_once_in::check,
            subjects: &[("resent events", count!(PublishOk { duplicate: true, .. }))],
        },
        Checker {
            guarantee: "P4",
            check: p4_at_least_once_out::check,
            subjects: &[
                ("acks", count!(AckOk { .. })),
                ("redeliveries", count!(Redispatched { .. })),
                ("dead letters", count!(Parked { .. })),
            ],
        },
        Checker { guarantee: "P4", check: handled::check, subjects: &[("handled receipts", count!(Handled { .. }))] },
        Checker { guarantee: "P5", check: p5_ordered::check, subjects: &[("deliveries", count!(Delivered { .. }))] },
        Checker {
            guarantee: "P6",
            check: p6_one_owner::check,
            subjects: &[("later epochs", count!(Owner { epoch: 2.., .. }))],
        },
        Checker { guarantee: "P7", check: p7_registry::check, subjects: &[("writes", count!(RegistryOk { .. }))] },
        Checker { guarantee: "P8", check: p8_call_outcomes::check, subjects: &[("runs", count!(CallRan { .. }))] },
        Checker {
            guarantee: "P9",
            check: p9_no_silent_corruption::check,
            subjects: &[("events after corruption", p9_no_silent_corruption::exposed_events)],
        },
        Checker {
            guarantee: "P10",
            check: p10_graceful::check,
            subjects: &[("planned actions", p10_graceful::actions)],
        },
        Checker { guarantee: "P10", check: running_jobs::check, subjects: &[("jobs", count!(JobEnded { .. }))] },
        Checker { guarantee: "P11", check: p11_owned_keys::check, subjects: &[("runs", count!(KeyBegan { .. }))] },
        Checker { guarantee: "P12", check: p12_outputs::check, subjects: &[("outputs", count!(OutputStored { .. }))] },
        Checker {
            guarantee: "P13",
            check: p13_key_expiry::check,
            subjects: &[("values", count!(ValueWritten { .. })), ("lock checks", count!(LockHeld { .. }))],
        },
        Checker {
            guarantee: "P14",
            check: p14_keyed_calls::check,
            subjects: &[("responses", count!(KeyedOutcome { run: Some(_), .. }))],
        },
        Checker {
            guarantee: "P15",
            check: p15_queued_calls::check,
            subjects: &[("completed calls", count!(QueuedEnded { run: Some(_), .. }))],
        },
        Checker {
            guarantee: "P16",
            check: p16_transactions::check,
            subjects: &[("committed records", p16_transactions::records)],
        },
        Checker {
            guarantee: "P17",
            check: p17_zone_loss::check,
            subjects: &[("outages", count!(Expecting { expects: Expectation::ZoneTolerance }))],
        },
        Checker {
            guarantee: "P18",
            check: p18_backups::check,
            subjects: &[
                ("backups with outputs", p18_backups::with_outputs),
                ("backups with transactions", p18_backups::with_transactions),
            ],
        },
        Checker { guarantee: "P20", check: p20_progress::check, subjects: &[("rounds", count!(Progress { .. }))] },
        Checker {
            guarantee: "Kafka",
            check: kafka::check,
            subjects: &[("groups", count!(KafkaGroups { history } if !history.entries.is_empty()))],
        },
        Checker {
            guarantee: "health",
            check: tolerance::check,
            subjects: &[("challenges", |entries| tolerance::challenges(entries).len())],
        },
    ]
};

/// Runs all checkers. Each returned line names a guarantee and describes a violation.
pub fn check(entries: &[Entry]) -> Vec<String> {
    let broken = CHECKERS.iter().flat_map(|Checker { guarantee, check, .. }| {
        check(entries).into_iter().map(move |violation| format!("{guarantee}: {violation}"))
    });
    broken.collect()
}

/// Returns the part of a history to which an expectation applies.
fn expecting(entries: &[Entry], wanted: Expectation) -> &[Entry] {
    let start =
        entries.iter().position(|entry| matches!(entry.what, HistoryEvent::Expecting { expects } if expects == wanted));
    &entries[start.unwrap_or(entries.len())..]
}

/// Builds histories for the checkers' own tests.
#[cfg(test)]
pub(crate) mod testing {
    use crate::history::{Entry, HistoryEvent};

    /// The entries, one millisecond apart.
    pub(crate) fn history(what: Vec<HistoryEvent>) -> Vec<Entry> {
        let entry = |(at, what)| Entry { at_us: at as u64 * 1000, who: "test".to_owned(), what };
        what.into_iter().enumerate().map(entry).collect()
    }

    pub(crate) fn publish(id: u64) -> HistoryEvent {
        HistoryEvent::PublishInvoke { id, key: "k".to_owned(), idempotent: true }
    }

    pub(crate) fn receipt(id: u64, offset: u64) -> HistoryEvent {
        HistoryEvent::PublishOk {
            id,
            partition: 0,
            offset,
            epoch: 1,
            fsynced: vec!["n1".into(), "n2".into()],
            duplicate: false,
        }
    }

    pub(crate) fn stored(id: u64, offset: u64) -> HistoryEvent {
        HistoryEvent::Final { partition: 0, offset, epoch: 1, id, key: "k".to_owned(), intact: true }
    }

    pub(crate) fn delivered(id: u64, offset: u64, epoch: u64) -> HistoryEvent {
        HistoryEvent::Delivered { partition: 0, offset, epoch, given: (1, 1), id, key: "k".to_owned(), intact: true }
    }

    pub(crate) fn ack(offset: u64, epoch: u64) -> HistoryEvent {
        HistoryEvent::AckInvoke { partition: 0, offset, epoch }
    }

    pub(crate) fn acked(offset: u64, epoch: u64) -> HistoryEvent {
        HistoryEvent::AckOk { partition: 0, offset, epoch }
    }
}
