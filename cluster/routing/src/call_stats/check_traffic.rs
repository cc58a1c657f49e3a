//! The findings of `weft check` about calls to services.

use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_proto::v1::TrafficReport;

use super::{format_missing, problems};

/// The most services that get a finding of their own. The others are counted.
const SERVICES_LISTED_MAX: usize = 20;

/// Returns a finding for each service with failing calls, ejected instances or an open circuit, the worst first.
pub fn check_traffic(report: &TrafficReport) -> Vec<Finding> {
    let finding = |verdict, message, remedy| Finding { about: "services", verdict, message, remedy };
    let mut problems = problems(report);
    if problems.is_empty() {
        let mut notes = format_missing(&report.missing_nodes);
        notes.insert(0, "no failing calls or ejected instances".to_owned());
        return vec![finding(Verdict::Ok, notes.join("; "), String::new())];
    }
    problems.sort_by_key(|problem| !problem.severe);
    let unlisted = problems.len().saturating_sub(SERVICES_LISTED_MAX);
    let listed = problems.into_iter().take(SERVICES_LISTED_MAX).map(|problem| {
        let verdict = if problem.severe { Verdict::Bad } else { Verdict::Warn };
        finding(verdict, format!("{}: {}", problem.service, problem.problem), problem.remedy)
    });
    let mut findings: Vec<Finding> = listed.collect();
    if unlisted > 0 {
        findings.push(finding(Verdict::Warn, format!("problems in {unlisted} more"), "weft service list".to_owned()));
    }
    findings
}
