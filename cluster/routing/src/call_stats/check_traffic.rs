//! The findings of `weft check` about calls to services.

use std::collections::BTreeMap;

use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_common::text::escape;
use weft_proto::v1::{Bypass, TrafficReport};

use super::{format_missing, format_peer, problems};

/// The most services that get a finding of their own. The others are counted.
const SERVICES_LISTED_MAX: usize = 20;
/// A bypass is a finding for this long after its last connection, in milliseconds.
const BYPASS_RECENT_MS: u64 = 300_000;

/// Returns a finding for each service with failing calls, ejected or unresponsive instances, or an open circuit, the worst first.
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

/// Returns warnings about denied callers, and about recent connections to served ports that bypassed the mesh. `report`
/// must have details.
pub fn check_edges(report: &TrafficReport) -> Vec<Finding> {
    let mut findings = limited("denials", denials(report), "weft service describe SERVICE");
    findings.extend(limited("bypasses", bypasses(report), "weft service bypasses"));
    findings
}

/// Returns how to end the denials of a caller.
pub fn denial_remedy(caller: &str) -> String {
    // Names in parentheses stand for callers without credentials.
    if caller.starts_with('(') {
        return "if it needs the service, give it a token with a role that allows the call (`weft token create`)"
            .to_owned();
    }
    let caller = escape(caller, &[]);
    format!(
        "if it needs the service, grant it a role that allows the call (`weft grant add ROLE {caller}`), or change the NetworkPolicy that excludes it"
    )
}

/// A message and its remedy.
type Warning = (String, String);

fn denials(report: &TrafficReport) -> Vec<Warning> {
    let mut found = Vec::new();
    for service in &report.services {
        for caller in &service.callers {
            let stats = caller.stats.unwrap_or_default();
            if stats.denials > 0 {
                let message = format!(
                    "{}: {} of {} calls from {} were denied in the last {} s",
                    qualified(&service.namespace, &service.service),
                    stats.denials,
                    stats.calls,
                    escape(&caller.name, &[]),
                    report.window_ms / 1_000,
                );
                found.push((stats.denials, (message, denial_remedy(&caller.name))));
            }
        }
    }
    found.sort_by_key(|(denials, _)| std::cmp::Reverse(*denials));
    found.into_iter().map(|(_, warning)| warning).collect()
}

fn bypasses(report: &TrafficReport) -> Vec<Warning> {
    let is_finding =
        |bypass: &&Bypass| bypass.inbound && !bypass.service.is_empty() && bypass.idle_ms < BYPASS_RECENT_MS;
    let mut by_service: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for bypass in report.bypasses.iter().filter(is_finding) {
        let peers = by_service.entry(qualified(&bypass.namespace, &bypass.service)).or_default();
        let peer = format_peer(bypass);
        if !peers.contains(&peer) {
            peers.push(peer);
        }
    }

    let warning = |(service, peers): (String, Vec<String>)| {
        let others = if peers.len() > 1 { format!(" and {} more", peers.len() - 1) } else { String::new() };
        let message = format!("{service}: connections from {}{others} bypass the mesh and its roles", peers[0]);
        let remedy = "list them with `weft service bypasses`, and give each client an agent before you close the port";
        (message, remedy.to_owned())
    };
    by_service.into_iter().map(warning).collect()
}

fn qualified(namespace: &str, service: &str) -> String {
    if namespace == NAMESPACE_DEFAULT { service.to_owned() } else { format!("{namespace}/{service}") }
}

fn limited(about: &'static str, mut warnings: Vec<Warning>, listing: &str) -> Vec<Finding> {
    if warnings.len() > SERVICES_LISTED_MAX {
        let unlisted = warnings.split_off(SERVICES_LISTED_MAX).len();
        warnings.push((format!("{unlisted} more"), listing.to_owned()));
    }
    warnings.into_iter().map(|(message, remedy)| Finding { about, verdict: Verdict::Warn, message, remedy }).collect()
}
