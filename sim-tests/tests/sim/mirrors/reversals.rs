//! The source of a planned switch becomes the standby without a new copy, and takes over again.

use std::cell::RefCell;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_backup::mirror::{self, PromoteOptions, WeftSource};
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_proto::v1::schedule::When;
use weft_proto::v1::{CatchUp, ConfigureServiceRequest, Policy, Quota, Schedule, WriteMode};
use weft_sdk::kafka_groups::KafkaGroupOffset;
use weft_sdk::{Event, GroupSettings, StartAt};
use weft_sim::workload::kafka::transactions::client::Broker;
use weft_sim::workload::queries::eventually;

use super::faults::strike;
use super::followers::{commit_with_each_protocol, create_late_topic, repeat_commits};
use super::{NAME, Site, Sites, now_ms, options, run};
use crate::scenarios::{ms, seeds};

async fn set_kafka_offset(site: &Site, offset: i64) -> Result<(), weft_sdk::Error> {
    let committed = KafkaGroupOffset { topic: "orders".into(), offset, ..KafkaGroupOffset::default() };
    site.client.kafka_groups().set_offsets("reports", vec![committed]).await
}

/// Starts the mirror's process and kills it at a random time, until the standby is no longer sealed.
pub(super) async fn reverse(sites: &Sites) {
    let attempt = async || {
        let process = sites.follow();
        sleep(ms(sites.source.kafka.random(100..3_000))).await;
        process.abort();
        sites.standby.client.cluster().status().await.ok().filter(|it| it.write_mode() == WriteMode::Unspecified)
    };
    eventually("the mirror is reversed", attempt).await;
}

async fn reversal_error(sites: &Sites) -> String {
    sites.follow().await.expect("it ends").expect_err("nothing is reversed").to_string()
}

#[test]
fn timers_groups_and_offsets_return_with_the_second_switch() {
    run(2141, 1, |sites| async move {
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
        let last_due_ms = now_ms() + 20_000;
        for number in 0..40 {
            let deliver_at_ms = last_due_ms - (39 - number) * 500;
            source.send("reminders", Event { deliver_at_ms, ..weft_sdk::event("", number.to_string()) }).await?;
        }
        for group in ["billing", "obsolete"] {
            source.client.groups().create("orders", group, StartAt::Earliest, GroupSettings::default()).await?;
        }
        source.publish("orders", "first").await?;
        set_kafka_offset(source, 1).await?;
        // This member's session outlasts both switches.
        let join = JoinGroupRequest {
            group_id: "reports".into(),
            session_timeout_ms: 120_000,
            rebalance_timeout_ms: 120_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
            ..JoinGroupRequest::default()
        };
        Broker::new(&source.kafka).call(3, &join, |response| response.error_code).await.expect("it joins");
        sites.switch().await?;

        standby.publish("orders", "second").await?;
        standby.client.groups().delete("orders", "obsolete").await?;
        let mut consumer = standby.client.subscriber("orders").group("billing").await?;
        consumer.next().await?.handle.ack();
        drop(consumer);
        set_kafka_offset(standby, 0).await?;
        let ids = async |site: &Site| site.client.topics().describe("orders").await.map(|it| it.topic.map(|it| it.id));
        let id = ids(source).await?;

        let sites = sites.reversed();
        let original = &sites.standby;
        let error = sites.switch().await.expect_err("it is not a standby yet").to_string();
        assert!(error.contains("weft mirror run"), "{error}");
        let process = sites.follow();
        sites.caught_up().await;
        assert_eq!((ids(original).await?, original.set_aside("orders").await), (id, Vec::new()), "it keeps its copy");
        assert_eq!(original.values("orders").await, ["first", "second"]);
        let status = original.client.cluster().status().await?;
        assert!(status.healthy && status.redirect.is_some(), "{status:?}");
        original.publish("orders", "own").await.expect_err("it is a standby");

        sites.switch().await?;
        process.await??;
        let groups = original.client.groups().list(Some("orders")).await?;
        assert_eq!(Vec::from_iter(groups.into_iter().map(|group| group.name)), ["billing"]);
        assert_eq!(original.client.subscriber("orders").group("billing").await?.next().await?.event.data, "second");
        assert_eq!(original.client.kafka_groups().describe("reports").await?.offsets[0].offset, 0);

        sleep(Duration::from_millis((last_due_ms + 500 - now_ms()).max(0).unsigned_abs())).await;
        assert_eq!(original.values("reminders").await, Vec::from_iter((0..40).map(|number| number.to_string())));
        let ticks = original.events("ticks").await;
        let times: Vec<i64> =
            ticks.iter().map(|(.., tick)| tick.headers["weft-tick-ms"].parse().expect("a time")).collect();
        assert!(times.len() > 18 && times.windows(2).all(|pair| pair[1] - pair[0] == 1_000), "{times:?}");
        Ok(())
    });
}

