//! The agent's requests and limits.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::object::{annotation_text, containers, items};
use super::quantity::Quantity;

/// Kubernetes quantities. An empty one is omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentResources {
    /// The requested CPU.
    pub cpu_request: String,
    /// Applies only to pods whose containers all have a CPU limit. A quota on limits admits no other pod.
    pub cpu_limit: String,
    /// The requested memory.
    pub memory_request: String,
    /// The memory limit.
    pub memory_limit: String,
}

impl Default for AgentResources {
    fn default() -> AgentResources {
        AgentResources {
            cpu_request: "10m".into(),
            cpu_limit: "200m".into(),
            memory_request: "32Mi".into(),
            memory_limit: "256Mi".into(),
        }
    }
}

impl AgentResources {
    /// Returns a container's `resources`. The pod's annotations apply as they are. The defaults are adjusted, so that Kubernetes
    /// still admits the pod, and a `Guaranteed` one stays in that class.
    pub(super) fn for_pod(&self, pod: &Value, limit_ranges: &[Value]) -> Result<Value> {
        let is_limited = items(&pod["spec"]["containers"]).iter().all(|it| !it["resources"]["limits"]["cpu"].is_null());
        let cpu_limit = if is_limited { &self.cpu_limit } else { "" };
        let mut resources = json!({});
        for (resource, request, limit) in
            [("cpu", &*self.cpu_request, cpu_limit), ("memory", &self.memory_request, &self.memory_limit)]
        {
            // The pod's own resources are for all its containers together.
            let is_shared =
                ["requests", "limits"].iter().any(|kind| !pod["spec"]["resources"][kind][resource].is_null())
                    || exceeds_pod_max(pod, limit_ranges, resource, limit);
            let default = |text| if is_shared { None } else { Quantity::parse(text) };
            let range = ContainerRange::of(limit_ranges, resource);

            let own_request = annotated(pod, resource, "request")?;
            let fitted_limit = default(limit).map(|limit| range.fit(limit).at_least(own_request.clone().flatten()));
            let limit = annotated(pod, resource, "limit")?.unwrap_or(fitted_limit);
            let request = own_request.unwrap_or_else(|| match (default(request), &limit) {
                (Some(_), Some(limit)) if is_guaranteed(pod) => Some(limit.clone()),
                (Some(request), Some(limit)) => {
                    let least = range.ratio_max.map(|ratio| Quantity::rounded_up(resource, limit.amount / ratio));
                    Some(range.fit(request).at_least(least).at_most(Some(limit.clone())))
                }
                (request, _) => request.map(|request| range.fit(request)),
            });

            for (kind, quantity) in [("requests", request), ("limits", limit)] {
                if let Some(quantity) = quantity {
                    resources[kind][resource] = quantity.text.into();
                }
            }
        }
        Ok(resources)
    }

    /// Returns the first value that is neither empty nor a quantity.
    pub fn invalid_value(&self) -> Option<&str> {
        let values = [&self.cpu_request, &self.cpu_limit, &self.memory_request, &self.memory_limit];
        values.into_iter().map(String::as_str).find(|value| !value.is_empty() && Quantity::parse(value).is_none())
    }
}

/// Returns `Some(None)` if the annotation is empty, which removes the request or limit.
fn annotated(pod: &Value, resource: &str, kind: &str) -> Result<Option<Option<Quantity>>> {
    let name = format!("agent-{resource}-{kind}");
    match annotation_text(pod, &name)? {
        None => Ok(None),
        Some("") => Ok(Some(None)),
        Some(text) => {
            let invalid = || format!("weft.dev/{name} is {text:?}: use a quantity such as 100m or 64Mi");
            Ok(Some(Some(Quantity::parse(text).with_context(invalid)?)))
        }
    }
}

/// Whether each container requests its limits of CPU and memory. A missing request defaults to the limit.
fn is_guaranteed(pod: &Value) -> bool {
    containers(pod).all(|container| {
        ["cpu", "memory"].iter().all(|resource| {
            let amount = |kind: &str| Quantity::of(&container["resources"][kind][resource]).map(|it| it.amount);
            amount("limits").is_some() && (amount("requests").is_none() || amount("requests") == amount("limits"))
        })
    })
}

/// Whether a LimitRange for whole pods leaves no room for another container with this limit.
fn exceeds_pod_max(pod: &Value, limit_ranges: &[Value], resource: &str, limit: &str) -> bool {
    let limits = containers(pod).filter_map(|container| Quantity::of(&container["resources"]["limits"][resource]));
    let total: f64 = limits.chain(Quantity::parse(limit)).map(|limit| limit.amount).sum();
    bounds(limit_ranges, "Pod", "max", resource).any(|max| total > max.amount)
}

fn bounds(limit_ranges: &[Value], kind: &str, field: &str, resource: &str) -> impl Iterator<Item = Quantity> {
    let limits = limit_ranges.iter().flat_map(|range| items(&range["spec"]["limits"]));
    limits.filter(move |it| it["type"] == kind).filter_map(move |it| Quantity::of(&it[field][resource]))
}

/// What a namespace's LimitRanges demand of one resource of every container.
struct ContainerRange {
    min: Option<Quantity>,
    max: Option<Quantity>,
    ratio_max: Option<f64>,
}

impl ContainerRange {
    fn of(limit_ranges: &[Value], resource: &str) -> ContainerRange {
        let values = |field: &'static str| bounds(limit_ranges, "Container", field, resource);
        ContainerRange {
            min: values("min").reduce(|highest, next| highest.at_least(Some(next))),
            max: values("max").reduce(|lowest, next| lowest.at_most(Some(next))),
            ratio_max: values("maxLimitRequestRatio").map(|ratio| ratio.amount.max(1.0)).reduce(f64::min),
        }
    }

    fn fit(&self, quantity: Quantity) -> Quantity {
        quantity.at_least(self.min.clone()).at_most(self.max.clone())
    }
}
