//! The topic IDs and positions with which Kafka clients continue at a standby.

use bytes::{BufMut, BytesMut};
use weft_kafka_wire::Uuid;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use weft_sim::workload::kafka::transactions::client::Broker;

use super::reversals::reverse;
use super::{Site, run};

/// Returns the UUID of each topic, after checking that it leads back to that topic.
async fn uuids(site: &Site) -> Vec<Uuid> {
    let mut broker = Broker::new(&site.kafka);
    let mut uuids = Vec::new();
    for name in ["first", "second"] {
        let mut describe = async |topic| {
            let request = MetadataRequest { topics: Some(vec![topic]), ..MetadataRequest::default() };
            broker.attempt(12, &request).await.expect("a response").topics.remove(0)
        };
        let topic_id = describe(MetadataRequestTopic { name: Some(name.into()), topic_id: Uuid::ZERO }).await.topic_id;
        assert_eq!(describe(MetadataRequestTopic { name: None, topic_id }).await.name.as_deref(), Some(name));
        uuids.push(topic_id);
    }
    uuids
}

#[test]
fn topic_ids_survive_a_switch_and_the_switch_back() {
    run(2161, 1, |sites| async move {
        sites.source.client.topics().create("first", 1).await?;
        sites.copy().await;
        // The standby has used this topic's ID.
        sites.source.client.topics().create("second", 1).await?;
        let original = uuids(&sites.source).await;
        sites.switch().await?;
        assert_eq!(uuids(&sites.standby).await, original);

        let sites = sites.reversed();
        reverse(&sites).await;
        sites.switch().await?;
        assert_eq!(uuids(&sites.standby).await, original);
        Ok(())
    });
}

#[test]
fn an_unplanned_promotion_changes_topic_ids() {
    run(2162, 1, |sites| async move {
        for name in ["first", "second"] {
            sites.source.client.topics().create(name, 1).await?;
        }
        sites.copy().await;
        sites.promote(false).await?;
        let original = uuids(&sites.source).await;
        assert!(uuids(&sites.standby).await.iter().all(|uuid| !original.contains(uuid)));
        Ok(())
    });
}

/// Joins the group `billing` as its only member, with partition 0 of each topic.
async fn join(site: &Site, topics: &[&str]) {
    let mut broker = Broker::new(&site.kafka);
    let join = JoinGroupRequest {
        group_id: "billing".into(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 15_000,
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
        ..JoinGroupRequest::default()
    };
    let joined = broker.call(3, &join, |response| response.error_code).await.expect("it joins");

    let mut assignment = BytesMut::new();
    assignment.put_i16(0);
    assignment.put_i32(topics.len() as i32);
    for topic in topics {
        assignment.put_i16(topic.len() as i16);
        assignment.put_slice(topic.as_bytes());
        [1, 0].into_iter().for_each(|count_and_partition| assignment.put_i32(count_and_partition));
    }
    assignment.put_i32(-1);
    let member_id = joined.member_id;
    let sync = SyncGroupRequest {
        group_id: "billing".into(),
        generation_id: joined.generation_id,
        assignments: vec![SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.freeze() }],
        member_id,
        ..SyncGroupRequest::default()
    };
    broker.call(2, &sync, |response| response.error_code).await.expect("it has its partitions");
}

#[test]
fn a_running_group_gets_an_offset_for_empty_partitions_only() {
    run(2163, 1, |sites| async move {
        for name in ["empty", "unread"] {
            sites.source.client.topics().create(name, 1).await?;
        }
        sites.source.publish("unread", "first").await?;
        join(&sites.source, &["empty", "unread"]).await;
        sites.switch().await?;

        let offsets = sites.standby.client.kafka_groups().describe("billing").await?.offsets;
        assert_eq!(Vec::from_iter(offsets.iter().map(|it| (&*it.topic, it.offset))), [("empty", 0)]);
        Ok(())
    });
}