#[test]
fn removed_service_settings_and_quotas_stay_removed_after_the_second_switch() {
    run(2146, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let public = |name: &str| ConfigureServiceRequest {
            service: name.into(),
            policies: vec![Policy { public: true, ..Policy::default() }],
            set_policies: true,
            create: true,
            ..Default::default()
        };
        let cart = ConfigureServiceRequest {
            service: "thrift:Cart".into(),
            set_oneway_methods: true,
            create: true,
            ..Default::default()
        };
        let oneway = ConfigureServiceRequest { oneway_methods: vec!["thrift:Cart/note".into()], ..cart.clone() };
        for request in [public("http:reports"), public("http:shop"), oneway] {
            source.client.services().update(request).await?;
        }
        let quota = Quota { namespace: "shop".into(), ..Quota::default() };
        source.client.access().set_quota(Quota { topics_max: 1, ..quota.clone() }).await?;
        sites.switch().await?;

        standby.client.services().delete("http:reports").await?;
        standby.client.services().update(cart).await?;
        standby.client.access().set_quota(quota).await?;
        let definitions =
            async |site: &Site| (site.client.services().list().await.ok(), site.client.access().quotas().await.ok());
        let wanted = definitions(standby).await;
        assert_eq!(wanted.0.as_ref().map(Vec::len), Some(2));

        let sites = sites.reversed();
        sites.copy().await;
        sites.switch().await?;
        assert_eq!(definitions(&sites.standby).await, wanted);
        Ok(())
    });
}

#[test]
fn thrift_services_keep_their_mode_after_a_switch() {
    run(2147, 1, |sites| async move {
        let services = sites.source.client.services();
        let created = |name: &str| ConfigureServiceRequest { service: name.into(), create: true, ..Default::default() };
        services.update(created("thrift:Hive")).await?;
        let prices = ConfigureServiceRequest { set_idempotent_methods: true, ..created("thrift:Prices") };
        let idempotent_methods = vec!["thrift:Prices/get".into()];
        services.update(ConfigureServiceRequest { idempotent_methods, ..prices.clone() }).await?;
        services.update(prices).await?;
        let wanted = services.list().await?;
        assert_eq!(Vec::from_iter(wanted.iter().map(|service| service.thrift_sessions)), [true, false]);

        sites.switch().await?;
        assert_eq!(sites.standby.client.services().list().await?, wanted);
        Ok(())
    });
}

#[test]
fn a_reversed_standby_can_be_promoted_before_its_first_round_and_confirms_no_old_commit() {
    run(2142, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create("totals", 1).await?;
        source.client.groups().create("totals", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        let mut sinks = commit_with_each_protocol(&sites).await;
        sinks[1].produce(("totals", 0), b"k", b"aborted").await.expect("a record");
        sinks[1].end(false).await.expect("an abort");
        source.send("totals", Event { deliver_at_ms: now_ms() + 8_000, ..weft_sdk::event("", "later") }).await?;
        sites.switch().await?;

        // The same request commits this transaction, which the promotion will lose.
        sinks[0].broker = Broker::new(&sites.standby.kafka);
        sinks[0].produce(("totals", 0), b"k", b"lost").await.expect("a record");
        sinks[0].end(true).await.expect("a commit");
        let sites = sites.reversed();
        sites.copy_without_checkpoint().await;
        sites.promote(false).await?;

        assert_eq!(repeat_commits(&sites, &mut sinks[..1]).await, [Some(ErrorCode::UNKNOWN_PRODUCER_ID)]);
        let mut consumer = sites.standby.client.subscriber("totals").group("billing").await?;
        for expected in ["42", "42", "later"] {
            let delivery = consumer.next().await?;
            assert_eq!(delivery.event.data, expected);
            delivery.handle.ack();
        }
        assert_eq!(sites.standby.values("totals").await, ["42", "42", "later"]);
        assert_eq!(sites.standby.client.cluster().status().await?.redirect, None);
        Ok(())
    });
}

#[test]
fn the_cut_of_a_reversed_standby_precedes_the_events_that_it_lacks() {
    for keeps_record in [true, false] {
        run(2147, 1, move |sites| async move {
            sites.source.client.topics().create("orders", 1).await?;
            sleep(ms(1_000)).await;
            sites.source.publish("orders", "first").await?;
            let copied_ms = now_ms();
            sites.switch().await?;
            if !keeps_record {
                mirror::delete(&sites.standby.client, NAME, false).await?;
            }
            sites.standby.publish("orders", "lost").await?;
            let lost_ms = now_ms();
            sleep(ms(10_000)).await;

            let sites = sites.reversed();
            sites.copy_without_checkpoint().await;
            assert!(sites.status().await.expect("a mirror").lag_ms >= 10_000);
            let cut_ms = sites.promote(false).await?.cut_ms.expect("a cut");
            assert_eq!(sites.standby.values("orders").await, ["first"]);
            assert!(cut_ms < lost_ms && (cut_ms > copied_ms) == keeps_record, "{copied_ms} {cut_ms} {lost_ms}");
            Ok(())
        });
    }
}

