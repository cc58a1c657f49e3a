//! Admission of publishes under their namespace's quota and the node's byte budget.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep};
use weft_batch::Batch;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_cluster_routing::quota;
use weft_host::capacity;
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Error, Event};

use super::SessionManager;

/// Delay before a quota with too long a queue is tried again.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Whether `events` are all tombstones for a compacted topic. Tombstones free space, so a full namespace still accepts
/// them.
pub(super) fn frees_space(topic: &TopicRecord, events: &[Event]) -> bool {
    is_compacted(topic) && events.iter().all(is_tombstone)
}

/// Like `frees_space`, for a packed batch.
pub(super) fn batch_frees_space(topic: &TopicRecord, packed: &Bytes) -> bool {
    let is_one = |(_, record): (u32, Bytes)| Event::decode(record).is_ok_and(|event| is_tombstone(&event));
    let is_all = |batch: Batch| batch.records().is_ok_and(|mut records| records.all(is_one));
    is_compacted(topic) && Batch::parse(packed.clone()).is_ok_and(is_all)
}

pub(super) fn is_compacted(topic: &TopicRecord) -> bool {
    topic.retention.is_some_and(|retention| retention.compacted())
}

impl SessionManager {
    /// Counts the caller's connection toward a namespace.
    ///
    /// # Errors
    /// `OVERLOADED` if the namespace has reached its connection quota.
    pub(super) fn connect(&self, caller: &Caller, namespace: &str) -> Result<(), Error> {
        let view = self.inner.forward.view();
        quota::connect(&self.inner.limits, &view, caller, namespace, Instant::now().into_std()).inspect_err(|error| {
            capacity::record(error);
            self.inner.metrics.over_quota.inc();
        })
    }

    /// Charges a publish to its namespace's quota and returns how long it must wait. `frees_space` is consulted only if the namespace is
    /// full, and admits the publish anyway.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if the wait would exceed `events.publish_timeout` or the storage quota is reached. Nothing is charged then.
    pub fn quota(
        &self,
        caller: &Caller,
        namespace: &str,
        bytes: usize,
        frees_space: impl FnOnce() -> bool,
    ) -> Result<Duration, Error> {
        self.quota_within(caller, namespace, (bytes, self.inner.config.publish_timeout), frees_space)
    }

    fn quota_within(
        &self,
        caller: &Caller,
        namespace: &str,
        (bytes, wait_max): (usize, Duration),
        frees_space: impl FnOnce() -> bool,
    ) -> Result<Duration, Error> {
        let view = self.inner.forward.view();
        // Events that nodes publish themselves derive from publishes that were already admitted.
        if view.registry.quota(namespace).is_none() || caller.credential == Credential::Node {
            return Ok(Duration::ZERO);
        }
        if let Err(refusal) = quota::store(&view, namespace)
            && !frees_space()
        {
            capacity::record(&refusal);
            return Err(refusal);
        }
        let pause = quota::publish(&self.inner.limits, &view, namespace, bytes, wait_max, Instant::now().into_std());
        if pause != Ok(Duration::ZERO) {
            let detail = format_args!("publishes to namespace {namespace} are delayed or rejected");
            capacity::reached("quota.publish_bytes_per_second", detail);
        }
        pause
    }

    /// Waits at most `wait_max` for a namespace's quota to admit a publish. See `quota` for `frees_space`.
    ///
    /// # Errors
    ///
    /// The errors of `quota`.
    pub async fn within_quota(
        &self,
        caller: &Caller,
        namespace: &str,
        (bytes, wait_max): (usize, Duration),
        frees_space: bool,
    ) -> Result<(), Error> {
        let pause = self.quota_within(caller, namespace, (bytes, wait_max), || frees_space);
        let pause = pause.inspect_err(|_| self.inner.metrics.refused_by_quota())?;
        if !pause.is_zero() {
            self.inner.metrics.quota_waits.inc();
            sleep(pause).await;
        }
        Ok(())
    }

