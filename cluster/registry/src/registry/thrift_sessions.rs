//! How the clients of a Thrift service use its connections, and the settings that sessions exclude.
//!
//! A new service has sessions, because its servers may keep a login on a connection. A registration that names a mode changes that, and
//! so does balancing by key. Other settings that need each call to be balanced change it only while the service has no instances.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::{InstanceRecord, ServiceRecord};
use weft_proto::v1::{Balance, Error, Policy, ThriftTransport};

use super::apply::{failed_precondition, invalid};
use super::names::{THRIFT, shown};
use super::{Service, State};

/// The metadata key that selects the mode.
const KEY: &str = "thrift-connections";
/// The metadata key with the number of connections that a server serves at a time.
const THREADS_KEY: &str = "thrift-threads";

/// The relation between the connections of clients and those to a Thrift instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThriftConnections {
    /// Each call is balanced, and takes a pooled connection that no other client has used.
    Pooled,
    /// Each call is balanced, and takes any pooled connection.
    Shared,
    /// Each client connection has one server connection, with the same lifetime. One such instance sets this for its whole service.
    Session,
}

impl ThriftConnections {
    /// Returns the mode in the metadata of an instance of `service`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if the value is unknown.
    pub fn of(service: &str, instance: &InstanceRecord) -> Result<ThriftConnections, Error> {
        if !service.starts_with(THRIFT) {
            return Ok(ThriftConnections::Pooled);
        }
        match instance.metadata.get(KEY).map(String::as_str) {
            None | Some("pooled") => Ok(ThriftConnections::Pooled),
            Some("shared") => Ok(ThriftConnections::Shared),
            Some("session") => Ok(ThriftConnections::Session),
            Some(other) => Err(invalid(format!("metadata {KEY} is {}: use pooled, shared or session", shown(other)))),
        }
    }
}

/// Returns the number of connections that a Thrift instance serves at a time, if its metadata declares one.
///
/// # Errors
/// `INVALID_ARGUMENT` if the value is not a positive number.
pub fn thrift_threads(instance: &InstanceRecord) -> Result<Option<usize>, Error> {
    let Some(text) = instance.metadata.get(THREADS_KEY) else { return Ok(None) };
    match text.parse() {
        Ok(threads @ 1..) => Ok(Some(threads)),
        _ => Err(invalid(format!("metadata {THREADS_KEY} is {}: use a number of at least 1", shown(text)))),
    }
}

impl State {
    /// Returns whether a service balances each call, and would get sessions if it were created again.
    pub(super) fn has_pooled_mode(&self, record: &ServiceRecord) -> bool {
        record.name.starts_with(THRIFT) && !record.thrift_sessions && self.supports(Feature::DefaultThriftSessions)
    }

    /// Returns whether each client connection to a service gets its own server connection.
    pub fn uses_thrift_sessions(&self, service: &Service) -> bool {
        let record = service.record();
        record.thrift_sessions
            || (record.grpc_services.iter().any(|name| name.starts_with(THRIFT))
                && self.instances_of(service).any(|instance| is_for_sessions(instance)))
    }

    /// Returns `thrift_sessions` for a record that is about to be stored. `registered` is the instance whose registration changes it.
    pub(super) fn resolve_thrift_sessions(&self, record: &ServiceRecord, registered: Option<&InstanceRecord>) -> bool {
        if !record.name.starts_with(THRIFT) || !self.supports(Feature::DefaultThriftSessions) {
            return false;
        }
        if let Some(instance) = registered.filter(|instance| instance.metadata.contains_key(KEY)) {
            return is_for_sessions(instance);
        }
        let is_new = self.service(&record.namespace, &record.name).is_none();
        let balances_calls = reason_for_pooling(record).is_some()
            || !record.idempotent_methods.is_empty()
            || !record.call_keys.is_empty();
        (is_new || record.thrift_sessions) && !balances_calls
    }

    /// Rejects a change that would end the sessions of running servers as a side effect.
    pub(super) fn check_sessions_kept(&self, before: &Service, after: &ServiceRecord) -> Result<(), Error> {
        let ends_sessions = before.record().thrift_sessions && !after.thrift_sessions;
        if !ends_sessions
            || self.instances_of(before).all(|instance| is_over_http(instance))
            || matches!(after.balance(), Balance::Keyed | Balance::Owned)
            || !self.supports(Feature::DefaultThriftSessions)
        {
            return Ok(());
        }
        let reason =
            reason_for_pooling(after).unwrap_or("keys and idempotent methods apply to calls that are balanced");
        Err(failed_precondition(format!(
            "{} has sessions, but {reason}, so its clients would lose their logins: if its servers keep no state on a \
             connection, first register one with the metadata {KEY}=pooled",
            after.name
        )))
    }

    /// Rejects settings that need pooled connections, if one of `instances` is registered for sessions.
    pub(super) fn check_thrift_sessions<'a>(
        &self,
        service: &ServiceRecord,
        instances: impl IntoIterator<Item = &'a InstanceRecord>,
    ) -> Result<(), Error> {
        let name = &service.name;
        if !name.starts_with(THRIFT) || !self.supports(Feature::ThriftSessions) {
            return Ok(());
        }
        let Some(reason) = reason_for_pooling(service) else { return Ok(()) };
        match instances.into_iter().find(|instance| is_for_sessions(instance)) {
            None => Ok(()),
            Some(instance) => Err(failed_precondition(format!(
                "instance {} of {name} has {KEY}=session, so all calls of a client go to one connection, but {reason}: remove \
                 that setting or the metadata",
                instance.address
            ))),
        }
    }
}

fn is_for_sessions(instance: &InstanceRecord) -> bool {
    ThriftConnections::of(THRIFT, instance) == Ok(ThriftConnections::Session)
}

/// An HTTP server never has sessions.
fn is_over_http(instance: &InstanceRecord) -> bool {
    instance
        .thrift
        .as_ref()
        .is_some_and(|it| matches!(it.transport(), ThriftTransport::Http | ThriftTransport::HeaderHttp))
}

fn reason_for_pooling(service: &ServiceRecord) -> Option<&'static str> {
    if matches!(service.balance(), Balance::Keyed | Balance::Owned) {
        return Some("keyed and owned load balancing select an instance for each call's key");
    }
    service.policies.iter().find_map(policy_reason)
}

fn policy_reason(policy: &Policy) -> Option<&'static str> {
    if policy.retry.as_ref().is_some_and(|retry| retry.attempts_max != 1 || retry.attempt_timeout_ms > 0) {
        Some("a retry or a hedge sends a call to another instance")
    } else if policy.mirror.is_some() {
        Some("mirroring sends copies without the session's state")
    } else if policy.durable.is_some() {
        Some("idempotency keys and queued calls run a call apart from its client's connection")
    } else if !policy.header_routes.is_empty() {
        Some("a header route selects an instance for each call")
    } else if !policy.method.is_empty() && (!policy.split.is_empty() || policy.zone_preference.is_some()) {
        Some("a split or zone preference for one method selects an instance for each call")
    } else {
        None
    }
}
