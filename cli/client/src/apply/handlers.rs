//! The `[[handlers]]` entries of a file.
//!
//! The path or query of a webhook's URL often holds a key, so an export replaces both with the name of an environment variable.

use weft_batch::{handler_name, is_webhook, service_and_method};
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::registry::State;
use weft_declarative::syntax::{Flag, Text};
use weft_declarative::{Entries, Fields, Section, handler_method, handler_record, write_section};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{BindHandler, CreateGroup, GroupRecord, HandlerRecord, TopicRecord};
use weft_proto::v1::Error;

use super::resource::{PlanContext, Resource, invalid};

/// A file can read only variables with this prefix, so that it cannot send other credentials to a URL.
const VARIABLE_PREFIX: &str = "WEBHOOK_";

#[derive(Clone, Default, PartialEq)]
pub(super) struct HandlerEntry {
    topic: String,
    group: String,
    /// `SERVICE/METHOD`, or the URL of a webhook.
    target: String,
    /// The environment variable that holds the query of the URL.
    query_env: String,
    /// The environment variable that holds the path and the query of the URL.
    path_env: String,
    structured: bool,
    skip_handshake: bool,
}

impl Section for HandlerEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.required("topic", &mut self.topic, &Text);
        fields.required("group", &mut self.group, &Text);
        fields.required("target", &mut self.target, &Text);
        fields.field("query_env", &mut self.query_env, &Text);
        fields.field("path_env", &mut self.path_env, &Text);
        fields.field("structured", &mut self.structured, &Flag);
        fields.field("skip_handshake", &mut self.skip_handshake, &Flag);

        for (key, variable) in [("query_env", &self.query_env), ("path_env", &self.path_env)] {
            if !variable.is_empty() && !variable.starts_with(VARIABLE_PREFIX) {
                fields.reject(key, &format!("the variable's name must begin with {VARIABLE_PREFIX}"));
            }
        }
        if !self.query_env.is_empty() && (!is_webhook(&self.target) || self.target.contains('?')) {
            fields.reject("query_env", "`target` must be a URL without a query");
        }
        if !self.path_env.is_empty()
            && (!is_webhook(&self.target) || split_path(&self.target).1.is_some() || !self.query_env.is_empty())
        {
            fields.reject(
                "path_env",
                "`target` must be a URL without a path or a query, and `query_env` must not be set",
            );
        }
    }
}

/// Splits a webhook's URL after its host and port. A lone `/` stays with the URL.
fn split_path(url: &str) -> (&str, Option<&str>) {
    let Some((_, rest)) = url.split_once("://") else { return (url, None) };
    match rest.find(['/', '?']).map(|at| url.split_at(url.len() - rest.len() + at)) {
        Some((origin, path)) if path.len() > 1 => (origin, Some(path)),
        _ => (url, None),
    }
}

/// Splits a webhook's URL before its query. An empty query stays with the URL.
fn split_query(url: &str) -> (&str, Option<&str>) {
    match url.split_once('?') {
        Some((base, query)) if !query.is_empty() => (base, Some(query)),
        _ => (url, None),
    }
}

impl HandlerEntry {
    fn of(topic: &TopicRecord, group: &GroupRecord) -> Option<HandlerEntry> {
        let handler = group.handler.as_ref()?;
        let (service, path) = split_path(&handler.service);
        let variable = format!("{VARIABLE_PREFIX}{}_{}_{}", topic.namespace, topic.name, group.name);
        let variable = variable.to_ascii_uppercase().replace(['.', '-'], "_");
        Some(HandlerEntry {
            topic: topic.name.clone(),
            group: group.name.clone(),
            target: handler_name(service, handler_method(handler)),
            query_env: String::new(),
            path_env: if path.is_some() { variable } else { String::new() },
            structured: handler.structured,
            skip_handshake: handler.skip_handshake,
        })
    }

    fn find<'a>(&self, registry: &'a State, namespace: &str) -> Option<(&'a TopicRecord, &'a GroupRecord)> {
        let topic = registry.topic(namespace, &self.topic)?;
        Some((topic, registry.group(TopicId(topic.id), &self.group)?))
    }

    /// Returns the target with its secret part, from the environment or else from the current handler at the same place.
    fn resolved_target(&self, context: &PlanContext<'_>, current: Option<&HandlerRecord>) -> Result<String, Error> {
        if !self.path_env.is_empty() {
            return self.target_with_path(context, current);
        }
        if self.query_env.is_empty() {
            return Ok(self.target.clone());
        }
        if let Some(query) = (context.environment)(&self.query_env).filter(|query| !query.trim().is_empty()) {
            return Ok(format!("{}?{}", self.target, query.trim().trim_start_matches('?')));
        }
        match current.map(|handler| split_query(&handler.service)) {
            Some((base, Some(query))) if base == self.target => Ok(format!("{base}?{query}")),
            _ => Err(invalid(format!(
                "query_env: {} is not set; set it to the part of the URL after `?`",
                self.query_env
            ))),
        }
    }

    fn target_with_path(&self, context: &PlanContext<'_>, current: Option<&HandlerRecord>) -> Result<String, Error> {
        let origin = self.target.trim_end_matches('/');
        let variable = (context.environment)(&self.path_env).unwrap_or_default();
        match (variable.trim(), current.map(|handler| split_path(&handler.service))) {
            // Any other text would extend the host's name.
            (path, _) if path.starts_with(['/', '?']) => Ok(format!("{origin}{path}")),
            ("", Some((base, Some(path)))) if base == origin => Ok(format!("{origin}{path}")),
            (path, _) => Err(invalid(format!(
                "path_env: {} {}; set it to the part of the URL after the host, such as /hooks/KEY",
                self.path_env,
                if path.is_empty() { "is not set" } else { "does not begin with `/`" }
            ))),
        }
    }
}

impl Resource for HandlerEntry {
    fn name(&self) -> String {
        format!("{}/{}", self.topic, self.group)
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.topic)
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        let (topic, group) = self.find(registry, namespace)?;
        Some(write_section(&HandlerEntry::of(topic, group)?))
    }

    fn secret(&self, registry: &State, namespace: &str) -> Option<(&'static str, String)> {
        let (_, group) = self.find(registry, namespace)?;
        let (_, path) = split_path(&group.handler.as_ref()?.service);
        Some(("path", path?.to_owned()))
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let topic = context.topic(&self.topic)?.id;
        let group = context.registry.group(TopicId(topic), &self.group);
        let target = self.resolved_target(context, group.and_then(|group| group.handler.as_ref()))?;
        let (service, method) = service_and_method(&target).ok_or_else(|| {
            invalid("target: use SERVICE/Handle, SERVICE/HandleBatch, thrift:NAME/handle, http:NAME/PATH or a URL")
        })?;
        let handler = handler_record(service.to_owned(), method.to_owned(), self.structured)?;
        let handler = HandlerRecord { skip_handshake: self.skip_handshake, ..handler };

        let mut commands = Vec::new();
        if group.is_none() {
            context.warnings.push("the group is not defined, so it is created with default settings".to_owned());
            commands.push(Command::CreateGroup(CreateGroup { topic, name: self.group.clone(), ..Default::default() }));
        }
        let bind = BindHandler { topic, group: self.group.clone(), handler: Some(handler), ..Default::default() };
        commands.push(Command::BindHandler(bind));
        Ok(commands)
    }
}

pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let mut entries = Vec::new();
    for topic in registry.topics(namespace) {
        let handlers = registry.groups_of(TopicId(topic.id)).filter_map(|group| HandlerEntry::of(topic, group));
        entries.extend(handlers.map(|handler| write_section(&handler)));
    }
    entries
}
