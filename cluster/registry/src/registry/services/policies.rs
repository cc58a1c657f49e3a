//! Applies changes to the list of a service's policies.

mod field_mask;
mod rules;
mod subsets;

use prost::Message;
use weft_cluster_base::Feature;
use weft_cluster_base::errors::over;
use weft_cluster_base::ids::Millis;
use weft_proto::internal::v1::{ConfigureService, ServiceRecord};
use weft_proto::v1::{Balance, DurableCalls, Error, ErrorCode, Policy};

pub(super) use subsets::check_former_mirrors;
pub use subsets::check_subsets;

use crate::policy;
use crate::policy::{CallTarget, MethodPattern, POLICIES_MAX};
use crate::registry::apply::invalid;
use crate::registry::limits::QUEUE_TTL_MS_DEFAULT;
use crate::registry::names::{self, shown};

/// Maximum encoded size of the policies of one service.
pub const POLICIES_BYTES_MAX: usize = 32 << 10;
/// Maximum number of distinct subsets of one service. Nodes sort all instances into them when the cluster view changes.
pub const SUBSETS_MAX: usize = 32;

/// Returns the service's policies after a command, validated and sorted. `record` has the command's other settings already.
pub(super) fn updated(
    record: &ServiceRecord,
    command: &ConfigureService,
    now: Option<Millis>,
    level: u32,
) -> Result<Vec<Policy>, Error> {
    let mut policies = if command.set_policies { command.policies.clone() } else { record.policies.clone() };
    for policy in &mut policies {
        policy.fault.take_if(|fault| fault.expires_ms > 0 && now.is_some_and(|now| fault.expires_ms <= now.0));
        if !command.set_policies && record.balance() != Balance::Owned {
            policy.ownership = None;
        }
    }
    let names = &record.grpc_services;
    if !command.policy_fields.is_empty() {
        let change = command.policy.clone().unwrap_or_default();
        rules::check_method(record, &change.method)?;
        let index = policies.iter().position(|policy| is_same_method(names, &policy.method, &change.method));
        let index = index.unwrap_or_else(|| {
            policies.push(Policy { method: change.method.clone(), ..Policy::default() });
            policies.len() - 1
        });
        for field in &command.policy_fields {
            field_mask::copy(&mut policies[index], &change, field)?;
        }
        let closes_path = !change.public && command.policy_fields.iter().any(|field| field == "public");
        if closes_path && level >= Feature::TenantScopes.level() {
            check_closed(record, &policies, &change.method)?;
        }
    }

    for policy in &mut policies {
        rules::check_method(record, &policy.method)?;
        if is_same_method(names, &policy.method, "") {
            policy.method.clear();
        }
        policy.split_fallback = split_fallback(record, policy, level);
        if level >= Feature::DurableCallRules.level() {
            fill_not_run_statuses(record, policy);
        }
        if level >= Feature::DefaultQueueTtl.level() {
            fill_queue_ttl(record, policy);
        }
    }
    policies.retain_mut(drop_defaults);
    policies.sort_by(|first, second| first.method.cmp(&second.method));
    check_sizes(&policies)?;
    for (index, policy) in policies.iter().enumerate() {
        rules::check(record, policy, now)?;
        if policies[..index].iter().any(|earlier| is_same_method(names, &earlier.method, &policy.method)) {
            let method = if policy.method.is_empty() { "the whole service".to_owned() } else { shown(&policy.method) };
            return Err(invalid(format!("method: there are two policies for {method}: merge them into one")));
        }
    }
    Ok(policies)
}

/// Checks that no wider policy keeps `method` public.
fn check_closed(record: &ServiceRecord, policies: &[Policy], method: &str) -> Result<(), Error> {
    let closed = MethodPattern::new(method);
    for open in policies.iter().filter(|policy| policy.public && !method.is_empty()) {
        let pattern = MethodPattern::new(&open.method);
        let verb = closed.method.or(pattern.method).unwrap_or_default();
        if pattern.matches(&CallTarget { service: &record.name, method: verb, path: closed.path.unwrap_or("/") }) {
            let scope = if open.method.is_empty() { "the whole service".to_owned() } else { shown(&open.method) };
            return Err(invalid(format!(
                "public: {} would stay public, because {scope} is: turn that off, and make only the other paths public",
                shown(method)
            )));
        }
    }
    Ok(())
}

