//! The admin API for handlers: binds consumer groups to services and webhooks.

use std::sync::Arc;

use weft_api::checks;
use weft_api::records::handler_method;
use weft_cluster_base::Feature;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::check_handler;
use weft_cluster_registry::registry::{State, Webhook, http_path, names};
use weft_cluster_registry::view::ClusterView;
use weft_common::address::redact_webhook;
use weft_host::{BoxFuture, Host};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::registry_outcome::Outcome;
use weft_proto::internal::v1::{
    BindHandler, ConfigureGroup, CreateGroup, GroupRecord, HandlerRecord, HandlerStat, TopicRecord,
};
use weft_proto::v1::{self, GroupSettings, Permission};

use super::topics::unknown_topic;
use super::{MetadataStore, unexpected};
use crate::handlers::HandlerDispatcher;
use crate::local_targets;

/// Manages the handlers of consumer groups. Cheap to clone.
///
/// Every method except `finish` returns `NOT_READY` until this node has caught up with its cluster. Clients then try another
/// node.
#[derive(Clone)]
pub struct HandlerAdmin {
    store: MetadataStore,
    handlers: HandlerDispatcher,
    host: Arc<dyn Host>,
}

impl HandlerAdmin {
    /// Creates the API on top of `store`.
    pub fn new(store: MetadataStore, handlers: HandlerDispatcher, host: Arc<dyn Host>) -> HandlerAdmin {
        HandlerAdmin { store, handlers, host }
    }

