//! The changes that a mirror continues through, the reasons for which it stops, and how the standby reports both.

use tokio::time::sleep;
use weft_backup::mirror;
use weft_proto::v1::MirrorTopicState;
use weft_sdk::{ErrorCode, Retention, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::queries::{create_topic, eventually};

use super::{LostSource, NAME, Sites, options, run, run_with_each_protocol};
use crate::scenarios::ms;

async fn wait_for_problem(sites: &Sites, text: &str) {
    let cluster = sites.standby.client.cluster();
    eventually(text, async || {
        cluster.status().await.ok().filter(|it| !it.healthy && it.problems.concat().contains(text))
    })
    .await;
}

#[test]
fn reports_a_round_that_makes_no_progress() {
    run(2044, 1, |sites| async move {
        let mut source = LostSource { source: sites.weft_source(), hangs_for: ms(100_000) };
        let options = options();
        tokio::select! {
            biased;
            () = async { sleep(ms(30_000)).await; wait_for_problem(&sites, "is failing: it has copied nothing").await } => Ok(()),
            outcome = Box::pin(mirror::run(&sites.standby.client, &mut source, &options)) => panic!("{outcome:?}"),
        }
    });
}

#[test]
fn records_the_gap_if_retention_passes_it() {
    run_with_each_protocol(2041, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_topic(&source.client, "logs", 1, Retention { age_ms: Some(5_000), ..Retention::default() }).await;
        source.publish("logs", "copied").await?;
        sites.copy().await;
        source.publish("logs", "missed").await?;
        eventually("the events expire", async || source.values("logs").await.is_empty().then_some(())).await;
        assert_eq!(standby.values("logs").await, ["copied"], "a standby has no retention of its own");

        source.publish("logs", "later").await?;
        for _ in ["found", "kept after a restart"] {
            sites.copy().await;
            let gaps = sites.status().await.expect("a mirror").gaps;
            let gaps = Vec::from_iter(gaps.iter().map(|gap| (&*gap.topic, gap.start_offset..gap.end_offset)));
            assert_eq!(gaps, [("default/logs", 1..2)]);
        }
        let events = standby.events("logs").await;
        assert_eq!(
            Vec::from_iter(events.into_iter().map(|(_, offset, event)| (offset, event.data))),
            [(2, "later".into())]
        );
        Ok(())
    });
}

#[test]
fn sets_the_copies_of_recreated_and_deleted_topics_aside() {
    run_with_each_protocol(2045, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let topics = source.client.topics();
        for topic in ["scratch", "retired"] {
            topics.create(topic, 1).await?;
            source.publish(topic, "0").await?;
        }
        let _process = sites.follow();
        sites.caught_up().await;
        let mut observer = standby.client.subscriber("scratch").start(StartAt::Now).observe().await?;

        topics.delete("retired").await?;
        for number in 1..=4 {
            topics.delete("scratch").await?;
            topics.create("scratch", 1).await?;
            source.publish("scratch", &number.to_string()).await?;
            sites.caught_up().await;
            assert_eq!(standby.values("scratch").await, [number.to_string()]);
        }
        assert_eq!(observer.next().await.map(drop).map_err(|error| error.code()), Err(ErrorCode::UnknownTopic));
        sites.round_with("retired", MirrorTopicState::Deleted).await;
        assert!(standby.client.cluster().status().await?.healthy);

        let warnings = sites.switch().await?.warnings;
        assert!(warnings.concat().contains("a copy of retired"), "{warnings:?}");
        standby.client.topics().describe("retired").await.expect_err("it does not reappear");
        let mut kept = Vec::new();
        for name in [standby.set_aside("retired").await, standby.set_aside("scratch").await].concat() {
            kept.extend(standby.values(&name).await);
        }
        assert_eq!(kept, ["0", "1", "2", "3"], "the three newest copies of a name are kept");
        Ok(())
    });
}

#[test]
fn copies_a_topic_again_if_it_has_missed_a_tombstone() {
    run(2042, 1, |sites| async move {
        let source = &sites.source;
        let retention = Retention {
            compacted: Some(true),
            compact_within_ms: Some(2_000),
            tombstones_ms: Some(1_000),
            ..Retention::default()
        };
        create_topic(&source.client, "keys", 1, retention).await;
        source.publish("keys", "deleted").await?;
        sites.copy().await;
        source.client.key_value("keys").delete("deleted").await?;
        let is_gone = async || {
            source.publish("keys", "other").await.ok()?;
            source.events("keys").await.iter().all(|(.., event)| event.key == "other").then_some(())
        };
        eventually("the tombstone is removed", is_gone).await;

        sites.copy().await;
        let standby = &sites.standby;
        assert!(standby.client.key_value("keys").get("deleted").await?.is_none());
        assert_eq!(standby.events("keys").await.last(), source.events("keys").await.last());
        assert_eq!(standby.values(&standby.set_aside("keys").await.concat()).await, ["deleted"]);
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn reports_an_unreachable_source_a_second_process_and_a_crash() {
    run(2043, 1, |sites| async move {
        sites.source.client.topics().create("orders", 1).await?;
        let first = sites.follow();
        sites.caught_up().await;
        let second = sites.follow();
        assert!(first.await?.is_err_and(|error| error.to_string().contains("taken over")));

        sites.inject(Fault::Partition { side: vec![0], clients: true, lasts: ms(70_000) });
        sleep(ms(60_000)).await;
        wait_for_problem(&sites, "is failing").await;
        sites.caught_up().await;
        assert!(sites.standby.client.cluster().status().await?.healthy);
        second.abort();
        sleep(ms(29_000)).await;
        wait_for_problem(&sites, "is not running").await;
        assert!(sites.status().await.is_some_and(|status| status.lag_ms >= 30_000));

        let third = sites.follow();
        sites.caught_up().await;
        sites.inject(Fault::Replace { node: 0, away: ms(100) });
        assert!(third.await?.is_err());
        wait_for_problem(&sites, "another cluster").await;

        let standby = &sites.standby.client;
        mirror::delete(standby, NAME, false).await.expect_err("it has a topic");
        mirror::delete(standby, NAME, true).await?;
        assert!(standby.topics().list().await?.is_empty() && standby.cluster().status().await?.healthy);
        Ok(())
    });
}
