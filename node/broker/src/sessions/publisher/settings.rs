//! Keeps a publish stream's topic settings current, and reports them to a client that sets `watch_settings`.

use std::sync::Arc;

use tokio::sync::watch;
use weft_cluster_base::hashing::original_partitions;
use weft_cluster_base::ids::TopicId;
use weft_cluster_registry::access::Resource;
use weft_cluster_registry::registry::continues_topic;
use weft_cluster_registry::view::ClusterView;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, ErrorCode, Permission, PublishOpen, PublishOpened, PublishStreamResponse, Topic};

use super::super::SessionManager;
use super::{PublishStream, packing};

/// The state of `watch_settings`.
pub(super) struct SettingsWatch {
    views: watch::Receiver<Arc<ClusterView>>,
    /// The settings that the client was sent last.
    reported: Option<Topic>,
    /// Whether the client can handle a partition count that grows. Some producers of release 3 would crash.
    follows_partitions: bool,
}

impl SettingsWatch {
    pub(super) fn new(sessions: &SessionManager, follows_partitions: bool) -> SettingsWatch {
        SettingsWatch { views: sessions.inner.registry.view(), reported: None, follows_partitions }
    }

    /// Waits until the settings may have changed. Never resolves without a watch. Cancel-safe.
    pub(super) async fn changed(watch: &mut Option<SettingsWatch>) {
        if let Some(watch) = watch
            && watch.views.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

/// Looks up the topic of an `open` frame.
pub(super) async fn find_topic(sessions: &SessionManager, open: &PublishOpen) -> Result<TopicRecord, Error> {
    sessions.inner.forward.view().registry.check_not_redirected()?;
    let topic = sessions.topic(&open.namespace, &open.topic).await?;
    if topic.id >= open.topic_id && topic.partitions >= open.known_partitions {
        return Ok(topic);
    }
    // IDs and partition counts only increase, so this node's copy of the registry may be behind the client's knowledge.
    let registry = sessions.inner.registry.read(sessions.inner.config.open_timeout).await?;
    registry.topic(&open.namespace, &open.topic).cloned().ok_or_else(|| deleted(&topic))
}

/// Checks that the topic is the one that a reconnecting client expects. `topic_id` 0 matches any.
pub(super) fn check_topic_id(topic: &TopicRecord, topic_id: u32) -> Result<(), Error> {
    if topic_id == 0 || continues_topic(topic, topic_id) {
        return Ok(());
    }
    let message = format!(
        "topic {} does not have topic_id {topic_id}: it was deleted and created again; open the stream without topic_id",
        topic.name
    );
    Err(weft_api::error(ErrorCode::UnknownTopic, message))
}

fn deleted(topic: &TopicRecord) -> Error {
    weft_api::error(ErrorCode::UnknownTopic, format!("topic {} was deleted", topic.name))
}

impl PublishStream<'_> {
    /// Applies the topic's current settings. A stream can outlive a change, such as a new deduplication window.
    pub(super) fn follow_settings(&mut self, view: &ClusterView) {
        // The view can be older than the record with which the stream opened.
        let is_newer = |topic: &&TopicRecord| **topic != self.topic && topic.partitions >= self.topic.partitions;
        let Some(topic) = view.registry.topic_by_id(TopicId(self.topic.id)).filter(is_newer) else { return };
        for partition in self.packing.partitions() {
            self.send_packed(partition);
        }
        self.topic = topic.clone();
        self.packing = packing(self.sessions, topic);
    }

    /// Returns a response with the settings if the client watches them and does not have them yet.
    ///
    /// # Errors
    /// The topic was deleted, or the caller may no longer publish to it.
    pub(super) fn changed_settings(&mut self) -> Result<Option<PublishStreamResponse>, Error> {
        let Some(view) = self.watch.as_mut().map(|watch| watch.views.borrow_and_update().clone()) else {
            return Ok(None);
        };
        if view.registry.topic_gone(TopicId(self.topic.id)) {
            return Err(deleted(&self.topic));
        }
        self.follow_settings(&view);
        let mut topic = weft_api::records::topic(&self.topic);
        if self.watch.as_ref().is_some_and(|watch| !watch.follows_partitions) {
            topic.partitions = original_partitions(&self.topic);
            topic.earlier_partitions.clear();
        }
        let topic = Some(topic);
        let Some(watch) = self.watch.as_mut().filter(|watch| watch.reported != topic) else { return Ok(None) };
        self.sessions.check(
            &self.caller,
            Permission::Publish,
            Resource::Topic(&self.topic.namespace, &self.topic.name),
        )?;
        watch.reported.clone_from(&topic);
        Ok(Some(PublishStreamResponse { answers: Vec::new(), opened: Some(PublishOpened { topic }) }))
    }
}
