//! Backups while transactions are open (guarantee P18): each is restored whole, with its offsets, or not at all.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_backup::{BackupLocation, RestoreOptions};
use weft_sdk::{Ack, GroupSettings, Retention, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::Phase;
use weft_sim::workload::kafka::transactions::restored_history;

use super::client::{Broker, Producer, Protocol};
use super::harness::{self, create_topic};
use super::storm::{LATEST, LEDGER, LEDGER_PARTITIONS, Storm, WRITERS};
use super::{plan_with, writer};
use crate::backups::{back_up, back_up_for, restore, tear};
use crate::dead_letters::{connect, eventually};
use crate::outputs::read_all;
use crate::scenarios::{ms, seeds, settings};

/// Passes the violations of all backups to `judge`. If `torn_topic` is set, that topic comes from the last backup instead.
fn run(seed: u64, torn_topic: Option<&'static str>, judge: fn(Vec<String>)) {
    let plan = plan_with(seed, ms(9_000), |rng, node| match rng.random_range(0..4) {
        0 => Fault::Pause { node, lasts: ms(2_000) },
        1 => Fault::SlowLinks { node, up_to: ms(100), lasts: ms(2_000) },
        2 => Fault::Partition { side: vec![node], clients: false, lasts: ms(2_000) },
        _ => Fault::Kill { node, away: ms(800) },
    });
    harness::run(plan, move |native, kafka| async move {
        let storm = Rc::new(Storm { kafka, native, history: RefCell::default() });
        let client = connect(&storm.native).await;
        create_topic(&client, LEDGER, LEDGER_PARTITIONS.unsigned_abs(), Retention::default()).await;
        create_topic(&client, LATEST, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            writers.spawn_local(writer::run(storm.clone(), number));
        }

        let location = BackupLocation::in_memory();
        storm.native.phase.send_replace(Phase::Storm);
        let backups = back_up_for(ms(9_000), &client, &location).await;
        storm.native.phase.send_replace(Phase::Read);
        storm.kafka.producing.set(false);
        writers.join_all().await;

        let client = connect(&storm.native).await;
        let mut violations = Vec::new();
        let mut commits = 0;
        for (number, id) in backups.iter().enumerate() {
            let copy = restore(&client, &location, id, number).await;
            if let Some(topic) = torn_topic {
                tear(&copy, &location, &backups[backups.len() - 1], topic).await;
            }
            let history = restored_history(&copy, &storm).await;
            commits += history.offsets.iter().sum::<i64>();
            violations.extend(
                history.violations().iter().map(|violation| format!("seed {seed}, backup {number}: {violation}")),
            );
        }
        assert!(commits > 50, "the backups have only {commits} commits");
        judge(violations);
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn restored_transactions_are_whole_or_absent() {
    for seed in seeds([1911, 1912, 1913, 1914, 1915, 1916]) {
        run(seed, None, |violations| assert_eq!(violations, [""; 0], "P18"));
    }
}

/// The checker's negative test.
#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_topic_from_a_later_backup_tears_transactions() {
    run(1911, Some(LEDGER), |violations| assert!(!violations.is_empty()));
}

/// The open transaction makes the backup wait between its cut and its copy. Meanwhile, the group acks the first event.
#[test]
fn events_that_are_deleted_after_the_cut_are_not_lost() {
    for truncates in [false, true] {
        let plan = Plan { settings: settings(&[("shards.retention_interval", "500ms")]), ..Plan::calm(1921) };
        harness::run(plan, move |native, kafka| async move {
            let client = connect(&native).await;
            create_topic(&client, LEDGER, 1, Retention::default()).await;
            create_topic(&client, LATEST, 1, Retention { acked: Some(true), ..Retention::default() }).await;
            let topic = if truncates { LEDGER } else { LATEST };
            client.groups().create(topic, "billing", StartAt::Earliest, GroupSettings::default()).await?;
            client.publish(topic, vec![weft_sdk::event("key", "first")], Ack::Committed).await?;
            let mut producer = Producer::init(&kafka, "slow", Protocol::Kip890, 60_000).await.expect("a producer");
            producer.produce((topic, 0), b"key", b"second").await.expect("it is open");

            let location = BackupLocation::in_memory();
            let meanwhile = async {
                // The backup then polls every two seconds, so retention runs before it continues.
                sleep(ms(20_000)).await;
                client.groups().skip(topic, "billing", &[(0, 0, 0)]).await?;
                if truncates {
                    client.topics().truncate(topic, Some(0), StartAt::Offset(1)).await?;
                }
                producer.end(true).await.expect("it commits");
                client.groups().skip(topic, "billing", &[(0, 1, 1)]).await
            };
            let (backup, acked) = tokio::join!(back_up(&client, &location), meanwhile);
            acked?;

            let restored = restore(&client, &location, &backup?.head.id, 0).await;
            let values: Vec<_> = read_all(&restored, topic).await.into_iter().map(|(.., event)| event.data).collect();
            assert_eq!(
                values,
                [if truncates { "second" } else { "first" }],
                "a truncation needs a newer cut, and retention waits"
            );
            eventually("retention resumes", async || read_all(&client, LATEST).await.is_empty().then_some(())).await;
            Ok(())
        });
    }
}

/// A Kafka client that has read past aborted records stores the partition's end, for example in a Spark checkpoint.
#[test]
fn new_records_do_not_reuse_the_offsets_of_aborted_ones() {
    harness::run(Plan::calm(1922), |native, kafka| async move {
        let client = connect(&native).await;
        create_topic(&client, LEDGER, 2, Retention::default()).await;
        client.groups().create(LEDGER, "billing", StartAt::Earliest, GroupSettings::default()).await?;
        let mut producer = Producer::init(&kafka, "writer", Protocol::Kip890, 60_000).await.expect("a producer");
        for (partition, commits) in [(0, true), (0, false), (0, false), (1, false)] {
            producer.produce((LEDGER, partition), b"key", b"old").await.expect("it is open");
            producer.end(commits).await.expect("it ends");
        }
        let mut reader = Broker::new(&kafka);
        let mut checkpoint = Vec::new();
        for partition in 0..2 {
            checkpoint.push((partition, reader.fetch((LEDGER, partition), 0, true).await.end_offset));
        }

        // The second backup is of a partition that ends without records.
        for _ in 0..2 {
            let location = BackupLocation::in_memory();
            back_up(&client, &location).await?;
            client.topics().delete(LEDGER).await?;
            let options = RestoreOptions { allows_own_topics: true, ..RestoreOptions::default() };
            Box::pin(weft_backup::restore(&client, &location, &options, Arc::new(|_| ()))).await?;
        }

        assert_eq!(reader.read_all((LEDGER, 0), 0, true).await, ["old"]);
        let mut producer = Producer::init(&kafka, "writer", Protocol::Kip890, 60_000).await.expect("a producer");
        for (partition, offset) in checkpoint {
            assert_eq!(reader.fetch((LEDGER, partition), 0, true).await.end_offset, offset);
            producer.produce((LEDGER, partition), b"key", b"new").await.expect("it is open");
            producer.end(true).await.expect("it commits");
            assert_eq!(reader.fetch((LEDGER, partition), offset, false).await.records, [(offset, "new".into())]);
        }
        let mut consumer = client.subscriber(LEDGER).group("billing").await?;
        for _ in 0..3 {
            consumer.next().await?.handle.ack_confirmed().await?;
        }
        Ok(())
    });
}
