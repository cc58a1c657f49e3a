//! The status of an ObjectSet. An unchanged outcome gives an equal status, because each write causes another pass.

use std::time::SystemTime;

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_client::apply::OwnedObject;

/// Limits that keep a status far below the size of an object in Kubernetes.
const WARNINGS_MAX: usize = 20;
const MESSAGE_CHARS_MAX: usize = 4_000;

/// The result of one pass.
pub(super) enum Outcome {
    /// The cluster matches the set, except as these warnings describe.
    Applied(Vec<String>),
    /// The set is deleted. The warnings describe the objects that are kept.
    Deleting(Vec<String>),
    /// Nothing was changed.
    NotPlanned(Failure),
    /// Some changes may have been made.
    Interrupted(Failure),
}

impl Outcome {
    /// Returns whether the outcome is likely to change although the set does not.
    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Outcome::Applied(_) => false,
            Outcome::NotPlanned(failure) => failure.retry != "NEVER",
            Outcome::Deleting(_) | Outcome::Interrupted(_) => true,
        }
    }
}

pub(super) fn now() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}

pub(super) fn owned(set: &Value) -> Vec<OwnedObject> {
    serde_json::from_value(set["status"]["objects"].clone()).unwrap_or_default()
}

/// Returns whether the current spec has been applied in full.
pub(super) fn is_applied(set: &Value) -> bool {
    set["status"]["appliedGeneration"] == set["metadata"]["generation"]
}

/// Returns the set's status with other objects.
pub(super) fn with_objects(set: &Value, objects: &[OwnedObject]) -> Value {
    let mut status = set["status"].clone();
    status["objects"] = json!(objects);
    status
}

/// Returns the status after a pass at the time `now`.
pub(super) fn after(set: &Value, outcome: &Outcome, objects: &[OwnedObject], now: &str) -> Value {
    let (reason, message, warnings) = match outcome {
        Outcome::Applied(warnings) => ("Applied", "the cluster matches this set".to_owned(), &warnings[..]),
        Outcome::Deleting(warnings) => ("Deleting", "deleting the set's objects".to_owned(), &warnings[..]),
        Outcome::NotPlanned(failure) if !outcome.is_temporary() => ("Invalid", failure.message.clone(), &[][..]),
        Outcome::NotPlanned(failure) | Outcome::Interrupted(failure) => ("Retrying", failure.message.clone(), &[][..]),
    };
    let generation = &set["metadata"]["generation"];
    let is_ready = matches!(outcome, Outcome::Applied(_));
    let state = if is_ready { "True" } else { "False" };
    let previous = &set["status"]["conditions"][0];
    let since = if previous["status"] == state { previous["lastTransitionTime"].as_str() } else { None };

    let mut status = with_objects(set, objects);
    status["observedGeneration"] = generation.clone();
    if is_ready {
        status["appliedGeneration"] = generation.clone();
    }
    status["warnings"] = warnings.iter().take(WARNINGS_MAX).map(|it| format!("{it:.MESSAGE_CHARS_MAX$}")).collect();
    status["conditions"] = json!([{
        "type": "Ready", "status": state, "reason": reason, "message": format!("{message:.MESSAGE_CHARS_MAX$}"),
        "observedGeneration": generation, "lastTransitionTime": since.unwrap_or(now),
    }]);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_changes_only_with_the_outcome() {
        let mut set = json!({"metadata": {"generation": 1}});
        assert!(!is_applied(&set));
        set["status"] = after(&set, &Outcome::Applied(Vec::new()), &[], "monday");
        assert!(is_applied(&set));
        assert_eq!(after(&set, &Outcome::Applied(Vec::new()), &[], "tuesday"), set["status"]);

        set["metadata"]["generation"] = 2.into();
        for (failure, reason) in [(Failure::invalid("wrong"), "Invalid"), (Failure::not_ready("down"), "Retrying")] {
            set["status"] = after(&set, &Outcome::NotPlanned(failure), &[], reason);
            assert_eq!(set["status"]["conditions"][0]["reason"], reason);
            assert_eq!(set["status"]["conditions"][0]["lastTransitionTime"], "Invalid");
            assert!(!is_applied(&set));
        }
    }
}
