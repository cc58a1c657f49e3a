//! Long polls.

use tokio::time::Instant;
use weft_cluster_registry::registry::ADMIN;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{DeleteTopic, GrantRole};
use weft_proto::v1::Grant;

use super::*;
use crate::fetch::WAIT_MAX;

fn long_poll(positions: &[(i32, i64)], min_bytes: i32) -> FetchRequest {
    FetchRequest { max_wait_ms: i32::MAX, min_bytes, ..request(positions) }
}

#[tokio::test]
async fn waits_until_the_partitions_have_min_bytes() {
    let fixture = FetchFixture::start().await;
    fixture.publish_events(0, 1).await;
    let fetch = fixture.spawn_fetch(long_poll(&[(0, 0), (1, 0), (2, 0)], 1_000));
    fixture.until_waiting(1).await;
    fixture.publish_events(0, 1).await;
    fixture.publish_events(2, 8).await;
    let partitions = finish(fetch).await;
    assert_eq!(partitions.iter().map(|it| offsets(it).len()).collect::<Vec<_>>(), [2, 0, 8]);
}

#[tokio::test]
async fn returns_available_records_after_max_wait() {
    let fixture = FetchFixture::start().await;
    fixture.publish_events(0, 1).await;
    let start = Instant::now();
    let partitions = fixture.fetch(FetchRequest { max_wait_ms: 50, ..long_poll(&[(0, 0)], 1_000) }).await;
    assert!(start.elapsed() >= Duration::from_millis(50));
    assert_eq!(offsets(&partitions[0]), [0]);
}

#[tokio::test]
async fn an_idle_poll_holds_no_memory_and_ends_at_shutdown() {
    let fixture = FetchFixture::start().await;
    let start = Instant::now();
    let fetch = fixture.spawn_fetch(long_poll(&[(0, 0)], 1));
    fixture.until_waiting(1).await;
    assert_eq!(fixture.server.frontend.backends.memory.gauge().get(), 0);
    fixture.server.frontend.stop.cancel();
    assert!(offsets(&finish(fetch).await[0]).is_empty());
    assert!(start.elapsed() < WAIT_MAX);
}

#[tokio::test]
async fn deleting_the_topic_ends_a_poll() {
    let fixture = FetchFixture::start().await;
    let fetch = fixture.spawn_fetch(long_poll(&[(0, 0)], 1));
    fixture.until_waiting(1).await;
    let delete = DeleteTopic { namespace: "default".into(), name: "t".into(), id: None };
    fixture.server.node.propose(Command::DeleteTopic(delete)).await;
    assert_fails(&finish(fetch).await[0], ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
}

#[tokio::test]
async fn a_permission_that_is_revoked_during_a_poll_applies_to_it() {
    let fixture = FetchFixture::over(TestServer::start_with_access_control(KafkaConfig::default()).await).await;
    assert_fails(&fixture.fetch(long_poll(&[(0, 0)], 1)).await[0], ErrorCode::TOPIC_AUTHORIZATION_FAILED);

    let grant = Grant { role: ADMIN.into(), to: Caller::anonymous().principal.to_string() };
    let set_granted = async |grant: &Grant, is_granted: bool| {
        let node = &fixture.server.node;
        node.propose(Command::GrantRole(GrantRole { grant: Some(grant.clone()), undo: !is_granted })).await;
        until(async || node.forward.view().registry.grants().any(|other| other == *grant) == is_granted).await;
    };
    // The last administrator cannot be removed.
    set_granted(&Grant { to: "operator".into(), ..grant.clone() }, true).await;
    set_granted(&grant, true).await;
    let fetch = fixture.spawn_fetch(long_poll(&[(0, 0)], 1));
    fixture.until_waiting(1).await;
    set_granted(&grant, false).await;
    fixture.publish_events(0, 1).await;
    assert_fails(&finish(fetch).await[0], ErrorCode::TOPIC_AUTHORIZATION_FAILED);
}
