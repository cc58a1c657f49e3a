//! Handlers: the services and webhooks that groups push their events to.

use weft_batch::is_webhook;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{BindHandler, GroupRecord, HandlerRecord};

use super::apply::{CommandResult, full, invalid};
use super::groups::unknown_group;
use super::limits::HANDLERS_MAX;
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
        let groups = self.handled.iter().filter_map(|id| self.group_by_id(*id));
        groups.filter_map(|group| Some((group, group.handler.as_ref()?)))
    }

    /// Sets or removes a group's handler. With `instead_of`, does so only if that is still the current handler.
    pub(super) fn bind_handler(&mut self, command: &BindHandler) -> CommandResult {
        let topic = TopicId(command.topic);
        let group = self.group(topic, &command.group).cloned();
        let group = group.ok_or_else(|| unknown_group(topic, &command.group))?;
        if command.instead_of.is_some() && group.handler != command.instead_of {
            return Ok(Outcome::Group(group));
        }
        if let Some(handler) = &command.handler {
            check_handler(handler).map_err(invalid)?;
            if group.handler.is_none() && self.handled.len() >= HANDLERS_MAX {
                return Err(full("handlers", HANDLERS_MAX));
            }
        }
        let group = GroupRecord { handler: command.handler.clone(), ..group };
        self.put_group(group.clone());
        Ok(Outcome::Group(group))
    }

    /// Updates the index of groups with a handler. `handler` is the group's current one.
    pub(super) fn index_handler(&mut self, group: GroupId, handler: Option<&HandlerRecord>) {
        match handler {
            Some(_) => drop(self.handled.insert(group)),
            None => drop(self.handled.remove(&group)),
        }
    }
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
    if handler.structured {
        let service = names::shown(&handler.service);
        return Err(HandlerError(format!("structured applies only to webhooks, and {service} is a service: omit it")));
    }
    names::check_service("service", &handler.service).map_err(|wrong| match handler.service.contains(':') {
        true => HandlerError(format!("{wrong}; a webhook begins with http:// or https://")),
        false => HandlerError(wrong.to_string()),
    })?;
    let others = [(names::HTTP, "an HTTP"), (names::TCP, "a TCP")];
    if let Some((_, kind)) = others.iter().find(|(prefix, _)| handler.service.starts_with(prefix)) {
        return Err(HandlerError(format!(
            "{:?} is {kind} service: a handler must be a gRPC service, a Thrift service or a webhook",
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