#[test]
fn a_topic_that_the_source_lacks_or_has_recreated_stops_the_reversal() {
    run(2143, 1, |sites| async move {
        for topic in ["dropped", "recreated"] {
            sites.source.client.topics().create(topic, 1).await?;
            sites.source.publish(topic, "old").await?;
        }
        sites.switch().await?;
        let sites = sites.reversed();
        let Sites { source, standby, .. } = &sites;
        for topic in ["dropped", "recreated"] {
            source.client.topics().delete(topic).await?;
        }
        source.client.topics().create("recreated", 1).await?;
        source.publish("recreated", "new").await?;

        let error = reversal_error(&sites).await;
        assert!(error.contains("default/dropped") && error.contains("the source lacks it"), "{error}");
        let mut excluding = WeftSource::new(source.client.clone(), &["dropped".into()], options().on_notice);
        let error = Box::pin(mirror::run(&standby.client, &mut excluding, &options())).await.expect_err("it differs");
        assert!(error.to_string().contains("is not its copy"), "{error}");
        assert_eq!(standby.client.cluster().status().await?.write_mode(), WriteMode::Sealed);

        standby.client.topics().delete("recreated").await?;
        timeout(ms(5_000), Box::pin(mirror::run(&standby.client, &mut excluding, &options())))
            .await
            .expect_err("it runs");
        Box::pin(mirror::switch(&standby.client, &mut excluding, &options())).await?;
        assert_eq!([standby.values("dropped").await, standby.values("recreated").await], [["old"], ["new"]]);
        standby.publish("dropped", "own").await?;
        Ok(())
    });
}

#[test]
fn a_fenced_source_keeps_the_events_that_its_standby_lacks() {
    run(2144, 1, |sites| async move {
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        sites.source.publish("orders", "unmirrored").await?;
        sites.promote_with(PromoteOptions { fence: true, ..PromoteOptions::default() }).await?;
        sites.follow().await??;

        let sites = sites.reversed();
        let error = reversal_error(&sites).await;
        assert!(error.contains("unplanned promotion"), "{error}");
        assert_eq!(sites.standby.values("orders").await, ["unmirrored"]);
        Ok(())
    });
}

/// Switches three times, while a producer and a consumer that know only the first cluster keep running.
async fn switch_with_live_clients(mut sites: Sites, has_faults: bool) -> turmoil::Result {
    create_late_topic(&sites, "orders").await?;
    sites.source.client.topics().create("invoices", 1).await?;
    let client = sites.source.application().await?;
    let producer = client.producer("orders").timeout(ms(120_000)).open().await?;
    let mut consumer = client.subscriber("orders").start(StartAt::Earliest).group("billing").await?;
    let sent = RefCell::new(Vec::new());

    let produce = async {
        for number in 0..=u32::MAX {
            sent.borrow_mut().push(number.to_string());
            producer.push(weft_sdk::event("k", number.to_string())).await.expect("the producer continues");
            sleep(ms(100)).await;
        }
    };
    let consume = async {
        loop {
            let delivery = consumer.next().await.expect("the consumer continues");
            let invoice = weft_sdk::output("invoices", weft_sdk::event("k", delivery.event.data.clone()));
            // A rejected ack is followed by another delivery.
            let _ = delivery.handle.ack_and_publish([invoice]);
        }
    };
    let operate = async {
        for switch in 0..3 {
            if switch > 0 {
                reverse(&sites).await;
            }
            sleep(ms(1_500)).await;
            if has_faults {
                let _ = timeout(ms(sites.source.kafka.random(100..2_000)), sites.switch()).await;
                strike(&sites, 3 * (sites.source.kafka.random(0..2) as usize));
            }
            let is_complete = |report: &mirror::PromoteReport| report.redirected != mirror::RedirectedClients::None;
            eventually(&format!("switch {switch} completes"), async || sites.switch().await.ok().filter(is_complete))
                .await;
            sites = sites.reversed();
        }
        sites
    };
    tokio::pin!(consume);
    let sites = tokio::select! {
        biased;
        () = produce => unreachable!("it does not end"),
        () = &mut consume => unreachable!("it does not end"),
        sites = operate => sites,
    };

    let check = async {
        producer.close().await?;
        let sent = sent.take();
        let is_done = async || (sites.source.values("invoices").await.len() >= sent.len()).then_some(());
        eventually("all orders are invoiced", is_done).await;
        assert_eq!(sites.source.values("orders").await, sent);
        assert_eq!(sites.source.values("invoices").await, sent);
        Ok(())
    };
    tokio::select! {
        biased;
        () = consume => unreachable!("it does not end"),
        outcome = check => outcome,
    }
}

#[test]
fn live_clients_keep_exact_totals_there_and_back() {
    run(2145, 1, |sites| switch_with_live_clients(sites, false));
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn they_also_do_when_nodes_fail_and_switches_are_killed() {
    for seed in seeds([2151, 2152, 2153, 2154]) {
        run(seed, 3, |sites| switch_with_live_clients(sites, true));
    }
}
