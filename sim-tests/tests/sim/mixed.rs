//! Plans that break a guarantee's conditions, to show that the random simulation notices.

use weft_cluster_base::Feature;
use weft_sim::guarantees::{p10_graceful, p18_backups};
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
fn a_backup_without_a_cut_is_not_consistent() {
    let plan =
        Plan { feature_level: Feature::ConsistentCuts.level() - 1, producers: 1, ..plan(2002, ms(9_000), Vec::new()) };
    let report = run_unchecked(plan.with_activities([Activity::Outputs, Activity::Backups]));
    let violations = p18_backups::check(&report.history);
    assert!(violations.iter().any(|it| it.ends_with("is not acked")), "{:?}", report.broken);
}
