//! The reasons for which a mirror stops, and how the standby reports them.

use tokio::time::sleep;
use weft_backup::mirror;
use weft_sdk::Retention;
use weft_sim::plan::Fault;
use weft_sim::workload::queries::{create_topic, eventually};

use super::{LostSource, NAME, Sites, options, run};
use crate::scenarios::ms;

async fn wait_for_problem(sites: &Sites, text: &str) {
    let cluster = sites.standby.client.cluster();
    eventually(text, async || {
        cluster.status().await.ok().filter(|it| !it.healthy && it.problems.concat().contains(text))
    })
    .await;
}

/// Checks that a restart does not help, and that the stated remedy does.
async fn stops_until_deleted(sites: &Sites, topic: &str, cause: &str) -> turmoil::Result {
    let before = sites.standby.events(topic).await;
    for _ in 0..2 {
        let error = sites.follow().await?.expect_err("it stops").to_string();
        assert!(error.contains(cause), "{error}");
        wait_for_problem(sites, &format!("has stopped: {error}")).await;
    }
    assert_eq!(sites.standby.events(topic).await, before);

    sites.standby.client.topics().delete(topic).await?;
    sites.copy().await;
    assert_eq!(sites.standby.events(topic).await.last(), sites.source.events(topic).await.last());
    Ok(())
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
fn stops_if_retention_or_a_recreation_passes_it() {
    run(2041, 1, |sites| async move {
        let source = &sites.source;
        create_topic(&source.client, "logs", 1, Retention { age_ms: Some(5_000), ..Retention::default() }).await;
        source.publish("logs", "copied").await?;
        sites.copy().await;
        source.publish("logs", "missed").await?;
        eventually("the events expire", async || source.values("logs").await.is_empty().then_some(())).await;
        assert_eq!(sites.standby.values("logs").await, ["copied"], "a standby has no retention of its own");
        stops_until_deleted(&sites, "logs", "retention").await?;

        source.client.topics().delete("logs").await?;
        source.client.topics().create("logs", 1).await?;
        source.publish("logs", "new").await?;
        stops_until_deleted(&sites, "logs", "recreated").await
    });
}

#[test]
fn stops_if_it_has_missed_a_tombstone() {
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
        stops_until_deleted(&sites, "keys", "tombstones").await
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
