//! A promotion that fences its source.

use tokio::time::{sleep, timeout};
use weft_backup::mirror::{self, PromoteOptions};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{MirrorFence, Schedule, WriteMode};
use weft_sdk::{Ack, GroupSettings, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::queries::eventually;

use super::{NAME, Sites, SourceProtocol, run};
use crate::scenarios::ms;

fn fence() -> PromoteOptions {
    PromoteOptions { fence: true, ..PromoteOptions::default() }
}

async fn assert_pending(sites: &Sites) -> turmoil::Result {
    let status = sites.standby.client.cluster().status().await?;
    assert!(!status.healthy && status.problems.concat().contains("has not fenced its source"), "{status:?}");
    Ok(())
}

#[test]
fn a_source_that_returns_stops_writes_and_deliveries() {
    run(2111, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        source.publish("orders", "first").await?;
        let process = sites.follow();
        sites.caught_up().await;

        sites.inject(Fault::PowerLoss { nodes: vec![0], away: ms(20_000) });
        sleep(ms(1_000)).await;
        assert_eq!(sites.promote_with(fence()).await?.fence, MirrorFence::Pending);
        let rehearsal = PromoteOptions { paused: true, ..PromoteOptions::default() };
        assert!(sites.promote_with(rehearsal).await.is_err_and(|error| error.to_string().contains("no rehearsal")));
        standby.publish("orders", "own").await?;
        sleep(ms(15_000)).await;
        assert_pending(&sites).await?;

        timeout(ms(10_000), process).await???;
        let status = standby.client.cluster().status().await?;
        assert!(status.healthy && status.mirrors[0].fence() == MirrorFence::Done, "{status:?}");
        sites.cancel().await.expect_err("the standby is writable");
        source.publish("orders", "late").await.expect_err("the source is fenced");
        assert!(source.client.subscriber("orders").group("billing").await.is_err(), "the source delivers nothing");
        assert_eq!(source.values("orders").await, ["first"]);
        source.application().await?.publish("orders", vec![weft_sdk::event("", "moved")], Ack::Committed).await?;
        assert_eq!(standby.values("orders").await, ["first", "own", "moved"]);
        Ok(())
    });
}

#[test]
fn a_takeover_after_a_switch_leaves_no_fence_pending() {
    run(2114, 1, |sites| async move {
        sites.source.client.topics().create("orders", 1).await?;
        sites.switch().await?;
        assert_eq!(sites.promote_with(fence()).await?.fence, MirrorFence::Unspecified);
        Ok(())
    });
}

#[test]
fn a_rehearsal_leaves_the_source_alone_until_a_takeover_is_forced() {
    run(2112, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create("orders", 1).await?;
        let when = Some(When::EveryMs(3_600_000));
        let event = Some(weft_sdk::event("", "tick"));
        let hourly = Schedule { name: "hourly".into(), topic: "orders".into(), when, event, ..Schedule::default() };
        source.client.schedules().create(hourly).await?;
        let process = sites.follow();
        sites.caught_up().await;
        let rehearsal = sites.promote_with(PromoteOptions { paused: true, ..PromoteOptions::default() }).await?;
        process.await??;
        source.publish("orders", "later").await?;

        let error = sites.promote_with(fence()).await.expect_err("the source has a later event");
        assert!(error.to_string().contains("for a rehearsal"), "{error}");
        let takeover = sites.promote_with(PromoteOptions { force: true, ..fence() }).await?;
        assert_eq!((takeover.paused.len(), &takeover.paused), (1, &rehearsal.paused));
        assert_pending(&sites).await?;
        sites.follow().await??;
        assert_eq!(source.client.cluster().status().await?.write_mode(), WriteMode::Sealed);
        Ok(())
    });
}

#[test]
fn the_replacement_of_a_source_is_not_fenced() {
    run(2113, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        sites.inject(Fault::Replace { node: 0, away: ms(100) });
        sleep(ms(1_000)).await;
        sites.promote_with(fence()).await?;

        let process = sites.follow();
        eventually("the replacement runs", async || source.client.topics().create("new", 1).await.ok()).await;
        sleep(ms(5_000)).await;
        source.publish("new", "first").await?;
        assert_pending(&sites).await?;

        mirror::delete(&standby.client, NAME, false).await?;
        process.await??;
        assert!(standby.client.cluster().status().await?.healthy);
        Ok(())
    });
}

#[test]
fn a_takeover_from_kafka_reports_that_nothing_was_fenced() {
    run(2114, 1, |sites| async move {
        let sites = Sites { protocol: SourceProtocol::Kafka, ..sites };
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        let report = sites.promote_with(fence()).await?;
        assert!(report.warnings.concat().contains("nothing was fenced"), "{report:?}");
        assert!(sites.standby.client.cluster().status().await?.healthy);
        sites.standby.publish("orders", "own").await?;
        Ok(())
    });
}
