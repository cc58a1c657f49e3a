//! Planned switches, and their cancellation.

use tokio::time::{sleep, timeout};
use weft_backup::mirror::{self, MirrorOptions, MirrorSource, RedirectedClients, WeftSource};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{CatchUp, Schedule, WriteMode};
use weft_sdk::{Ack, Event, GroupSettings, StartAt};
use weft_sim::workload::queries::eventually;

use super::{Sites, now_ms, options, run};
use crate::scenarios::ms;

pub(super) async fn until_mode(sites: &Sites, mode: WriteMode) {
    while !sites.source.client.cluster().status().await.is_ok_and(|status| status.write_mode() >= mode) {
        sleep(ms(1)).await;
    }
}

#[test]
fn timers_and_deliveries_happen_once_across_a_switch() {
    run(2051, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        for topic in ["orders", "ticks", "reminders"] {
            source.client.topics().create(topic, 1).await?;
        }
        let schedule = Schedule {
            name: "clock".into(),
            topic: "ticks".into(),
            when: Some(When::EveryMs(1_000)),
            catch_up: CatchUp::All.into(),
            event: Some(weft_sdk::event("tick", "")),
            ..Schedule::default()
        };
        source.client.schedules().create(schedule).await?;
        for number in 1..=40 {
            source
                .send(
                    "reminders",
                    Event { deliver_at_ms: now_ms() + number * 200, ..weft_sdk::event("", number.to_string()) },
                )
                .await?;
        }
        let cancelled = source
            .send("reminders", Event { deliver_at_ms: now_ms() + 7_000, ..weft_sdk::event("", "cancelled") })
            .await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        source.publish("orders", "slow").await?;
        let mut consumer = source.client.subscriber("orders").group("billing").await?;
        let slow = consumer.next().await?;
        let epoch = slow.epoch;
        sites.copy().await;
        source.client.schedules().cancel("reminders", 0, cancelled.ticket.expect("it is delayed")).await?;

        let work = async {
            until_mode(&sites, WriteMode::Draining).await;
            sleep(ms(1_000)).await;
            source.publish("orders", "next").await.expect("consumers can still publish");
            slow.handle.ack();
        };
        tokio::join!(sites.switch(), work).0?;
        assert!(timeout(ms(8_000), consumer.next()).await.is_err(), "the source delivers nothing more");
        let next = standby.client.subscriber("orders").group("billing").await?.next().await?;
        assert!(next.event.data == "next" && next.epoch > epoch);

        assert_eq!(standby.values("reminders").await, Vec::from_iter((1..=40).map(|number| number.to_string())));
        assert!((1..40).contains(&source.values("reminders").await.len()));
        let ticks = standby.events("ticks").await;
        let times: Vec<i64> =
            ticks.iter().map(|(.., tick)| tick.headers["weft-tick-ms"].parse().expect("a time")).collect();
        assert!(times.len() > 9 && times.windows(2).all(|pair| pair[1] - pair[0] == 1_000), "{times:?}");

        sites.cancel().await.expect_err("the standby is writable");
        source.client.topics().create("late", 1).await.expect_err("the source is sealed");
        for ack in [Ack::Accepted, Ack::Committed] {
            let published = source.client.publish("orders", vec![weft_sdk::event("", "late")], ack).await;
            published.and_then(|mut receipts| receipts.remove(0)).expect_err("the source is sealed");
        }
        Ok(())
    });
}

