//! What the readers and writers of a standby see, before and after an unplanned promotion.

use tokio::time::sleep;
use weft_sdk::{ErrorCode, Event, GroupSettings, Retention, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::transactions::client::{Producer, Protocol};
use weft_sim::workload::queries::{create_topic, eventually};

use super::{Sites, SourceProtocol, plan, run, run_plan};
use crate::scenarios::{ms, settings};

#[test]
fn events_after_the_last_cut_are_never_read() {
    run(2031, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let compacted = Retention { compacted: Some(true), ..Retention::default() };
        source.client.topics().create_kept("orders", 1, 0, ms(600_000), compacted).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        source.publish("orders", "kept").await?;
        sites.copy().await;
        source.publish("orders", "later").await?;
        source.client.key_value("orders").delete("kept").await?;
        sites.copy_without_checkpoint().await;

        let errors = [
            standby.publish("orders", "own").await.err(),
            standby.client.groups().create("orders", "billing", StartAt::Now, GroupSettings::default()).await.err(),
            standby.client.topics().dedup_window("orders", ms(0)).await.err(),
            standby.client.topics().truncate("orders", None, StartAt::Offset(1)).await.err(),
        ];
        assert!(
            errors.iter().all(|it| it.as_ref().is_some_and(|it| it.to_string().contains("read-only"))),
            "{errors:?}"
        );

        let keys = standby.client.key_value("orders");
        for _ in ["standby", "promoted"] {
            sites.inject(Fault::Stop { node: 1 });
            sleep(ms(3_000)).await;
            assert_eq!(standby.values("orders").await, ["kept"]);
            assert_eq!(standby.records("orders").await, (vec![(0, "kept".into())], 1));
            assert!(keys.get("kept").await?.is_some() && keys.get("later").await?.is_none());
            sites.promote(false).await?;
        }

        assert!(standby.publish("orders", "kept").await?.duplicate);
        assert!(standby.publish("orders", "later").await?.offset > Some(1_000_000), "lost offsets are not reused");
        assert_eq!(standby.records("orders").await, (vec![(0, "kept".into()), (1, "later".into())], 2));
        assert_eq!(standby.client.groups().describe("orders", "billing").await?.cursors[0].lag, 2);
        let mut consumer = standby.client.subscriber("orders").group("billing").await?;
        assert_eq!([consumer.next().await?.event.data, consumer.next().await?.event.data], ["kept", "later"]);
        Ok(())
    });
}

#[test]
fn offsets_are_the_same_after_recreations_and_aborts() {
    run(2032, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        for topic in ["recreated", "unused"] {
            source.client.topics().create(topic, 1).await?;
            source.client.topics().delete(topic).await?;
            source.client.topics().create(topic, 1).await?;
        }
        source.client.topics().create("ledger", 1).await?;
        source.client.groups().create("ledger", "audit", StartAt::Earliest, GroupSettings::default()).await?;
        let _process = sites.follow();
        sites.caught_up().await;

        let first = source.publish("recreated", "first").await?.offset;
        let mut producer = Producer::init(&source.kafka, "app", Protocol::Kip890, 60_000).await.expect("a producer");
        for commits in [false, true, false] {
            producer.produce(("ledger", 0), b"key", b"first").await.expect("it is open");
            producer.end(commits).await.expect("it ends");
        }
        sites.caught_up().await;
        assert_eq!(standby.records("recreated").await, (vec![(0, "first".into())], 1));
        assert_eq!(standby.records("ledger").await, (vec![(1, "first".into())], 3));

        sites.switch().await?;
        let mut consumer = standby.client.subscriber("ledger").group("audit").await?;
        consumer.next().await?.handle.ack();
        let groups = standby.client.groups();
        eventually("aborts are no lag", async || {
            groups.describe("ledger", "audit").await.ok().filter(|it| it.cursors[0].lag == 0)
        })
        .await;

        let mut producer = Producer::init(&standby.kafka, "app", Protocol::Kip890, 60_000).await.expect("a producer");
        for topic in ["ledger", "unused"] {
            producer.produce((topic, 0), b"key", b"next").await.expect("it is open");
        }
        producer.end(true).await.expect("it commits");
        assert_eq!(consumer.next().await?.offset, 3);
        assert_eq!(standby.records("unused").await, (vec![(0, "next".into())], 1));
        assert_eq!(standby.publish("recreated", "next").await?.offset, first.map(|first| first + 1));
        Ok(())
    });
}

