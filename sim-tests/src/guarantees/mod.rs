//! One checker per guarantee. Each reads the history and returns the violations.

pub mod handled;
pub mod kafka;
pub mod p11_owned_keys;
pub mod p12_outputs;
pub mod p13_key_expiry;
pub mod p14_keyed_calls;
pub mod p15_queued_calls;
pub mod p16_transactions;
pub mod p18_zone_loss;
pub mod p1_durable;
pub mod p2_identical;
pub mod p3_once_in;
pub mod p4_at_least_once_out;
pub mod p5_ordered;
pub mod p6_one_owner;
pub mod p7_registry;
pub mod p8_call_outcomes;
pub mod p9_no_silent_corruption;
pub mod repair;
pub mod tolerance;

use crate::history::Entry;

/// Runs all checkers. Each returned line names a guarantee and describes a violation.
pub fn check(entries: &[Entry]) -> Vec<String> {
    type Checker = fn(&[Entry]) -> Vec<String>;
    let checkers: &[(&str, Checker)] = &[
        ("repair", repair::check),
        ("P1", p1_durable::check),
        ("P2", p2_identical::check),
        ("P3", p3_once_in::check),
        ("P4", p4_at_least_once_out::check),
        ("P4", handled::check),
        ("P5", p5_ordered::check),
        ("P6", p6_one_owner::check),
        ("P7", p7_registry::check),
        ("P8", p8_call_outcomes::check),
        ("P9", p9_no_silent_corruption::check),
        ("P11", p11_owned_keys::check),
        ("P12", p12_outputs::check),
        ("P13", p13_key_expiry::check),
        ("P14", p14_keyed_calls::check),
        ("P15", p15_queued_calls::check),
        ("health", tolerance::check),
    ];
    let broken = checkers.iter().flat_map(|(guarantee, checker)| {
        checker(entries).into_iter().map(move |violation| format!("{guarantee}: {violation}"))
    });
    broken.collect()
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
