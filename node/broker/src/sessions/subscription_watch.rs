//! Follows the registry for one subscription: changed settings, a deleted topic or group, revoked access, isolation and
//! redirects.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_api::records;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, TopicId};
use weft_cluster_registry::access::{self, GroupRequest, GroupUse, Resource};
use weft_cluster_registry::registry::REDIRECT_DELAY;
use weft_cluster_registry::view::ClusterView;
use weft_proto::v1::{Error, ErrorCode, Group, Permission, SubscribeOpened, SubscribeSettings, Topic};

use super::declared::DeclaredSettings;

/// Compares each new cluster view with the settings that a subscription last saw.
pub(super) struct SubscriptionWatch {
    views: watch::Receiver<Arc<ClusterView>>,
    /// `changed` has consumed a notification that `check` has not acted on.
    is_due: bool,
    caller: Caller,
    topic: Topic,
    group: Option<Group>,
    declared: DeclaredSettings,
    /// The warnings that the client got when it subscribed.
    warnings: Vec<String>,
    ignores_redirect: bool,
    /// When a redirect ends an observer's stream.
    redirected_at: Option<Instant>,
}

impl SubscriptionWatch {
    pub(super) fn new(
        views: watch::Receiver<Arc<ClusterView>>,
        caller: Caller,
        opened: &SubscribeOpened,
        declared: DeclaredSettings,
        ignores_redirect: bool,
    ) -> Self {
        let topic = opened.topic.clone().unwrap_or_default();
        SubscriptionWatch {
            views,
            is_due: true,
            caller,
            topic,
            group: opened.group.clone(),
            declared,
            warnings: opened.warnings.clone(),
            ignores_redirect,
            redirected_at: None,
        }
    }

    /// Waits until `check` has something to do. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let changed = match self.redirected_at {
            Some(deadline) => timeout_at(deadline, self.views.changed()).await.unwrap_or(Ok(())),
            None => self.views.changed().await,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
        self.is_due = true;
    }

    /// Returns the settings if they have changed since the last call.
    ///
    /// # Errors
    /// The error that ends the subscription: its topic or group was deleted, its caller lost access, the node is isolated, or
    /// the cluster redirects its clients.
    pub(super) fn check(&mut self) -> Result<Option<SubscribeSettings>, Error> {
        if !std::mem::take(&mut self.is_due) && !self.views.has_changed().unwrap_or(false) {
            return Ok(None);
        }
        let view = self.views.borrow_and_update().clone();
        view.check_not_isolated()?;
        self.check_redirect(&view)?;
        let registry = &view.registry;
        let topic_id = TopicId(self.topic.id);
        let group_id = self.group.as_ref().map(|group| GroupId(group.id));
        // A mirror renames its copy of a topic that the source has deleted.
        let is_set_aside = registry.topic_by_id(topic_id).is_some_and(|record| record.name != self.topic.name);
        if registry.topic_gone(topic_id) || is_set_aside {
            return Err(weft_api::error(ErrorCode::UnknownTopic, format!("topic {} was deleted", self.topic.name)));
        }
        self.authorize(&view)?;
        if group_id.is_some_and(|group| registry.group_gone(group)) {
            return Err(weft_api::error(ErrorCode::UnknownGroup, "the group was deleted"));
        }

        // This node's view may not have a new topic, partition or group yet.
        let record = registry.topic_by_id(topic_id).filter(|record| record.partitions >= self.topic.partitions);
        let Some(record) = record else { return Ok(None) };
        let topic = records::topic(record);
        let group = group_id.and_then(|id| registry.group_by_id(id)).map(|group| records::group(group, record));
        if group.is_some() != group_id.is_some() || (topic == self.topic && group == self.group) {
            return Ok(None);
        }
        self.topic = topic.clone();
        self.group = group.clone();
        let mut warnings = self.declared.warnings(group.as_ref());
        warnings.retain(|warning| !self.warnings.contains(warning));
        Ok(Some(SubscribeSettings { topic: Some(topic), group, warnings }))
    }

    /// An observer first gets some time to read, so that one whose client cannot follow still makes progress.
    fn check_redirect(&mut self, view: &ClusterView) -> Result<(), Error> {
        let redirect = if self.ignores_redirect { Ok(()) } else { view.registry.check_not_redirected() };
        if redirect.is_ok() {
            self.redirected_at = None;
            return redirect;
        }
        let now = Instant::now();
        let deadline = *self.redirected_at.get_or_insert(now + REDIRECT_DELAY);
        if self.group.is_none() && now < deadline { Ok(()) } else { redirect }
    }

    /// Checks that the caller may still read the topic, and use the group.
    fn authorize(&self, view: &ClusterView) -> Result<(), Error> {
        let topic = Resource::Topic(&self.topic.namespace, &self.topic.name);
        let Some(group) = &self.group else { return access::check(view, &self.caller, Permission::Read, topic) };
        access::check(view, &self.caller, Permission::Subscribe, topic)?;
        let owners = std::slice::from_ref(&group.owner);
        let request = GroupRequest { topic, name: &group.name, owners, usage: GroupUse::Join };
        access::check_group(view, &self.caller, request).map(drop)
    }
}
