//! What a viewer of the console may see and do, and the audit records of their actions.

use std::collections::BTreeSet;

use weft_auth::{AuditLog, is_refusal};
use weft_broker::sessions::polled::SubscriptionOpener;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::{self, GroupRequest, GroupUse, Resource};
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::names;
use weft_console::{Action, BackendFuture};
use weft_proto::v1::{Error, Permission};

use super::ConsoleBackend;

impl ConsoleBackend {
    /// Returns the namespaces that have topics, services or roles, and that the viewer may see.
    pub(super) fn visible_namespaces(&self) -> Vec<String> {
        let view = self.cluster.current_view();
        let registry = &view.registry;
        let mut known = BTreeSet::from([NAMESPACE_DEFAULT]);
        known.extend(registry.topics_all().map(|topic| topic.namespace.as_str()));
        known.extend(registry.services_all().map(|service| service.record().namespace.as_str()));
        let of_roles = registry.roles().flat_map(|role| &role.namespaces).map(String::as_str);
        known.extend(of_roles.filter(|pattern| names::check("namespace", pattern).is_ok()));
        known.retain(|namespace| access::may_see_namespace(&view, &self.caller, namespace));
        known.into_iter().map(str::to_owned).collect()
    }

    pub(super) fn permits(&self, namespace: &str, action: Action<'_>) -> bool {
        let view = self.cluster.current_view();
        let permits = |wants, on| access::permits(&view, &self.caller, wants, on);
        match action {
            Action::Publish { topic } => permits(Permission::Publish, Resource::Topic(namespace, topic)),
            Action::ManageKafkaGroup { topic } => permits(Permission::Subscribe, Resource::Topic(namespace, topic)),
            Action::Tap { service } => permits(Permission::Tap, Resource::Service(namespace, service)),
            Action::Call { service } => permits(Permission::Call, Resource::Service(namespace, service)),
            Action::ManageGroup { topic, group } => {
                let Some(topic) = view.registry.topic(namespace, topic) else { return false };
                let Some(group) = view.registry.group(TopicId(topic.id), group) else { return false };
                let request = GroupRequest::of(topic, group, GroupUse::Manage);
                permits(Permission::Subscribe, request.topic)
                    && access::check_group(&view, &self.caller, request).is_ok()
            }
        }
    }

    /// Returns the means to read a topic's events. The session's own task would audit a denial, so this checks first.
    pub(super) fn reader(&self, namespace: &str, topic: &str) -> Result<(SubscriptionOpener, Caller), Error> {
        let view = self.cluster.current_view();
        let on = Resource::Topic(namespace, topic);
        access::check(&view, &self.caller, Permission::Read, on)?;
        // No session is opened for an empty topic, but a suggested role must still allow the page.
        self.audit.ledger().record(&view, &self.caller, Permission::Read, on);
        let opener = SubscriptionOpener { sessions: self.sessions.clone(), tasks: self.tasks.clone() };
        // The missing address tells this observer from those of clients.
        Ok((opener, Caller { remote: None, ..self.caller.clone() }))
    }

    /// Runs a user's action and audits its outcome. The component that denies an action audits that itself.
    pub(super) fn audited<'a, T: Send + 'a>(
        &'a self,
        action: &'static str,
        on: String,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> BackendFuture<'a, T> {
        Box::pin(AuditLog::unmuted(async move {
            let result = work.await;
            let failure = result.as_ref().err();
            if !failure.is_some_and(is_refusal) {
                self.audit.record(&self.caller, action, || on, failure);
            }
            result
        }))
    }
}

/// Names a group in an audit record.
pub(super) fn group_object(namespace: &str, topic: &str, group: &str) -> String {
    format!("group {} of {}", names::shown(group), Resource::Topic(namespace, topic))
}

/// Names an object of another kind in an audit record.
pub(super) fn object(kind: &str, namespace: &str, name: &str) -> String {
    format!("{kind} {}", names::shown(&format!("{}/{name}", names::namespace_or_default(namespace))))
}
