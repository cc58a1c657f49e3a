//! Lists the recorded requests that trial roles would deny.

use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{Resource, TrialRoles, without_secrets};
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::{State, names};
use weft_proto::internal::v1::{AccessUse, CallExample, TrafficResponse};
use weft_proto::v1::{ListTrialDenialsRequest, TrialDenial, TrialDenials};

use super::needs::resource;
use super::suggest::{CLOCK_MARGIN_MS, gaps};

/// Longer than any pattern of a role, so that a truncated example matches the same patterns.
const EXAMPLE_BYTES_MAX: usize = 300;

/// Returns a call without the parts that can hold secrets.
pub(super) fn example(call: &CallTarget<'_>) -> CallExample {
    let kept = |text: &str| {
        let text = text.split(['?', '#', ';']).next().unwrap_or_default();
        let mut text = without_secrets(text);
        text.truncate(text.floor_char_boundary(EXAMPLE_BYTES_MAX));
        text
    };
    CallExample { service: kept(call.service), method: kept(call.method), path: kept(call.path) }
}

/// Evaluates the merged ledgers against the current trial roles, so that a corrected role ends its denials at once.
pub fn trial_denials(
    registry: &State,
    request: &ListTrialDenialsRequest,
    mut merged: TrafficResponse,
    now: Millis,
) -> TrialDenials {
    let observed = merged.access.take().unwrap_or_default();
    let oldest_ms = match request.window_ms {
        0 => i64::MIN,
        window_ms => now.0.saturating_sub_unsigned(window_ms).saturating_sub(CLOCK_MARGIN_MS),
    };
    let notes = gaps(&merged, &observed);
    let roles = registry.roles().filter(|role| role.trial).map(|role| role.name.clone()).collect();
    let mut result = TrialDenials { roles, complete: notes.is_empty(), notes, ..TrialDenials::default() };

    for (name, principal) in &observed.principals {
        let Some(roles) = TrialRoles::of(registry, name, &principal.groups) else { continue };
        if principal.uses.iter().any(|used| used.last_ms >= oldest_ms) {
            result.principals.push(name.clone());
        }
        for used in &principal.trial_denials {
            if used.last_ms >= oldest_ms && !is_allowed(registry, &roles, used) {
                result.denials.push(TrialDenial {
                    principal: name.clone(),
                    permission: used.permission,
                    resource: resource_name(used),
                    call: used.example.as_ref().map(describe).unwrap_or_default(),
                    last_ms: used.last_ms,
                });
            }
        }
    }
    result
}

fn is_allowed(registry: &State, roles: &TrialRoles<'_>, used: &AccessUse) -> bool {
    let Some(CallExample { service, method, path }) = &used.example else {
        return roles.allow(used.permission(), resource(used), None);
    };
    let call = CallTarget { service, method, path };
    roles.allow(used.permission(), resource(used), Some(&call))
        || registry.service(&used.namespace, &used.name).is_some_and(|service| service.is_public(&call))
}

/// Unlike an error message, this neither quotes nor shortens a name. The ledger has validated it.
fn resource_name(used: &AccessUse) -> String {
    match resource(used) {
        Resource::Topic(namespace, name) => format!("topic {namespace}/{name}"),
        Resource::Service(namespace, name) => format!("service {namespace}/{name}"),
        other => other.to_string(),
    }
}

fn describe(CallExample { service, method, path }: &CallExample) -> String {
    if service.starts_with(names::TCP) {
        String::new()
    } else if service.starts_with(names::HTTP) {
        format!("{method} {path}")
    } else {
        format!("{service}/{method}")
    }
}
