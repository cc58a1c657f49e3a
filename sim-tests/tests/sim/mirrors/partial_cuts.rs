//! One topic does not stop the copies of the others, and the last complete cut stays promotable.

use tokio::time::sleep;
use weft_backup::mirror::PromoteOptions;
use weft_proto::v1::{MirrorPromotion, MirrorRound, MirrorTopicState};
use weft_sdk::{Event, GroupSettings, StartAt, event};
use weft_sim::plan::Fault;
use weft_sim::workload::kafka::transactions::client::{Producer, Protocol};
use weft_sim::workload::queries::eventually;

use super::faults::pipeline_violations;
use super::{Site, Sites, SourceProtocol, now_ms, run, run_with_each_protocol};
use crate::outputs::backups::{Violations, start_pipeline};
use crate::scenarios::ms;

/// A backlog that takes several rounds.
const ARCHIVE_EVENTS: usize = 80;
const ARCHIVE_EVENT_BYTES: usize = 500_000;

fn partial() -> PromoteOptions {
    PromoteOptions { partial: true, ..PromoteOptions::default() }
}

async fn acked_below(site: &Site, topic: &str) -> u64 {
    let groups = site.client.groups();
    eventually("the leader responds", async || groups.describe(topic, "billing").await.ok()?.cursors.pop())
        .await
        .acked_below
}

/// Copies the event `first` of `orders` and `ledger`. Then a transaction stays open in `ledger`, while both get and ack another.
async fn hold_back_ledger(sites: &Sites) -> turmoil::Result<Producer> {
    let source = &sites.source;
    for topic in ["orders", "ledger"] {
        source.client.topics().create(topic, 1).await?;
        source.client.groups().create(topic, "billing", StartAt::Earliest, GroupSettings::default()).await?;
        source.publish(topic, "first").await?;
    }
    sites.copy().await;

    source.publish("ledger", "second").await?;
    let mut producer = Producer::init(&source.kafka, "app", Protocol::Kip890, 200_000).await.expect("a producer");
    producer.produce(("ledger", 0), b"key", b"open").await.expect("it is open");
    source.publish("orders", "second").await?;
    for topic in ["orders", "ledger"] {
        source.client.groups().skip(topic, "billing", &[(0, 0, 1)]).await?;
    }
    Ok(producer)
}

#[test]
fn a_partial_promotion_has_the_other_topics_and_names_the_missing_one() {
    run(2101, 1, |sites| async move {
        let standby = &sites.standby;
        let _producer = hold_back_ledger(&sites).await?;
        // The second process continues from the partial cut of the first.
        for _ in 0..2 {
            let process = sites.follow();
            let round = sites.round_with("ledger", MirrorTopicState::Waiting).await;
            assert_eq!((round.topics_current, round.topics_missing), (1, 1));
            assert_ne!(round.topics[0].cut_ms, 0);
            process.abort();
        }

        let report = sites.promote_with(partial()).await?;
        assert_eq!(
            (report.promotion, report.missing_topics),
            (MirrorPromotion::PartialCut, vec!["default/ledger".into()])
        );
        for (topic, acked) in [("orders", 2), ("ledger", 0)] {
            assert_eq!(standby.values(topic).await, ["first", "second"], "{topic}");
            assert_eq!(acked_below(standby, topic).await, acked, "{topic}");
        }
        Ok(())
    });
}

#[test]
fn the_last_complete_cut_stays_promotable_with_the_topics_that_it_had() {
    run(2102, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let _producer = hold_back_ledger(&sites).await?;
        let crashed = sites.follow();
        sites.round_with("ledger", MirrorTopicState::Waiting).await;
        crashed.abort();
        let _process = sites.follow();
        sites.round_with("ledger", MirrorTopicState::Waiting).await;
        assert_eq!(standby.values("orders").await, ["first"], "readers stay at the complete cut");

        source.client.topics().delete("orders").await?;
        source.client.topics().create("orders", 1).await?;
        source.publish("orders", "recreated").await?;
        sites.round_with("ledger", MirrorTopicState::Waiting).await;
        assert_eq!(standby.set_aside("orders").await.len(), 1);
        let is_reported =
            async || sites.status().await.filter(|it| it.problem.contains("topic default/ledger: an open"));
        assert!(eventually("the delay is a problem", is_reported).await.lag_ms >= 30_000);

        assert_eq!(sites.promote(false).await?.missing_topics, [""; 0]);
        for topic in ["orders", "ledger"] {
            assert_eq!(standby.values(topic).await, ["first"], "{topic}");
            assert_eq!(acked_below(standby, topic).await, 0, "{topic}");
        }
        Ok(())
    });
}