    /// Binds a group to a handler, replacing any previous one. Creates the group if it does not exist.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`.
    pub fn bind<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::BindHandlerRequest,
    ) -> BoxFuture<'a, Result<v1::Handler, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::BindHandlerRequest {
                topic,
                namespace,
                group,
                service,
                method,
                start,
                filter,
                structured,
                secrets,
                skip_handshake,
            } = request;
            checks::topic(&namespace, &topic)?;
            checks::name("group", &group)?;
            checks::filter(&filter)?;
            let start = checks::group_start(start)? as u32;
            let handler = HandlerRecord { skip_handshake, ..checks::handler_record(service, method, structured)? };
            check_handler(&handler)
                .map_err(|wrong| weft_api::error(v1::ErrorCode::InvalidArgument, wrong.to_string()))?;
            let signing_keys = checks::signing_keys(&handler, &secrets)?;
            let record = self.topic(&namespace, &topic).await?;
            // Checked first, so that a rejected request neither creates nor changes a group.
            let allowed = self.check_binding(caller, &record, &handler).await;
            let denies_local_webhook =
                allowed.inspect_err(|failure| self.store.audit_denial(caller, "bind handler", failure))?;
            let bind = Command::BindHandler(BindHandler {
                topic: record.id,
                group: group.clone(),
                handler: Some(handler.clone()),
                instead_of: None,
                signing_keys,
                denies_local_webhook,
            });

            let settings = GroupSettings { filter: (!filter.is_empty()).then_some(filter), ..GroupSettings::default() };
            let create = CreateGroup {
                topic: record.id,
                name: group.clone(),
                start,
                settings: Some(settings.clone()),
                owner: access::new_group_owner(&self.store.view(), caller),
                ..CreateGroup::default()
            };
            let Outcome::Group(known) = self.store.change(caller, Command::CreateGroup(create)).await? else {
                return Err(unexpected());
            };
            if settings.filter.is_some() && known.settings.as_ref().is_none_or(|now| now.filter != settings.filter) {
                let change = ConfigureGroup { topic: record.id, name: group, settings: Some(settings) };
                self.store.change(caller, Command::ConfigureGroup(change)).await?;
            }
            let Outcome::Group(bound) = self.store.change(caller, bind).await? else {
                return Err(unexpected());
            };
            let stat = match known.handler.as_ref() == Some(&handler) {
                true => self.handlers.stats().await.remove(&GroupId(bound.id)),
                false => None,
            };
            let stat = stat.unwrap_or_else(|| initial_stat(self.store.view().registry.log_time().0));
            Ok(public_handler(&record, &bound, &handler, Some(&stat)))
        })
    }

    /// Unbinds a group from its handler.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `UNKNOWN_TOPIC` or `UNKNOWN_GROUP`.
    pub fn unbind<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::UnbindHandlerRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::UnbindHandlerRequest { topic, namespace, group } = request;
            checks::topic(&namespace, &topic)?;
            checks::name("group", &group)?;
            let record = self.topic(&namespace, &topic).await?;
            let bind = BindHandler { topic: record.id, group, ..BindHandler::default() };
            self.store.change(caller, Command::BindHandler(bind)).await.map(drop)
        })
    }

    /// Lists the handlers of a topic or a namespace, with their status.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` or `UNKNOWN_TOPIC`.
    pub fn list<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ListHandlersRequest,
    ) -> BoxFuture<'a, Result<Vec<v1::Handler>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            let v1::ListHandlersRequest { namespace, topic, .. } = request;
            checks::name("namespace", names::namespace_or_default(&namespace))?;
            if !topic.is_empty() {
                checks::topic(&namespace, &topic)?;
            }
            self.store.check_namespace(caller, &namespace)?;
            let registry = self.store.newest().await;
            if !topic.is_empty() && registry.topic(&namespace, &topic).is_none() {
                return Err(unknown_topic(&namespace, &topic));
            }
            let stats = self.handlers.stats().await;
            let view = self.store.view();
            let listed = registry.handled_groups().filter_map(|(group, handler)| {
                let record = registry.topic_by_id(TopicId(group.topic))?;
                let is_requested = record.namespace == names::namespace_or_default(&namespace)
                    && (topic.is_empty() || record.name == topic);
                is_requested.then(|| {
                    redact_for(
                        caller,
                        &view,
                        record,
                        public_handler(record, group, handler, stats.get(&GroupId(group.id))),
                    )
                })
            });
            let mut listed: Vec<v1::Handler> = listed.collect();
            listed.sort_by(|one, other| (&one.topic, &one.group).cmp(&(&other.topic, &other.group)));
            Ok(listed)
        })
    }

    /// Reports the result of an event that a handler accepted for asynchronous processing.
    ///
    /// # Errors
    /// `STALE_EPOCH` or `FAILED_PRECONDITION` if the event is no longer assigned to the handler.
    pub fn finish<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::FinishEventRequest,
    ) -> BoxFuture<'a, Result<(), v1::Error>> {
        Box::pin(async move {
            let finished = self.handlers.finish(caller, request, self.store.audit.ledger()).await;
            finished.inspect_err(|failure| self.store.audit_denial(caller, "finish event", failure))
        })
    }

    /// Authorizes a binding. Returns whether its webhook must be kept from local addresses.
    async fn check_binding(
        &self,
        caller: &Caller,
        topic: &TopicRecord,
        handler: &HandlerRecord,
    ) -> Result<bool, v1::Error> {
        let view = self.store.view();
        access::check(&view, caller, Permission::Admin, Resource::Topic(&topic.namespace, &topic.name))?;
        check_may_call(&view, caller, &topic.namespace, handler)?;
        // The handshake keeps tenants from sending requests to servers that have not asked for them.
        if handler.skip_handshake {
            access::check(&view, caller, Permission::Admin, Resource::Cluster)?;
            view.registry.require(Feature::ConsumerSessions)?;
        }
        match Webhook::read(&handler.service) {
            Ok(webhook) => local_targets::check(&self.host, &view, caller, &topic.namespace, &webhook.address).await,
            Err(_) => Ok(false),
        }
    }

    async fn topic(&self, namespace: &str, name: &str) -> Result<TopicRecord, v1::Error> {
        let registry: Arc<State> = self.store.with(|registry| registry.topic(namespace, name).is_some()).await?;
        registry.topic(namespace, name).cloned().ok_or_else(|| unknown_topic(namespace, name))
    }
}

