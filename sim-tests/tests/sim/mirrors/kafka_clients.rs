//! The topic IDs and positions with which Kafka clients continue at a standby.

use bytes::{BufMut, BytesMut};
use tokio::time::{sleep, timeout};
use weft_kafka_wire::Uuid;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_kafka_wire::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use weft_kafka_wire::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use weft_sim::workload::kafka::transactions::client::Broker;
use weft_sim::workload::queries::eventually;

use super::reversals::reverse;
use super::{Site, Sites, run};
use crate::scenarios::ms;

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
        let warnings = sites.switch().await?.warnings;
        assert!(
            warnings.len() == 1 && warnings[0].contains("topic default/unread, and has not joined"),
            "{warnings:?}"
        );
        sites.standby.publish("unread", "second").await?;

        let offsets = sites.standby.client.kafka_groups().describe("billing").await?.offsets;
        assert_eq!(Vec::from_iter(offsets.iter().map(|it| (&*it.topic, it.offset))), [("empty", 0)]);
        Ok(())
    });
}

/// Gives the source a consumer that has not committed in a partition with an event.
async fn join_quiet_topic(sites: &Sites) -> turmoil::Result {
    sites.source.client.topics().create("quiet", 1).await?;
    sites.source.publish("quiet", "old").await?;
    join(&sites.source, &["quiet"]).await;
    Ok(())
}

async fn wait_for_redirect(sites: &Sites) {
    eventually("the source redirects", async || sites.source.client.cluster().status().await.ok()?.redirect).await;
}

#[test]
fn the_standby_accepts_no_event_before_a_consumer_without_a_commit_has_its_position() {
    run(2164, 1, |sites| async move {
        join_quiet_topic(&sites).await?;
        let publish = async {
            let attempt = async || sites.standby.publish("quiet", "new").await.ok();
            eventually("the standby accepts writes", attempt).await.offset()
        };
        let consume = async {
            wait_for_redirect(&sites).await;
            sleep(ms(5_000)).await;
            join(&sites.standby, &["quiet"]).await;
            sites.standby.records("quiet").await.1
        };

        let (report, offset, position) = tokio::join!(sites.switch(), publish, consume);
        assert_eq!((offset, position), (1, 1));
        assert_eq!(report?.warnings, [""; 0]);
        Ok(())
    });
}

#[test]
fn a_switch_that_is_killed_while_it_waits_for_consumers_is_completed_by_either_command() {
    for has_source in [true, false] {
        run(2165, 1, move |sites| async move {
            join_quiet_topic(&sites).await?;
            tokio::select! {
                biased;
                () = wait_for_redirect(&sites) => {}
                outcome = sites.switch() => panic!("{outcome:?}"),
            }
            let held = timeout(ms(1_000), sites.standby.publish("quiet", "held")).await;
            assert!(!matches!(held, Ok(Ok(_))), "{held:?}");

            let completed = if has_source { sites.switch().await } else { sites.promote(false).await };
            completed?;
            sites.standby.publish("quiet", "new").await?;
            Ok(())
        });
    }
}