    /// Waits for capacity for part of a stream, given its `quota` result. Never charges bytes that would wait longer than a unary
    /// publish may, so a client that disconnects leaves no debt to later ones.
    ///
    /// # Errors
    ///
    /// `OVERLOADED` if no capacity is available within `events.publish_timeout`.
    pub async fn wait_for_capacity(
        self,
        caller: Caller,
        namespace: String,
        bytes: usize,
        quota: Result<Duration, Error>,
    ) -> Result<OwnedSemaphorePermit, Error> {
        self.capacity(caller, namespace, (bytes, bytes), quota).await
    }

    /// Like [`SessionManager::wait_for_capacity`], but the bytes charged to the quota can differ from those reserved in the budget.
    pub(super) async fn capacity(
        self,
        caller: Caller,
        namespace: String,
        bytes: (usize, usize),
        quota: Result<Duration, Error>,
    ) -> Result<OwnedSemaphorePermit, Error> {
        self.capacity_by(caller, namespace, bytes, quota, None).await
    }

    /// Like [`SessionManager::capacity`]. A `deadline` replaces `events.publish_timeout` as the limit for repeating the request to
    /// the quota.
    pub(super) async fn capacity_by(
        self,
        caller: Caller,
        namespace: String,
        (charged, reserved): (usize, usize),
        mut quota: Result<Duration, Error>,
        deadline: Option<Instant>,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let metrics = &self.inner.metrics;
        let wait_max = self.inner.config.publish_timeout;
        let waits = if quota == Ok(Duration::ZERO) { &metrics.publish_waits } else { &metrics.quota_waits };
        waits.inc();
        let until = deadline.unwrap_or_else(|| Instant::now() + wait_max);
        let pause = loop {
            match quota {
                Ok(pause) => break pause,
                Err(refusal) => {
                    let turn = Duration::from_millis(refusal.retry_after_ms.into()).saturating_sub(wait_max);
                    if Instant::now() + turn >= until {
                        metrics.refused_by_quota();
                        return Err(refusal);
                    }
                    sleep(RETRY_AFTER).await;
                }
            }
            quota = self.quota(&caller, &namespace, charged, || false);
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
        Ok(self.inner.budget.clone().wait(reserved).await)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::{StreamExt, stream};
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;
    use weft_batch::{Limits, Packer, Producer, TOMBSTONE};
    use weft_cluster_base::connections::Connections;
    use weft_cluster_registry::access::Resource;
    use weft_cluster_registry::view::ClusterView;
    use weft_cluster_routing::quota::IncompletePolls;
    use weft_host::testing::MemoryDisk;
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{DeleteTopic, SetQuota};
    use weft_proto::v1::publish_stream_request::Frame;
    use weft_proto::v1::{
        ErrorCode, EventBatch, Permission, PublishAnswer, PublishBatch, PublishBatches, PublishEvents, PublishOpen,
        PublishRequest, PublishStreamRequest, Quota, ReplyEvent, Retention, publish_answer,
    };

    use super::*;
    use crate::forward::testing::{TestNode, node};
    use crate::sessions::{EventsConfig, ReplyInboxes};
    use weft_auth::AuditLog;

    /// Starts a node with a topic `t` and a publish rate quota.
    async fn with_rate_quota(publish_bytes_per_second: u64) -> (TestNode, SessionManager) {
        with_quota(Quota { publish_bytes_per_second, ..Quota::default() }).await
    }

    /// Starts a node with a topic `t` and the given quota.
    async fn with_quota(quota: Quota) -> (TestNode, SessionManager) {
        let node = node(&MemoryDisk::default()).await;
        node.topic(1).await;
        node.propose(Command::SetQuota(SetQuota { quota: Some(quota) })).await;
        let is_bounded = |view: &Arc<ClusterView>| view.registry.quota("").is_some();
        drop(node.registry.view().wait_for(is_bounded).await.expect("the node runs"));
        let sessions = SessionManager::new(
            node.forward.clone(),
            node.registry.clone(),
            EventsConfig::default(),
            node.host.clone(),
            ReplyInboxes::default(),
            CancellationToken::new(),
            AuditLog::default(),
        );
        (node, sessions)
    }

    /// Returns how long a publish of one more byte would have to wait.
    fn debt(sessions: &SessionManager) -> Duration {
        let view = sessions.inner.forward.view();
        quota::publish(sessions.limits(), &view, "", 1, Duration::MAX, Instant::now().into_std())
            .expect("the wait is unlimited")
    }

    #[tokio::test]
    async fn cancelled_stream_leaves_no_quota_debt() {
        let (node, sessions) = with_rate_quota(1).await;
        let caller = Caller::anonymous();
        assert_eq!(sessions.quota(&caller, "", 8, || false), Ok(Duration::ZERO), "uses the quota for 8 s");
        let frame = |frame: Frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) });
        let open = Frame::Open(PublishOpen { topic: "t".into(), ..PublishOpen::default() });
        let events = Frame::Events(PublishEvents { first_request_id: 0, events: vec![Event::default()] });
        let frames = stream::iter([frame(open), frame(events)]).chain(stream::pending());
        let (responses, _answers) = mpsc::channel(1);
        let waits = async {
            while sessions.metrics().quota_waits.get() == 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            ended = sessions.publish_stream(caller, frames, &responses) => panic!("the stream ended early: {ended:?}"),
            () = waits => {}
        }
        let left = debt(&sessions);
        assert!(left < Duration::from_secs(100), "{left:?}");
        node.stop().await;
    }

    #[tokio::test]
    async fn rejects_long_quota_wait_with_limit_and_retry_time() {
        let (node, sessions) = with_rate_quota(1).await;
        let caller = Caller::anonymous();
        assert_eq!(sessions.quota(&caller, "", 100, || false), Ok(Duration::ZERO), "uses the quota for 100 s");
        let check = |refusal: &Error| {
            let quota = (refusal.code(), &*refusal.limit, refusal.limit_max);
            assert_eq!(quota, (ErrorCode::Overloaded, "quota.publish_bytes_per_second", 1));
            assert!((50_000..100_000).contains(&refusal.retry_after_ms), "{refusal:?}");
        };
        let request = PublishRequest { topic: "t".into(), events: vec![Event::default()], ..PublishRequest::default() };
        check(&sessions.publish(caller.clone(), request, None).await.expect_err("the quota is exhausted"));

        let batch = |request_id, first_sequence| {
            let mut packer = Packer::new(Limits::default());
            packer.push(&Event::default(), 1).expect("an empty event fits");
            let packed = packer.finish(None, Some(Producer { id: 7, epoch: 1, first_sequence })).expect("it has one");
            Frame::Batch(PublishBatch { request_id, partition: 0, packed, is_copy: false })
        };
        let sequenced = |sequences: &[u64]| {
            let batch = |sequence: &u64| EventBatch {
                request_id: 10 + sequence,
                first_sequence: *sequence,
                events: vec![Event::default()],
                ..EventBatch::default()
            };
            Frame::Batches(PublishBatches { batches: sequences.iter().map(batch).collect() })
        };
        let open = Frame::Open(PublishOpen { topic: "t".into(), producer_id: 8, ..PublishOpen::default() });
        let events = Frame::Events(PublishEvents { first_request_id: 0, events: vec![Event::default(); 2] });
        let frames = [open, events, batch(7, 0), batch(8, 1), sequenced(&[0, 1]), sequenced(&[2])];
        let frames = frames.map(|frame| Ok::<_, Error>(PublishStreamRequest { frame: Some(frame) }));
        let (responses, mut answers) = mpsc::channel(8);
        sessions.publish_stream(caller, stream::iter(frames), &responses).await.expect("the stream ends normally");
        drop(responses);
        let mut refused = Vec::new();
        while let Some(response) = answers.recv().await {
            for PublishAnswer { request_id, result, .. } in response.expect("each is answered").answers {
                let Some(publish_answer::Result::Error(refusal)) = result else { panic!("{request_id} has a receipt") };
                check(&refusal);
                refused.push(request_id);
            }
        }
        assert_eq!(refused, [0, 1, 7, 8, 10, 11, 12]);
        // A frame behind a rejected batch is not charged, because no shard would accept it.
        assert_eq!((sessions.metrics().over_quota.get(), sessions.metrics().overloaded.get()), (4, 4));
        node.stop().await;
    }

    #[tokio::test]
    async fn charges_handler_reply_to_quota() {
        let (node, sessions) = with_rate_quota(1).await;
        assert_eq!(
            sessions.quota(&Caller::anonymous(), "", 1_000, || false),
            Ok(Duration::ZERO),
            "uses the quota for 1,000 s"
        );
        let reply = ReplyEvent { reply_to: "topic/default/t".into(), event: Some(Event::default()) };
        let refusal =
            sessions.reply(&Caller::handler("other", "asked"), reply).await.expect_err("the quota is exhausted");
        assert_eq!((refusal.code(), &*refusal.limit), (ErrorCode::Overloaded, "quota.publish_bytes_per_second"));
        node.stop().await;
    }

    #[tokio::test]
    async fn rejects_connection_over_quota() {
        let (node, sessions) = with_quota(Quota { connections_max: 1, ..Quota::default() }).await;
        let all = Connections::default();
        let connections = [all.open(), all.open()];
        let [first, second] = connections.each_ref().map(|it| Caller { via: it.via(), ..Caller::anonymous() });
        assert_eq!(sessions.check(&first, Permission::Subscribe, Resource::Topic("", "t")), Ok(()));
        let request = PublishRequest { topic: "t".into(), events: vec![Event::default()], ..PublishRequest::default() };
        let refusal = sessions.publish(second, request, None).await.expect_err("the only connection is in use");
        assert_eq!((refusal.code(), &*refusal.limit), (ErrorCode::Overloaded, "quota.connections_max"));
        assert_eq!(sessions.metrics().over_quota.get(), 1);
        node.stop().await;
    }

    #[test]
    fn only_tombstones_free_space() {
        let gone = Event { key: "k".into(), r#type: TOMBSTONE.into(), ..Event::default() };
        let changed = Event { data: "x".into(), ..gone.clone() };
        for (compacted, events, expected) in [
            (true, vec![gone.clone(), gone.clone()], true),
            (true, vec![gone.clone(), changed], false),
            (false, vec![gone], false),
        ] {
            let retention = Some(Retention { compacted: Some(compacted), ..Retention::default() });
            let topic = TopicRecord { retention, ..TopicRecord::default() };
            let mut packer = Packer::new(Limits::default());
            for event in &events {
                packer.push(event, 1).expect("it fits");
            }
            let packed = packer.finish(None, None).expect("it has some");
            assert_eq!([frees_space(&topic, &events), batch_frees_space(&topic, &packed)], [expected; 2], "{events:?}");
        }
    }

    #[tokio::test]
    async fn storage_quota_blocks_publishes_until_topic_is_deleted() {
        let (node, sessions) = with_quota(Quota { stored_bytes_max: 10, ..Quota::default() }).await;
        let event = Event { data: vec![7; 100].into(), ..Event::default() };
        let request = PublishRequest { topic: "t".into(), events: vec![event], ..PublishRequest::default() };
        let publish = || sessions.publish(Caller::anonymous(), request.clone(), None);
        publish().await.expect("it stores nothing yet");
        let await_report = async |is_full: bool| {
            let is_reported =
                || node.forward.view().registry.quota("").is_some_and(|it| (it.stored_bytes > 0) == is_full);
            while !is_reported() {
                sessions.report_storage(&mut IncompletePolls::default()).await;
                sleep(Duration::from_millis(10)).await;
            }
        };
        await_report(true).await;
        let refusal = publish().await.expect_err("it stores too much");
        assert_eq!((refusal.code(), &*refusal.limit), (ErrorCode::Overloaded, "quota.stored_bytes_max"));
        node.propose(Command::DeleteTopic(DeleteTopic { name: "t".into(), ..DeleteTopic::default() })).await;
        await_report(false).await;
        node.topic(1).await;
        publish().await.expect("the namespace is below its quota again");
        node.stop().await;
    }
}