#[test]
fn clients_and_the_mirror_continue_after_a_cancelled_switch() {
    run(2052, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = source.client.subscriber("orders").group("billing").await?;
        let producer = source.client.producer("orders").timeout(ms(60_000)).open().await?;
        source.publish("orders", "slow").await?;
        let slow = consumer.next().await?;
        let _process = sites.follow();

        // The switch's process is killed.
        tokio::select! {
            biased;
            () = until_mode(&sites, WriteMode::Sealed) => {}
            outcome = sites.switch() => panic!("the switch ended early: {outcome:?}"),
        }
        sleep(ms(100)).await;
        slow.handle.ack();
        producer.push(weft_sdk::event("", "waiting")).await?;
        sleep(ms(3_000)).await;
        let groups = source.client.groups();
        assert_eq!(groups.describe("orders", "billing").await?.cursors[0].acked_below, 0);
        assert_eq!(source.values("orders").await, ["slow"]);

        sites.cancel().await?;
        producer.close().await?;
        tokio::task::spawn_local(async move {
            loop {
                consumer.next().await.expect("the consumer continues").handle.ack();
            }
        });
        eventually("both are acked", async || {
            groups.describe("orders", "billing").await.ok().filter(|it| it.cursors[0].acked_below == 2)
        })
        .await;

        // The next one is interrupted, and cancels itself.
        let options = options();
        let interrupt = async {
            until_mode(&sites, WriteMode::ReadOnly).await;
            options.stop.cancel();
        };
        let mut weft = sites.weft_source();
        let (outcome, ()) = tokio::join!(Box::pin(mirror::switch(&standby.client, &mut weft, &options)), interrupt);
        assert!(outcome.is_err_and(|error| error.to_string().contains("the source accepts writes")));
        source.publish("orders", "last").await?;
        sites.caught_up().await;
        assert_eq!(standby.values("orders").await, ["slow", "waiting", "last"]);
        standby.publish("orders", "own").await.expect_err("it is still a standby");
        Ok(())
    });
}

#[test]
fn a_switch_that_stalls_before_the_seal_expires_and_cannot_promote() {
    run(2161, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        let mut consumer = source.client.subscriber("orders").group("billing").await?;
        source.publish("orders", "slow").await?;
        let slow = consumer.next().await?;

        let options = MirrorOptions { drain: ms(20_000), ..options() };
        let mut weft = sites.weft_source();
        let mut switch = Box::pin(mirror::switch(&standby.client, &mut weft, &options));
        let draining = async {
            until_mode(&sites, WriteMode::Draining).await;
            source.publish("orders", "next").await.expect("consumers can still publish");
            assert!(timeout(ms(13_000), consumer.next()).await.is_err(), "a running switch does not expire");
        };
        tokio::select! {
            biased;
            () = draining => {}
            outcome = &mut switch => panic!("the switch ended early: {outcome:?}"),
        }

        // The switch's process is suspended.
        slow.handle.ack();
        assert_eq!(timeout(ms(12_000), consumer.next()).await??.event.data, "next");
        let error = switch.await.expect_err("it has expired").to_string();
        assert!(error.contains("has expired") && error.contains("the source accepts writes"), "{error}");
        source.publish("orders", "last").await?;
        standby.publish("orders", "own").await.expect_err("it is still a standby");
        Ok(())
    });
}

#[test]
fn a_sealed_source_resumes_only_after_the_standby_has_cancelled_the_killed_switch() {
    run(2162, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        tokio::select! {
            biased;
            () = until_mode(&sites, WriteMode::Sealed) => {}
            outcome = sites.switch() => panic!("the switch ended early: {outcome:?}"),
        }
        let mut mistaken = WeftSource::new(standby.client.clone(), &[], options().on_notice);
        mistaken.resume_writes(None).await.expect_err("no switch has stopped the standby");
        sleep(ms(31_000)).await;
        assert_eq!(source.client.cluster().status().await?.write_mode(), WriteMode::Sealed);

        let _process = sites.follow();
        source.publish("orders", "first").await?;
        sites.caught_up().await;
        assert_eq!(standby.values("orders").await, ["first"]);
        Ok(())
    });
}

#[test]
fn a_switch_counts_what_it_has_compared() {
    run(2163, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create("orders", 3).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        source.publish("orders", "first").await?;

        let report = sites.switch().await?;
        let compared = report.compared.expect("the standby responds");
        assert_eq!((compared.end_offsets, compared.group_positions), (3, 3));
        assert!(compared.definitions >= 2 && report.warnings.is_empty(), "{report:?}");
        assert_eq!(report.redirected, RedirectedClients::All);
        Ok(())
    });
}