const OVERLAPPING: [&str; 2] = ["even", "odd"];

/// Runs a mirror while each of two topics always has an open transaction. They commit in turns, with a delayed event each time.
async fn follow_overlapping_transactions(sites: &Sites, turns: usize) -> turmoil::Result {
    let source = &sites.source;
    source.client.topics().create("reminders", 1).await?;
    let mut producers = Vec::new();
    for topic in OVERLAPPING {
        source.client.topics().create(topic, 1).await?;
        let mut producer = Producer::init(&source.kafka, topic, Protocol::Kip890, 60_000).await.expect("a producer");
        producer.produce((topic, 0), b"key", b"value").await.expect("it is open");
        producers.push(producer);
    }

    let process = sites.follow();
    let began_ms = now_ms();
    for turn in 0..turns {
        source.send("reminders", Event { deliver_at_ms: began_ms + 3_600_000, ..event("", "") }).await?;
        sleep(ms(3_000)).await;
        let producer = &mut producers[turn % 2];
        producer.end(true).await.expect("it commits");
        producer.produce((OVERLAPPING[turn % 2], 0), b"key", b"value").await.expect("it is open");
    }
    process.abort();
    let status = sites.status().await.expect("a mirror");
    assert!(status.checkpoint.is_some() && status.lag_ms < 15_000 && status.cut_ms > began_ms + 3_000, "{status:?}");
    Ok(())
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_cut_that_later_rounds_complete_has_each_ack_with_its_results() {
    run(2107, 1, |sites| async move {
        let _workers = start_pipeline(&sites.source.shared, &sites.source.client).await?;
        follow_overlapping_transactions(&sites, 5).await?;
        sites.promote(false).await?;
        assert_eq!(pipeline_violations(&sites.standby).await?, Violations::default(), "P19");
        Ok(())
    });
}

#[test]
fn overlapping_transactions_do_not_prevent_complete_cuts() {
    run_with_each_protocol(2103, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        follow_overlapping_transactions(&sites, 9).await?;

        sites.promote(false).await?;
        if sites.protocol == SourceProtocol::Weft {
            let delayed = async || standby.client.topics().describe("reminders").await.ok()?.partitions[0].delayed;
            let delayed = eventually("the leader responds", delayed).await;
            assert!((4..9).contains(&delayed), "{delayed} events were delayed at the completed cut");
        }
        for topic in OVERLAPPING {
            let copied = standby.events(topic).await;
            assert!(copied.len() >= 2 && source.events(topic).await.starts_with(&copied), "{topic}: {copied:?}");
        }
        Ok(())
    });
}

#[test]
fn a_cut_is_not_completed_after_retention_has_removed_its_events() {
    run(2104, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("results", 1).await?;
        source.client.topics().create("jobs", 1).await?;
        sites.copy().await;
        sleep(ms(100)).await;
        let complete = sites.status().await.expect("a mirror").checkpoint;
        let mut producer = Producer::init(&source.kafka, "app", Protocol::Kip890, 60_000).await.expect("a producer");
        producer.produce(("jobs", 0), b"key", b"job").await.expect("it is open");
        let _process = sites.follow();
        sites.round_with("jobs", MirrorTopicState::Waiting).await;

        // Before the mirror can read the job, it is done and deleted. Another transaction keeps all later cuts partial.
        let mut other = Producer::init(&source.kafka, "other", Protocol::Kip890, 60_000).await.expect("a producer");
        other.produce(("results", 0), b"key", b"result").await.expect("it is open");
        sites.round_with("results", MirrorTopicState::Waiting).await;
        sites.inject(Fault::Pause { node: 1, lasts: ms(3_000) });
        sleep(ms(1_500)).await;
        producer.end(true).await.expect("it commits");
        let topics = source.client.topics();
        eventually("it is deleted", async || topics.truncate("jobs", None, StartAt::Offset(1)).await.ok()).await;

        for _ in 0..2 {
            sites.round_with("results", MirrorTopicState::Waiting).await;
        }
        assert_eq!(sites.status().await.expect("a mirror").checkpoint, complete, "the unfinished cut lacks its job");
        other.end(true).await.expect("it commits");
        sites.caught_up().await;
        assert_eq!(standby.values("results").await, ["result"]);
        Ok(())
    });
}

