//! Recognises the workloads among Kubernetes objects.

use serde_json::Value;
use weft_kubernetes_base::injection::object::{items, text};

/// Returns `kind/name`.
pub(super) fn describe(object: &Value) -> String {
    format!("{}/{}", text(&object["kind"]).to_lowercase(), text(&object["metadata"]["name"]))
}

/// Returns whether another object, such as a Deployment, has created this one.
pub(super) fn is_controlled(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).iter().any(|owner| owner["controller"] == true)
}

/// Returns the JSON pointer of a workload's pod template.
pub(super) fn template_pointer(object: &Value) -> Option<&'static str> {
    let group = text(&object["apiVersion"]).split_once('/').map_or("", |(group, _)| group);
    match (group, text(&object["kind"])) {
        (_, "Pod" | "ReplicaSet" | "Job") if is_controlled(object) => None,
        ("", "Pod") => Some(""),
        ("", "ReplicationController")
        | ("apps", "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet")
        | ("batch", "Job") => Some("/spec/template"),
        ("batch", "CronJob") => Some("/spec/jobTemplate/spec/template"),
        _ => None,
    }
}
