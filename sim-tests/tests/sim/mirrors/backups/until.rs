//! Restores to a time between two backups.

use bytes::Bytes;
use tokio::time::sleep;
use weft_backup::{BackupLocation, RestoreOptions};
use weft_sdk::{Event, GroupSettings, Retention, StartAt};
use weft_sim::workload::kafka::transactions::client::{Producer, Protocol};
use weft_sim::workload::queries::create_topic;

use super::super::Site;
use super::{now_ms, restore, run};
use crate::backups::back_up;
use crate::scenarios::ms;

/// Returns a time that is after everything so far, and before everything that follows.
async fn instant() -> i64 {
    sleep(ms(50)).await;
    let instant = now_ms();
    sleep(ms(50)).await;
    instant
}

fn until(until_ms: i64) -> RestoreOptions {
    RestoreOptions { until_ms: Some(until_ms), ..RestoreOptions::default() }
}

async fn publish_many(site: &Site, topic: &str, prefix: &str) -> turmoil::Result {
    for number in 0..8 {
        site.publish(topic, &format!("{prefix}-{number}")).await?;
    }
    Ok(())
}

#[test]
fn restores_the_events_up_to_the_time_and_the_definitions_before_it() {
    run(2094, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let topics = source.client.topics();
        let location = BackupLocation::in_memory();
        for topic in ["orders", "recreated", "grown", "idle"] {
            topics.create(topic, 1).await?;
        }
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        for topic in ["orders", "recreated", "grown"] {
            publish_many(source, topic, "early").await?;
        }
        source.client.groups().skip("orders", "billing", &[(0, 0, 2)]).await?;
        let before_all = instant().await;
        let earlier = back_up(&source.client, &location).await?.head.id;

        topics.delete("recreated").await?;
        topics.create("recreated", 2).await?;
        topics.partitions("grown", 3).await?;
        topics.event_bytes_max("orders", 2 << 20).await?;
        source.send("orders", weft_sdk::event("large", vec![7; 3 << 19])).await?;
        let mut expected = Vec::new();
        for topic in ["orders", "recreated", "grown", "idle"] {
            publish_many(source, topic, "good").await?;
            expected.push((topic, source.events(topic).await));
        }
        let time = instant().await;

        let too_late = restore(&target.client, &location, &until(time)).await.expect_err("no backup follows");
        assert!(too_late.to_string().contains("weft backup create"), "{too_late}");
        topics.create("too-new", 1).await?;
        source.client.groups().delete("orders", "billing").await?;
        for (topic, _) in &expected {
            publish_many(source, topic, "bad").await?;
        }
        let later = back_up(&source.client, &location).await?.head.id;
        for options in [until(before_all), RestoreOptions { backup: Some(later.clone()), ..until(time) }] {
            restore(&target.client, &location, &options).await.expect_err("the backup is after the time");
        }
        assert_eq!(target.client.topics().list().await?, []);

        let report = restore(&target.client, &location, &until(time)).await?;
        assert_eq!((&report.backup, report.topics), (&earlier, 4));
        let changes = r#"changed settings, deleted group "billing""#;
        let warning = format!("topic default/orders lacks the changes of backup {later}: {changes}");
        assert_eq!([report.warnings, report.refused].concat(), [warning]);
        let repeated = restore(&target.client, &location, &until(time)).await?;
        assert_eq!((repeated.events, repeated.before), (report.events, report.events));
        restore(&target.client, &location, &until(time - 20)).await.expect_err("it is another restore");

        for (topic, events) in expected {
            assert!(target.events(topic).await == events, "topic {topic}");
            target.publish(topic, "new").await?;
        }
        let mut consumer = target.client.subscriber("orders").group("billing").await?;
        assert_eq!(consumer.next().await?.event.data, "early-3");
        assert_eq!(target.records("idle").await.1, 9, "Kafka offsets continue");
        Ok(())
    });
}

