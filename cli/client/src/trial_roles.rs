//! `weft role trial`, and its finding in `weft check`.

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time, plural};
use weft_cluster_registry::operate::check::{Finding, Verdict};
use weft_common::text::escape;
use weft_sdk::traffic::{TrialDenial, TrialDenials};

pub(crate) fn show(trial: &TrialDenials, output: &mut Output) -> Result<(), Failure> {
    if output.json {
        let denials = trial.denials.iter().map(|denial| {
            json!({
                "principal": denial.principal, "permission": permission(denial), "resource": denial.resource,
                "call": denial.call, "last_ms": denial.last_ms,
            })
        });
        return output.line(json!({
            "denials": Value::from_iter(denials), "roles": trial.roles, "principals": trial.principals,
            "notes": trial.notes, "complete": trial.complete,
        }));
    }

    if !trial.denials.is_empty() {
        let row = |denial: &TrialDenial| {
            let texts =
                [&denial.principal, &permission(denial), &denial.resource, &denial.call, &format_time(denial.last_ms)];
            texts.map(|text| escape(text, &[]).to_string()).to_vec()
        };
        output.table(
            &["identity", "permission", "resource", "example", "last seen"],
            trial.denials.iter().map(row).collect(),
        )?;
    }
    output.line(summary(trial))?;
    trial.notes.iter().try_for_each(|note| output.line(note))
}

/// Returns a finding if the cluster has trial roles.
pub(crate) fn finding(trial: &TrialDenials) -> Option<Finding> {
    if trial.roles.is_empty() {
        return None;
    }
    let (verdict, remedy) = if trial.denials.is_empty() {
        (Verdict::Ok, "")
    } else {
        (Verdict::Warn, "list them with `weft role trial`, and extend the roles before you enforce them")
    };
    Some(Finding { about: "trial roles", verdict, message: summary(trial), remedy: remedy.to_owned() })
}

fn summary(trial: &TrialDenials) -> String {
    if trial.roles.is_empty() {
        return "there are no trial roles; create one with `weft role set --trial`".to_owned();
    }
    if trial.principals.is_empty() {
        return "no holder of a trial role has made a request; grant the roles with `weft grant add`".to_owned();
    }
    let holders = plural(trial.principals.len(), "observed holder");
    match trial.denials.first() {
        None => format!("the trial roles would deny none of the recorded requests of {holders}"),
        Some(first) => format!(
            "the trial roles would deny {} of request, such as by {} to {}",
            plural(trial.denials.len(), "kind"),
            escape(&first.principal, &[]),
            first.resource
        ),
    }
}

fn permission(denial: &TrialDenial) -> String {
    denial.permission().as_str_name().trim_start_matches("PERMISSION_").to_lowercase()
}