/// Returns the value to store. A split from before the setting existed stays without it until it is changed.
fn split_fallback(record: &ServiceRecord, policy: &Policy, level: u32) -> Option<bool> {
    if policy.split.is_empty() || level < Feature::CallIsolation.level() {
        return None;
    }
    let is_unchanged = |stored: &Policy| {
        is_same_method(&record.grpc_services, &stored.method, &policy.method)
            && stored.split == policy.split
            && stored.split_fallback.is_none()
    };
    policy.split_fallback.or((!record.policies.iter().any(is_unchanged)).then_some(true))
}

/// Gives a window the default list. A window from before the setting existed stays without one, because its service may return
/// these statuses after a call has run.
fn fill_not_run_statuses(record: &ServiceRecord, policy: &mut Policy) {
    let Some(durable) = &mut policy.durable else { return };
    let default = policy::default_not_run_statuses(&record.name);
    let predates_list = stored_window(record, &policy.method).is_some_and(|it| it.not_run_statuses.is_empty());

    if durable.idempotency_window_ms == 0 {
        // The default alone must not keep the section from being removed.
        if durable.not_run_statuses == default {
            durable.not_run_statuses.clear();
        }
    } else if durable.not_run_statuses.is_empty() && !predates_list {
        durable.not_run_statuses = default;
    }
}

/// Gives a window the default time to live of queued calls, unless it is stored without one: its calls may not be meant to run late.
fn fill_queue_ttl(record: &ServiceRecord, policy: &mut Policy) {
    let Some(durable) = &mut policy.durable else { return };
    let predates_default = stored_window(record, &policy.method).is_some_and(|it| it.queue_ttl_ms == 0);

    if durable.idempotency_window_ms == 0 {
        // The default alone must not keep the section from being removed.
        if durable.queue_ttl_ms == QUEUE_TTL_MS_DEFAULT {
            durable.queue_ttl_ms = 0;
        }
    } else if durable.queue_ttl_ms == 0 && !predates_default {
        durable.queue_ttl_ms = QUEUE_TTL_MS_DEFAULT;
    }
}

fn stored_window<'a>(record: &'a ServiceRecord, method: &str) -> Option<&'a DurableCalls> {
    record.policies.iter().find(|it| is_same_method(&record.grpc_services, &it.method, method))?.durable.as_ref()
}

/// Returns whether two values of `Policy::method` select the same calls of a service with these gRPC service names.
pub fn is_same_method(service_names: &[String], first: &str, second: &str) -> bool {
    let has_one_name = service_names.iter().filter(|name| names::is_grpc(name)).count() <= 1;
    let pattern = |text| {
        let pattern = MethodPattern::new(text);
        MethodPattern { service: pattern.service.filter(|_| !has_one_name), ..pattern }
    };
    pattern(first) == pattern(second)
}

/// Removes the sections that mean the same as their absence. Returns whether any section is left.
fn drop_defaults(policy: &mut Policy) -> bool {
    policy.outlier_detection.take_if(|section| section.encoded_len() == 0);
    policy.retry.take_if(|section| section.encoded_len() == 0);
    policy.concurrency.take_if(|section| section.encoded_len() == 0);
    policy.ownership.take_if(|section| section.encoded_len() == 0);
    policy.durable.take_if(|section| section.encoded_len() == 0);
    *policy != Policy { method: policy.method.clone(), ..Policy::default() }
}

fn check_sizes(policies: &[Policy]) -> Result<(), Error> {
    let check = |limit: &str, unit: &str, size: usize, max: usize| {
        let message = format!("policies: the service would have {size} {unit}: use at most {max}");
        if size > max { Err(over(ErrorCode::TooLarge, limit, max as u64, message)) } else { Ok(()) }
    };
    let bytes = policies.iter().map(Message::encoded_len).sum();
    check("policies_max", "policies", policies.len(), POLICIES_MAX)?;
    check("policies_bytes_max", "bytes of policies", bytes, POLICIES_BYTES_MAX)?;
    check("subsets_max", "subsets", policy::subsets(policies).len(), SUBSETS_MAX)
}
