//! Publishes audit records to `access.audit_topic` in the background.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc::Receiver;
use tokio::time::sleep;
use weft_auth::AuditRecord;
use weft_broker::sessions::SessionManager;
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::registry::limits::EVENT_BYTES_MAX;
use weft_proto::internal::v1::CreateTopic;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{Ack, Error, ErrorCode, Event, PublishRequest, Retry, publish_result};

use crate::metadata::MetadataStore;

/// Maximum number of events in one publish.
const EVENTS_MAX: usize = 100;
/// Delay before a failed publish is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Publishes audit records as events.
pub struct AuditPublisher {
    /// Publishes the events.
    pub sessions: SessionManager,
    /// Creates the topic.
    pub store: MetadataStore,
    /// The audit topic in the `default` namespace. It is created on the first publish.
    pub topic: String,
    /// This node's identity as the publisher.
    pub caller: Caller,
    /// Counts published events.
    pub published: Counter,
    /// Counts events that the topic rejected permanently.
    pub refused: Counter,
}

impl AuditPublisher {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_audit_published",
            "Number of audit events published to access.audit_topic",
            self.published.clone(),
        );
        registry.register(
            "weft_audit_refused",
            "Number of audit events dropped because access.audit_topic rejected them; the log gives the reason",
            self.refused.clone(),
        );
    }

    /// Publishes records until the node stops.
    ///
    /// Transient failures are retried, and new records are dropped once the queue is full. Permanently rejected records are
    /// dropped, so that they do not block the others.
    pub async fn run(self, mut records: Receiver<AuditRecord>) {
        while let Some(first) = records.recv().await {
            let mut events = vec![self.event(&first)];
            while events.len() < EVENTS_MAX
                && let Ok(record) = records.try_recv()
            {
                events.push(self.event(&record));
            }
            while !events.is_empty() {
                match self.publish(&mut events).await {
                    Ok(()) => {}
                    Err(failure) if is_final(&failure) => self.drop_events(std::mem::take(&mut events).len(), &failure),
                    Err(failure) => {
                        tracing::warn!(
                            why = failure.message,
                            topic = self.topic,
                            "cannot publish audit events; retrying"
                        );
                        sleep(RETRY_AFTER).await;
                    }
                }
            }
        }
    }

    fn drop_events(&self, events: usize, failure: &Error) {
        self.refused.inc_by(events as u64);
        tracing::warn!(
            why = failure.message,
            topic = self.topic,
            events,
            "the audit topic rejected events; dropping them"
        );
    }

    fn event(&self, record: &AuditRecord) -> Event {
        let kind = if record.is_refusal { "weft.audit.refusal" } else { "weft.audit.change" };
        Event {
            key: record.who.clone().into(),
            data: serde_json::to_vec(record).expect("an audit record always serializes").into(),
            r#type: kind.into(),
            source: self.caller.principal.to_string(),
            datacontenttype: "application/json".into(),
            time_ms: record.at.0,
            ..Event::default()
        }
    }

    /// Publishes `events`, and leaves in it only the events that must be retried.
    async fn publish(&self, events: &mut Vec<Event>) -> Result<(), Error> {
        let topic = self.topic.clone();
        let ack = Ack::Committed.into();
        let request = PublishRequest { topic, ack, events: events.clone(), ..PublishRequest::default() };
        let response = match self.sessions.publish(self.caller.clone(), request, None).await {
            Err(refusal) if refusal.code() == ErrorCode::UnknownTopic => return self.create().await,
            response => response?,
        };
        let mut failed = Vec::new();
        let mut last = None;
        for (event, answer) in std::mem::take(events).into_iter().zip(response.results) {
            match answer.result {
                // A user-created audit topic may have a schema or a low size limit. Events that it rejects are dropped.
                Some(publish_result::Result::Error(error)) if is_final(&error) => self.drop_events(1, &error),
                Some(publish_result::Result::Error(error)) => {
                    failed.push(event);
                    last = Some(error);
                }
                _ => {
                    self.published.inc();
                }
            }
        }
        *events = failed;
        last.map_or(Ok(()), Err)
    }

    async fn create(&self) -> Result<(), Error> {
        let name = self.topic.clone();
        let event_bytes_max = EVENT_BYTES_MAX;
        let create = CreateTopic { name, event_bytes_max, partitions: 1, beyond_quota: true, ..CreateTopic::default() };
        match self.store.change(&self.caller, Command::CreateTopic(create)).await {
            // Another node created the topic first.
            Err(refusal) if refusal.code() == ErrorCode::TopicExists => Ok(()),
            made => made.map(drop),
        }
    }
}

/// Whether a retry is pointless. `UNKNOWN_TOPIC` is retried, because a deleted audit topic is created again.
fn is_final(failure: &Error) -> bool {
    failure.retry() == Retry::Never && failure.code() != ErrorCode::UnknownTopic
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;
    use weft_cluster_base::ids::Millis;
    use weft_host::testing::MemoryDisk;
    use weft_proto::internal::v1::SetQuota;
    use weft_proto::v1::Quota;

    use super::*;
    use weft_auth::AuditLog;
    use weft_broker::forward::testing::{TestNode, node};
    use weft_broker::sessions::{EventsConfig, ReplyInboxes};

    /// Publishes two audit records to `topic`. Returns the numbers of published and of rejected events.
    async fn published(node: &TestNode, topic: &str) -> (u64, u64) {
        let registry = node.registry.clone();
        let host = node.host.clone();
        let config = EventsConfig::default();
        let stop = CancellationToken::new();
        let sessions = SessionManager::new(
            node.forward.clone(),
            registry.clone(),
            config,
            host,
            ReplyInboxes::default(),
            stop,
            AuditLog::default(),
        );
        let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
        let published = Counter::default();
        let refused = Counter::default();
        let publisher = AuditPublisher {
            sessions,
            store,
            topic: topic.to_owned(),
            caller: Caller::node("n1"),
            published: published.clone(),
            refused: refused.clone(),
        };
        let (records, receiver) = mpsc::channel(2);
        for who in ["alice", "bob"] {
            let record = AuditRecord {
                at: Millis(1),
                is_refusal: true,
                who: who.to_owned(),
                from: String::new(),
                what: "publish".to_owned(),
                on: String::new(),
                outcome: "PERMISSION_DENIED",
                why: String::new(),
            };
            records.try_send(record).expect("the channel holds two records");
        }
        drop(records);
        tokio::time::timeout(Duration::from_secs(20), publisher.run(receiver))
            .await
            .expect("the publisher does not retry forever");
        (published.get(), refused.get())
    }

    #[tokio::test]
    async fn creates_topic_beyond_quota_and_drops_permanently_rejected_events() {
        let node = node(&MemoryDisk::default()).await;
        node.topic(1).await;
        node.propose(Command::SetQuota(SetQuota { quota: Some(Quota { topics_max: 1, ..Quota::default() }) })).await;
        assert_eq!(published(&node, "weft.audit").await, (2, 0));
        assert_eq!(published(&node, "no topic has such a name").await, (0, 2));
        node.stop().await;
    }
}