#[test]
fn a_small_topic_is_readable_during_a_large_first_copy_and_a_switch_waits_for_both() {
    run_with_each_protocol(2105, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        for topic in ["archive", "clicks"] {
            source.client.topics().create(topic, 1).await?;
        }
        for _ in 0..ARCHIVE_EVENTS {
            source.send("archive", event("", vec![7; ARCHIVE_EVENT_BYTES])).await?;
        }
        source.publish("clicks", "first").await?;

        sites.inject(Fault::SlowSyncs { node: 1, by: ms(50), lasts: ms(60_000) });
        let process = sites.follow();
        while sites.status().await.is_none_or(|status| status.round.is_none_or(|round| round.number < 2)) {
            sleep(ms(10)).await;
        }
        process.abort();
        let round = sites.status().await.and_then(|status| status.round).expect("a round");
        assert_eq!(
            Vec::from_iter(round.topics.iter().map(|it| (&*it.topic, it.state()))),
            [("default/archive", MirrorTopicState::Copying)]
        );
        assert_eq!(standby.values("clicks").await, ["first"]);
        let error = sites.promote(false).await.expect_err("the cut is partial").to_string();
        assert!(error.contains("lacks default/archive") && error.contains("--partial"), "{error}");

        source.publish("clicks", "second").await?;
        sites.switch().await?;
        assert_eq!(standby.values("clicks").await, ["first", "second"]);
        assert_eq!(standby.events("archive").await.len(), ARCHIVE_EVENTS);
        Ok(())
    });
}

#[test]
fn a_topic_that_needs_an_operator_fails_a_switch_but_not_the_other_topics() {
    run_with_each_protocol(2106, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        standby.client.topics().create("taken", 1).await?;
        for topic in ["taken", "orders"] {
            source.client.topics().create(topic, 1).await?;
        }
        if sites.protocol == super::SourceProtocol::Weft {
            sites.copy_beside_own_topics().await;
        }
        let _process = sites.follow();
        let error = sites.switch().await.expect_err("a topic is missing").to_string();
        assert!(error.contains("the standby has its own") && error.contains("the switch is cancelled"), "{error}");

        source.publish("orders", "first").await?;
        sites.round_with("taken", MirrorTopicState::Failing).await;
        assert!(standby.client.cluster().status().await?.problems.concat().contains("is failing: topic default/taken"));
        assert_eq!(sites.promote_with(partial()).await?.missing_topics, ["default/taken"]);
        assert_eq!(standby.values("orders").await, ["first"]);
        Ok(())
    });
}

#[test]
fn the_first_copy_of_a_new_topic_delays_the_others_only_if_the_source_is_weft() {
    run_with_each_protocol(2164, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("clicks", 1).await?;
        sites.copy().await;
        source.client.topics().create("archive", 1).await?;
        for _ in 0..ARCHIVE_EVENTS {
            source.send("archive", event("", vec![7; ARCHIVE_EVENT_BYTES])).await?;
        }
        source.publish("clicks", "first").await?;

        sites.inject(Fault::SlowSyncs { node: 1, by: ms(50), lasts: ms(60_000) });
        let process = sites.follow();
        let is_copying = |round: &MirrorRound| round.topics_missing == 1 && round.number >= 2;
        while !sites.status().await.and_then(|status| status.round).as_ref().is_some_and(is_copying) {
            sleep(ms(10)).await;
        }
        process.abort();
        let round = sites.status().await.and_then(|status| status.round).expect("a round");
        assert_eq!((&*round.topics[0].topic, round.topics[0].cut_ms), ("default/archive", 0));

        let (clicks, missing): (&[&str], &[&str]) = match sites.protocol {
            SourceProtocol::Weft => (&[], &[]),
            SourceProtocol::Kafka => (&["first"], &["default/archive"]),
        };
        assert_eq!(standby.values("clicks").await, clicks);
        assert_eq!(sites.promote(false).await?.missing_topics, missing);
        assert_eq!(standby.values("clicks").await, clicks);
        Ok(())
    });
}