/// Checks that the caller may post to the handler's path, if it is an HTTP service. Nodes post under their own identity, so the
/// administrator of a topic could otherwise reach every path of every service in its namespace.
fn check_may_call(
    view: &ClusterView,
    caller: &Caller,
    namespace: &str,
    handler: &HandlerRecord,
) -> Result<(), v1::Error> {
    let Some(path) = http_path(handler) else { return Ok(()) };
    let service = &handler.service;
    access::check_call_roles(view, caller, namespace, service, &CallTarget { service, method: "POST", path: &path })
}

/// Returns the status of a handler that has not been called yet.
fn initial_stat(now_ms: i64) -> HandlerStat {
    let problem = "the handler was just bound and has not been called yet".to_owned();
    HandlerStat { state: v1::HandlerState::Waiting.into(), problem, since_ms: now_ms, ..HandlerStat::default() }
}

/// Redacts a webhook's URL, which may contain a secret, unless the caller may bind the topic's handlers.
fn redact_for(caller: &Caller, view: &ClusterView, topic: &TopicRecord, handler: v1::Handler) -> v1::Handler {
    match access::check(view, caller, Permission::Admin, Resource::Topic(&topic.namespace, &topic.name)) {
        Ok(()) => handler,
        Err(_) => v1::Handler { service: redact_webhook(&handler.service), ..handler },
    }
}

fn public_handler(
    topic: &TopicRecord,
    group: &GroupRecord,
    handler: &HandlerRecord,
    stat: Option<&HandlerStat>,
) -> v1::Handler {
    let HandlerStat { state, problem, since_ms, .. } = stat.cloned().unwrap_or_default();
    v1::Handler {
        topic: topic.name.clone(),
        group: group.name.clone(),
        service: handler.service.clone(),
        method: handler_method(handler).to_owned(),
        state,
        problem,
        since_ms,
        structured: handler.structured,
        skip_handshake: handler.skip_handshake,
        secret_count: group.signing_keys.as_ref().map_or(0, |it| it.keys.len() as u32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::testing::FakeRegistry;

    #[test]
    fn binding_an_http_service_needs_the_permission_to_call_it() {
        let fake = FakeRegistry::bootstrapped();
        fake.change(|view| view.enforces_access = true);
        let is_allowed = |caller: &Caller, service: &str| {
            let handler =
                HandlerRecord { service: service.into(), method: "events".into(), ..HandlerRecord::default() };
            check_may_call(&fake.view.borrow(), caller, "default", &handler).is_ok()
        };
        assert!(!is_allowed(&Caller::anonymous(), "http:shop"));
        assert!(is_allowed(&Caller::node("n1"), "http:shop"));
        assert!(is_allowed(&Caller::anonymous(), "http://shop.example/"), "a webhook is not part of the mesh");
    }

    #[test]
    fn redacts_webhook_url_without_admin_permission() {
        let fake = FakeRegistry::bootstrapped();
        let topic = TopicRecord { namespace: "default".into(), name: "orders".into(), ..TopicRecord::default() };
        let seen = |caller: &Caller, service: &str| {
            let handler = v1::Handler { service: service.into(), ..v1::Handler::default() };
            redact_for(caller, &fake.view.borrow(), &topic, handler).service
        };
        let anonymous = Caller::anonymous();
        let url = "https://shop.example/events?key=5ec2e7";
        assert_eq!(seen(&anonymous, url), url, "access is not enforced");
        fake.change(|view| view.enforces_access = true);
        assert_eq!(seen(&anonymous, url), "https://shop.example/(left out)");
        assert_eq!(seen(&anonymous, "shop.Billing"), "shop.Billing");
        assert_eq!(seen(&Caller::node("n1"), url), url);
    }
}
