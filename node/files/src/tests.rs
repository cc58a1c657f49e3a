//! Uploads to a single node.

use std::time::Duration;

use bytes::Bytes;
use futures::stream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_auth::AuditLog;
use weft_broker::forward::testing::node;
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_routing::quota;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::SetQuota;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::Quota;

use super::*;

#[tokio::test]
async fn charges_file_bytes_to_quota() {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let quota = Quota { publish_bytes_per_second: 2_000, ..Quota::default() };
    node.propose(Command::SetQuota(SetQuota { quota: Some(quota) })).await;
    drop(node.registry.view().wait_for(|view| view.registry.quota("").is_some()).await.expect("the node runs"));
    let sessions = SessionManager::new(
        node.forward.clone(),
        node.registry.clone(),
        EventsConfig::default(),
        node.host.clone(),
        ReplyInboxes::default(),
        CancellationToken::new(),
        AuditLog::default(),
    );
    let files = FileStore::new(SubscriptionOpener { sessions: sessions.clone(), tasks: node.tasks.clone() });
    let topic = QualifiedName { namespace: String::new(), name: "t".into() };
    let begun =
        files.begin(&Caller::anonymous(), &topic, (FileMetadata::default(), None), &HandledWait::default()).await;
    let mut upload = begun.expect("the first event fits the quota");
    let chunk = Ok::<_, Error>(Bytes::from(vec![7; CHUNK_BYTES]));
    upload.receive(stream::iter([chunk])).await.expect("the first chunk is admitted");
    let debt = quota::publish(sessions.limits(), &node.forward.view(), "", 1, Duration::MAX, Instant::now().into_std())
        .expect("the wait is unlimited");
    assert!(debt > Duration::from_secs(100), "{debt:?}");
    drop(upload);
    node.stop().await;
}