#[test]
fn follows_settings_partitions_and_deletions() {
    run(2033, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let topics = source.client.topics();
        topics.create_with("ids", 1, 0, ms(1_000)).await?;
        topics.create("growing", 1).await?;
        topics.create("deleted", 1).await?;
        create_topic(&source.client, "queue", 1, Retention { acked: Some(true), ..Retention::default() }).await;
        let compacted = Retention { compacted: Some(true), compact_within_ms: Some(2_000), ..Retention::default() };
        create_topic(&source.client, "keys", 1, compacted).await;
        source.client.groups().create("queue", "worker", StartAt::Earliest, GroupSettings::default()).await?;
        for topic in ["ids", "growing", "deleted", "queue", "keys"] {
            source.publish(topic, "first").await?;
        }
        source.send("keys", Event { ttl_s: 3, ..weft_sdk::event("lease", "held") }).await?;
        sites.copy().await;

        // The mirror never sees the second events.
        source.publish("queue", "second").await?;
        source.client.groups().skip("queue", "worker", &[(0, 0, 1)]).await?;
        source.publish("growing", "second").await?;
        topics.truncate("growing", None, StartAt::Offset(2)).await?;
        topics.partitions("growing", 2).await?;
        topics.partitions("growing", 4).await?;
        topics.delete("deleted").await?;
        eventually("acked events are deleted", async || source.values("queue").await.is_empty().then_some(())).await;
        sleep(ms(3_000)).await;
        assert!(standby.client.key_value("keys").get("lease").await?.is_none());
        assert!(!source.publish("ids", "first").await?.duplicate);
        topics.dedup_window("ids", ms(600_000)).await?;

        let _process = sites.follow();
        for number in 0..8 {
            source.publish("growing", &number.to_string()).await?;
            source.publish("queue", "next").await?;
            source.publish("keys", "first").await?;
            sleep(ms(500)).await;
        }
        sites.caught_up().await;
        for topic in ["ids", "growing", "queue"] {
            assert_eq!(standby.events(topic).await, source.events(topic).await, "{topic}");
            let copy = standby.client.topics().describe(topic).await?.topic.expect("a topic");
            let original = topics.describe(topic).await?.topic.expect("a topic");
            assert_eq!(weft_sdk::Topic { created_ms: original.created_ms, mirror: String::new(), ..copy }, original);
        }
        for site in [source, standby] {
            eventually("both compact", async || (site.events("keys").await.len() < 6).then_some(())).await;
        }
        assert_eq!(standby.values("deleted").await, ["first"], "a topic's deletion is not copied");
        let protected = standby.client.topics().delete("_weft.mirror.default").await;
        assert_eq!(protected.map_err(|error| error.code()), Err(ErrorCode::FailedPrecondition));
        Ok(())
    });
}

#[test]
fn a_size_limit_from_kafka_covers_the_records_that_kafka_still_has() {
    // Without checks, the source exceeds its limit as Kafka does within a segment.
    let plan = Plan { settings: settings(&[("shards.retention_interval", "1h")]), ..plan(2077, 1, 1) };
    run_plan(plan, |sites| async move {
        let sites = Sites { protocol: SourceProtocol::Kafka, ..sites };
        let limited = Retention { partition_bytes: Some(64 << 10), ..Retention::default() };
        for topic in ["large", "small"] {
            create_topic(&sites.source.client, topic, 1, limited).await;
        }
        for _ in 0..10 {
            sites.source.send("large", weft_sdk::event("", vec![7; 20_000])).await?;
        }
        sites.switch().await?;

        for (topic, expected) in [("large", 256 << 10), ("small", 64 << 10)] {
            let copy = sites.standby.client.topics().describe(topic).await?;
            let limit = copy.topic.unwrap_or_default().retention.unwrap_or_default().partition_bytes();
            assert!(limit == expected && copy.partitions[0].bytes() <= limit, "topic {topic} has the limit {limit}");
        }
        Ok(())
    });
}
