//! Plans that break a guarantee's conditions, to show that the random simulation notices.

use weft_sim::guarantees::{p10_graceful, p18_backups};
use weft_sim::history::HistoryEvent;
use weft_sim::mix::Activity;
use weft_sim::plan::{Expectation, Fault, Plan};

use crate::scenarios::{ms, plan, run_unchecked};

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_kill_is_not_graceful() {
    let killed = plan(2001, ms(4_000), vec![(ms(3_000), Fault::Kill { node: 0, away: ms(500) })]);
    let plan = Plan { expects: Expectation::NoErrors, producers: 0, ..killed };
    let report = run_unchecked(plan.with_activities([Activity::SlowCalls]));
    let violations = p10_graceful::check(&report.history);
    assert!(violations.iter().any(|it| it.starts_with("slow-caller")), "{:?}", report.broken);
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_backup_that_loses_its_acks_is_not_consistent() {
    let plan = Plan { producers: 1, ..plan(2002, ms(9_000), Vec::new()) };
    let mut report = run_unchecked(plan.with_activities([Activity::Outputs, Activity::Backups]));
    assert_eq!(p18_backups::check(&report.history), [""; 0]);

    for entry in &mut report.history {
        if let HistoryEvent::Restored { contents, .. } = &mut entry.what {
            contents.retain(|event| !matches!(event, HistoryEvent::InputAcked { .. }));
        }
    }
    let violations = p18_backups::check(&report.history);
    assert!(violations.iter().any(|it| it.ends_with("is not acked")), "{:?}", report.broken);
}