#[test]
fn warns_of_each_topic_that_may_lack_events() {
    run(2095, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        let topics = ["compacted", "deleted", "trimmed", "truncated"];
        for topic in topics {
            let retention = Retention { compacted: Some(topic == "compacted"), ..Retention::default() };
            create_topic(&source.client, topic, 1, retention).await;
            source.publish(topic, "a").await?;
        }
        source.client.groups().create("trimmed", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        back_up(&source.client, &location).await?;
        for topic in topics {
            source.publish(topic, "b").await?;
            source.publish(topic, "c").await?;
        }
        let time = instant().await;
        source.client.topics().delete("deleted").await?;
        source.client.topics().truncate("truncated", None, StartAt::Now).await?;
        source.client.topics().truncate("trimmed", Some(0), StartAt::Offset(2)).await?;
        back_up(&source.client, &location).await?;

        let warnings = restore(&target.client, &location, &until(time)).await?.warnings;
        let expected: [(&str, &[&str]); 4] = [
            ("it is compacted", &["a"]),
            ("do not have the topic", &["a"]),
            ("offsets 1 to 1 of partition 0", &["a", "c"]),
            ("offsets 1 to 2 of partition 0", &["a"]),
        ];
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for ((topic, warning), (reason, values)) in topics.into_iter().zip(warnings).zip(expected) {
            assert!(warning.contains(&format!("default/{topic} ")) && warning.contains(reason), "{warning}");
            assert_eq!(target.values(topic).await, values, "topic {topic}");
        }
        let mut consumer = target.client.subscriber("trimmed").group("billing").await?;
        for value in ["a", "c"] {
            assert_eq!(consumer.next().await?.event.data, value);
        }
        Ok(())
    });
}

#[test]
fn a_delayed_event_is_stored_once_whenever_it_was_due() {
    run(2096, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        source.client.topics().create("reminders", 1).await?;
        for (text, delay_ms) in [("after", 9_000), ("before", 5_000), ("before", 5_000), ("last", 20_000)] {
            let event = Event { deliver_at_ms: now_ms() + delay_ms, ..weft_sdk::event("key", text) };
            source.send("reminders", event).await?;
        }
        back_up(&source.client, &location).await?;
        sleep(ms(6_000)).await;
        let time = instant().await;
        assert_eq!(source.values("reminders").await, ["before", "before"]);
        sleep(ms(4_000)).await;
        back_up(&source.client, &location).await?;

        for _ in 0..2 {
            restore(&target.client, &location, &until(time)).await?;
        }
        sleep(ms(15_000)).await;
        assert_eq!(target.values("reminders").await, ["before", "before", "after", "last"]);
        Ok(())
    });
}

#[test]
fn keeps_the_delayed_events_that_were_published_between_the_backups() {
    run(2100, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        let remind = async |text: &'static str, delay_ms: i64| {
            let event = Event { deliver_at_ms: now_ms() + delay_ms, ..weft_sdk::event("key", text) };
            source.send("reminders", event).await
        };
        source.client.topics().create("reminders", 1).await?;
        remind("in both backups", 15_000).await?;
        back_up(&source.client, &location).await?;
        remind("due before the time", 1_000).await?;
        remind("due before the backup", 4_000).await?;
        remind("waiting", 20_000).await?;
        sleep(ms(2_000)).await;
        let time = instant().await;
        remind("delivered mistake", 1_000).await?;
        remind("waiting mistake", 10_000).await?;
        source.client.groups().create("reminders", "mailer", StartAt::Earliest, GroupSettings::default()).await?;
        sleep(ms(3_000)).await;
        back_up(&source.client, &location).await?;

        for _ in 0..2 {
            let warnings = restore(&target.client, &location, &until(time)).await?.warnings.concat();
            assert!(warnings.contains("after --until (2)") && warnings.contains("group \"mailer\""), "{warnings}");
        }
        sleep(ms(20_000)).await;
        let expected = ["due before the time", "due before the backup", "in both backups", "waiting"];
        assert_eq!(target.values("reminders").await, expected);
        Ok(())
    });
}

#[test]
fn a_transaction_that_was_open_at_the_earlier_cut_is_whole() {
    run(2097, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        source.client.topics().create("ledger", 1).await?;
        let mut producer = Producer::init(&source.kafka, "writer", Protocol::Kip890, 60_000).await.expect("a producer");
        producer.produce(("ledger", 0), b"key", b"debit").await.expect("it is open");
        source.publish("ledger", "plain").await?;
        let commit = async {
            sleep(ms(3_000)).await;
            producer.produce(("ledger", 0), b"key", b"credit").await.expect("it is open");
            producer.end(true).await.expect("it commits");
        };
        tokio::join!(back_up(&source.client, &location), commit).0?;
        let time = instant().await;
        source.publish("ledger", "bad").await?;
        back_up(&source.client, &location).await?;

        restore(&target.client, &location, &until(time)).await?;
        let expected = ["debit", "plain", "credit"].map(Bytes::from);
        assert_eq!(target.values("ledger").await, expected);
        // The events are published again, so the parts of objects must be counted correctly.
        restore(&target.client, &location, &RestoreOptions { append: true, ..until(time) }).await?;
        assert_eq!(target.values("ledger").await, [expected.clone(), expected].concat());
        Ok(())
    });
}
