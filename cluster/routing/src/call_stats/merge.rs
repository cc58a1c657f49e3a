//! Adds up the responses of several nodes.

use std::collections::BTreeMap;

use prost::Message;
use weft_proto::internal::v1::{CallCounts, CallerActivity, InstanceCounts, ServiceCounts, TrafficResponse};
use weft_proto::v1::OpenCircuit;

use super::bypasses::merge_bypasses;
use super::silence::add_silence;
use crate::observed_access;

/// The most statistics or tapped calls that one response carries, in bytes. A control frame holds twice as much.
pub const RESPONSE_BYTES_MAX: usize = 2 << 20;

/// Returns the sum of `responses`. Neither their order nor their grouping affects the counts.
pub fn merge(responses: Vec<TrafficResponse>) -> TrafficResponse {
    let mut sum = TrafficResponse::default();
    let mut services: BTreeMap<(String, String), ServiceCounts> = BTreeMap::new();
    let mut instances: BTreeMap<u64, InstanceCounts> = BTreeMap::new();
    for response in responses {
        sum.nodes = sum.nodes.saturating_add(response.nodes);
        sum.missing_nodes.extend(response.missing_nodes);
        sum.truncated |= response.truncated;
        sum.calls.extend(response.calls);
        sum.bypasses.extend(response.bypasses);
        sum.dropped = sum.dropped.saturating_add(response.dropped);
        if let Some(access) = response.access {
            observed_access::merge(sum.access.get_or_insert_default(), access);
        }
        for service in response.services {
            let key = (service.namespace.clone(), service.service.clone());
            add_service(services.entry(key).or_default(), service);
        }
        for instance in response.instances {
            add_instance(instances.entry(instance.instance).or_default(), instance);
        }
    }
    sum.services = services.into_values().collect();
    sum.instances = instances.into_values().collect();
    sum.missing_nodes.sort_by(|first, second| first.name.cmp(&second.name));
    merge_bypasses(&mut sum.bypasses);
    sum.calls.sort_by_key(|call| call.at_ms);
    sum
}

/// Truncates a response to about `bytes_max`, and records the omission in it. Routes are omitted first, then
/// instances, and then services.
pub fn truncate(response: &mut TrafficResponse, bytes_max: usize) {
    if response.services.len() > 1 && response.encoded_len() > bytes_max {
        for service in &mut response.services {
            service.routes.retain(|_, counts| counts.failures > 0);
        }
    }

    let mut bytes = 0;
    let mut fits = |length: usize| {
        bytes += length;
        bytes <= bytes_max
    };
    let entries = response.services.len() + response.instances.len();
    response.services.retain(|service| fits(service.encoded_len()));
    response.instances.retain(|instance| fits(instance.encoded_len()));
    response.truncated |= response.services.len() + response.instances.len() < entries;

    let bypasses = response.bypasses.len();
    response.bypasses.retain(|bypass| fits(bypass.encoded_len()));
    response.truncated |= response.bypasses.len() < bypasses;

    if let Some(access) = &mut response.access {
        let principals = access.principals.len();
        access.principals.retain(|name, principal| fits(name.len() + principal.encoded_len()));
        response.truncated |= access.principals.len() < principals;
    }

    let calls = response.calls.len();
    response.calls.retain(|call| fits(call.encoded_len()));
    response.dropped = response.dropped.saturating_add((calls - response.calls.len()) as u64);
}

fn add_service(sum: &mut ServiceCounts, other: ServiceCounts) {
    sum.namespace = other.namespace;
    sum.service = other.service;
    add_counts(sum.counts.get_or_insert_default(), &other.counts.unwrap_or_default());
    for (sums, named) in [(&mut sum.routes, other.routes), (&mut sum.callers, other.callers)] {
        for (name, counts) in named {
            add_counts(sums.entry(name).or_default(), &counts);
        }
    }
    for (name, activity) in other.activity {
        add_activity(sum.activity.entry(name).or_default(), activity);
    }
    add_names(&mut sum.served_by, other.served_by);
    sum.served_by.dedup();
    for OpenCircuit { method, nodes } in other.open_circuits {
        match sum.open_circuits.iter_mut().find(|circuit| circuit.method == method) {
            Some(circuit) => add_names(&mut circuit.nodes, nodes),
            None => sum.open_circuits.push(OpenCircuit { method, nodes }),
        }
    }
    sum.open_circuits.sort_by(|first, second| first.method.cmp(&second.method));
}

fn add_activity(sum: &mut CallerActivity, other: CallerActivity) {
    let shorter = |first: Option<u64>, second: Option<u64>| first.into_iter().chain(second).min();
    sum.open = sum.open.saturating_add(other.open);
    sum.plaintext_idle_ms = shorter(sum.plaintext_idle_ms, other.plaintext_idle_ms);
    sum.tls_idle_ms = shorter(sum.tls_idle_ms, other.tls_idle_ms);
    sum.unknown_idle_ms = shorter(sum.unknown_idle_ms, other.unknown_idle_ms);
}

fn add_instance(sum: &mut InstanceCounts, other: InstanceCounts) {
    sum.instance = other.instance;
    add_counts(sum.counts.get_or_insert_default(), &other.counts.unwrap_or_default());
    add_silence(sum.silence.get_or_insert_default(), other.silence.unwrap_or_default());
    add_names(&mut sum.ejected_by, other.ejected_by);
    if sum.ejection_reason.is_empty() {
        sum.ejection_reason = other.ejection_reason;
    }
}

fn add_names(names: &mut Vec<String>, more: Vec<String>) {
    names.extend(more);
    names.sort();
}

/// Adds `other` to `sum`.
pub(super) fn add_counts(sum: &mut CallCounts, other: &CallCounts) {
    sum.successes = sum.successes.saturating_add(other.successes);
    sum.failures = sum.failures.saturating_add(other.failures);
    sum.rejections = sum.rejections.saturating_add(other.rejections);
    sum.cancellations = sum.cancellations.saturating_add(other.cancellations);
    sum.denials = sum.denials.saturating_add(other.denials);
    sum.calls_per_second += other.calls_per_second;
    for (bucket, count) in &other.latency {
        let total = sum.latency.entry(*bucket).or_default();
        *total = total.saturating_add(*count);
    }
}
