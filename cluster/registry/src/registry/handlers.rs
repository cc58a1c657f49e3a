//! Handlers: the services and webhooks that groups push their events to.

use weft_batch::is_webhook;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{BindHandler, GroupRecord, HandlerRecord, SigningKeys};

use super::apply::{CommandResult, invalid};
use super::groups::unknown_group;
use super::limits::{SIGNING_KEY_BYTES, SIGNING_KEYS_MAX, WEBHOOK_BYTES_MAX};
use super::reserves::SharedLimit;
use super::webhook::Webhook;
use super::{State, names};

/// The method of `weft.v1.EventHandler` that takes one event.
pub const HANDLE: &str = "Handle";
/// The method of `weft.v1.EventHandler` that takes a batch.
pub const HANDLE_BATCH: &str = "HandleBatch";

/// An invalid handler. The message names the problem and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HandlerError(String);

impl From<HandlerError> for String {
    fn from(error: HandlerError) -> String {
        error.to_string()
    }
}

impl State {
    /// Returns the groups that have a handler, by ID, without scanning the others.
    pub fn handled_groups(&self) -> impl Iterator<Item = (&GroupRecord, &HandlerRecord)> {
        let groups = self.handled.keys().filter_map(|id| self.group_by_id(*id));
        groups.filter_map(|group| Some((group, group.handler.as_ref()?)))
    }

    /// Returns the groups of all namespaces whose handler is this service name or webhook, without scanning the others.
    pub fn groups_handled_by(&self, service: &str) -> impl Iterator<Item = &GroupRecord> + use<'_> {
        self.handler_groups.get(service).into_iter().flatten().filter_map(|id| self.group_by_id(*id))
    }

    /// Sets or removes a group's handler. With `instead_of`, does so only if that is still the current handler.
    pub(super) fn bind_handler(&mut self, command: &BindHandler) -> CommandResult {
        let topic = TopicId(command.topic);
        let group = self.group(topic, &command.group).cloned();
        let group = group.ok_or_else(|| unknown_group(topic, &command.group))?;
        if command.instead_of.is_some() && group.handler != command.instead_of {
            return Ok(Outcome::Group(group));
        }
        let mut signing_keys = None;
        if let Some(handler) = &command.handler {
            check_handler(handler).map_err(invalid)?;
            if let Some(keys) = &command.signing_keys {
                check_signing_keys(handler, keys).map_err(invalid)?;
            }
            let namespace = self.topic_by_id(topic).map_or("", |topic| &topic.namespace);
            self.check_shared(SharedLimit::Handlers, namespace, group.handler.is_none().into())?;
            // Clients cannot read the keys, so one that binds the group again must not turn off signing by accident.
            if receives_cloudevents(handler) {
                signing_keys = command.signing_keys.as_ref().or(group.signing_keys.as_ref()).cloned();
            }
        }
        let denies_local_webhook = command.denies_local_webhook;
        let group = GroupRecord { handler: command.handler.clone(), signing_keys, denies_local_webhook, ..group };
        self.put_group(group.clone());
        Ok(Outcome::Group(group))
    }

    /// Updates the indexes of groups with a handler. `handler` is the group's current one.
    pub(super) fn index_handler(&mut self, group: GroupId, handler: Option<&HandlerRecord>) {
        if let Some(previous) = self.handled.remove(&group) {
            let others = self.handler_groups.remove(&previous).unwrap_or_default().without(&group);
            if !others.is_empty() {
                self.handler_groups.insert(previous, others);
            }
        }
        if let Some(handler) = handler {
            self.handled.insert(group, handler.service.clone());
            self.handler_groups.entry(handler.service.clone()).or_default().insert(group);
        }
    }
}

/// Returns the path to which a handler's events are posted, if it is an HTTP service.
pub fn http_path(handler: &HandlerRecord) -> Option<String> {
    is_http_service(handler).then(|| format!("/{}", handler.method))
}

/// Whether one call to a handler can have several events.
pub fn takes_batches(handler: &HandlerRecord) -> bool {
    handler.method == HANDLE_BATCH && !is_http_service(handler)
}

pub(super) fn is_http_service(handler: &HandlerRecord) -> bool {
    // A webhook's URL can begin with `http:` too.
    handler.service.starts_with(names::HTTP) && !is_webhook(&handler.service)
}

fn receives_cloudevents(handler: &HandlerRecord) -> bool {
    is_webhook(&handler.service) || is_http_service(handler)
}

/// Validates the keys with which the requests to a handler are to be signed.
///
/// # Errors
/// A sentence that names the problem and the remedy, and no key.
pub fn check_signing_keys(handler: &HandlerRecord, SigningKeys { keys }: &SigningKeys) -> Result<(), HandlerError> {
    if !receives_cloudevents(handler) {
        let service = names::shown(&handler.service);
        return Err(HandlerError(format!(
            "secrets apply only to webhooks and HTTP services, not to {service}: omit them"
        )));
    }
    if !(1..=SIGNING_KEYS_MAX).contains(&keys.len()) {
        return Err(HandlerError(format!("there are {} secrets: use one, or two during a rotation", keys.len())));
    }
    let (min, max) = SIGNING_KEY_BYTES.into_inner();
    match keys.iter().find(|key| !SIGNING_KEY_BYTES.contains(&key.len())) {
        Some(key) => Err(HandlerError(format!("a secret has {} bytes: use {min} to {max} random bytes", key.len()))),
        None => Ok(()),
    }
}

/// Validates the path of a handler on an HTTP service, which is given without its leading slash.
fn check_path(path: &str) -> Result<(), HandlerError> {
    if path.len() > WEBHOOK_BYTES_MAX {
        return Err(HandlerError(format!(
            "the handler's path has {} bytes: use at most {WEBHOOK_BYTES_MAX}",
            path.len()
        )));
    }
    // The characters of RFC 3986 §3.3. A query is not allowed, because it could hold a secret, and the path is shown to everyone.
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._~:/@!$&'()*+,;=%".contains(c);
    if path.starts_with('/') || !path.chars().all(allowed) {
        return Err(HandlerError(
            "the handler's path is not allowed: use http:NAME/path with one slash after the name and without a query, and \
             percent-encode non-ASCII characters"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Validates a handler's service or webhook, and its method.
///
/// # Errors
/// A sentence that names the problem and the remedy.
pub fn check_handler(handler: &HandlerRecord) -> Result<(), HandlerError> {
    if is_webhook(&handler.service) {
        Webhook::read(&handler.service).map_err(|wrong| HandlerError(wrong.to_string()))?;
        return match handler.method == HANDLE {
            true => Ok(()),
            false => Err(HandlerError(format!("a webhook has no method: omit {}", names::shown(&handler.method)))),
        };
    }
    if handler.skip_handshake {
        let service = names::shown(&handler.service);
        return Err(HandlerError(format!(
            "only webhooks have a handshake, and {service} is a service: omit skip_handshake"
        )));
    }
    if handler.structured && !is_http_service(handler) {
        let service = names::shown(&handler.service);
        return Err(HandlerError(format!(
            "structured applies only to webhooks and HTTP services, not to {service}: omit it"
        )));
    }
    names::check_service("service", &handler.service).map_err(|wrong| match handler.service.contains(':') {
        true => HandlerError(format!("{wrong}; a webhook begins with http:// or https://")),
        false => HandlerError(wrong.to_string()),
    })?;
    if is_http_service(handler) {
        return check_path(&handler.method);
    }
    if handler.service.starts_with(names::TCP) {
        return Err(HandlerError(format!(
            "{:?} is a TCP service: a handler must be a gRPC, Thrift or HTTP service, or a webhook",
            handler.service
        )));
    }
    match handler.method.as_str() {
        HANDLE | HANDLE_BATCH => Ok(()),
        other => Err(HandlerError(format!(
            "{} is not a method of weft.v1.EventHandler: use {HANDLE} or {HANDLE_BATCH}",
            names::shown(other)
        ))),
    }
}
