//! An operator's mistakes leave exactly one cluster writable, and are not reported as successes.

use tokio::time::timeout;
use weft_backup::mirror::{self, MirrorOptions, WeftSource};
use weft_kafka_wire::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use weft_proto::v1::{Permission, Role, WriteMode};
use weft_sdk::kafka_groups::KafkaGroupOffset;
use weft_sim::workload::kafka::transactions::client::Broker;
use weft_sim::workload::queries::eventually;

use super::{Sites, SourceProtocol, options, plan, run, run_plan, run_with_each_protocol};
use crate::scenarios::ms;

async fn switch_orders(sites: &Sites) -> turmoil::Result {
    sites.source.client.topics().create("orders", 1).await?;
    sites.source.publish("orders", "first").await?;
    sites.switch().await?;
    Ok(())
}

async fn assert_only_the_standby_is_writable(sites: &Sites) -> turmoil::Result {
    assert_eq!(sites.source.client.cluster().status().await?.write_mode(), WriteMode::Sealed);
    sites.standby.publish("orders", "later").await?;
    Ok(())
}

/// Returns the error with which a new mirror stops, after checking that it has not changed its target.
async fn refusal(sites: &Sites) -> String {
    let target = &sites.standby.client;
    let state = async || {
        let mirrors = target.cluster().status().await.expect("a status").mirrors.len();
        (mirrors, target.access().roles().await.expect("the roles"))
    };
    let before = state().await;
    let outcome = timeout(ms(5_000), sites.follow()).await.expect("the mirror stops").expect("it does not panic");
    assert_eq!(state().await, before);
    outcome.expect_err("it is refused").to_string()
}

#[test]
fn exchanged_clusters_do_not_change_production() {
    run(2087, 1, |sites| async move {
        sites.copy().await;
        let role = Role { name: "tester".into(), allows: vec![Permission::Subscribe.into()], ..Role::default() };
        sites.standby.client.access().set_role(role).await?;

        let sites = sites.reversed();
        let error = refusal(&sites).await;
        assert!(error.contains("exchange --server and --from"), "{error}");
        Ok(())
    });
}

#[test]
fn a_new_mirror_needs_consent_to_write_beside_other_topics() {
    run(2088, 1, |sites| async move {
        sites.standby.client.topics().create("orders", 1).await?;
        let error = refusal(&sites).await;
        assert!(error.contains("default/orders") && error.contains("--allow-own-topics"), "{error}");

        sites.copy_beside_own_topics().await;
        sites.switch().await?;
        Ok(())
    });
}

#[test]
fn a_mistaken_name_leaves_no_second_mirror() {
    run_with_each_protocol(2089, |sites| async move {
        let standby = &sites.standby.client;
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;

        let other = MirrorOptions { name: "other".into(), ..options() };
        let outcome = match sites.protocol {
            SourceProtocol::Weft => Box::pin(mirror::switch(standby, &mut sites.weft_source(), &other)).await,
            SourceProtocol::Kafka => Box::pin(mirror::switch(standby, &mut sites.kafka_source(), &other)).await,
        };
        let error = outcome.expect_err("the source has a mirror").to_string();
        assert!(error.contains("pass --name default"), "{error}");
        assert_eq!(standby.cluster().status().await?.mirrors.len(), 1);
        Ok(())
    });
}

#[test]
fn another_mirror_cannot_reopen_a_retired_source() {
    run(2081, 1, |sites| async move {
        switch_orders(&sites).await?;
        let standby = &sites.standby.client;
        let other = MirrorOptions { name: "other".into(), allows_own_topics: true, ..options() };
        let mut source = sites.weft_source();
        Box::pin(mirror::switch(standby, &mut source, &other)).await.expect_err("the source is retired");
        assert_only_the_standby_is_writable(&sites).await?;

        let following = timeout(ms(2_000), Box::pin(mirror::run(standby, &mut source, &other))).await;
        following.expect_err("it keeps reporting that the topic exists");
        let error = Box::pin(mirror::cancel(standby, &mut source, &other)).await.expect_err("it has no switch");
        assert!(error.to_string().contains("by mirror default"), "{error}");
        assert_only_the_standby_is_writable(&sites).await
    });
}

#[test]
fn a_switch_into_the_source_of_another_switch_stops_nothing() {
    run_plan(plan(2082, 1, 2), |sites| async move {
        switch_orders(&sites).await?;
        let mut other = WeftSource::new(sites.others[0].client.clone(), &[], options().on_notice);
        let error =
            Box::pin(mirror::switch(&sites.source.client, &mut other, &options())).await.expect_err("it is sealed");
        assert!(error.to_string().contains("the standby is read-only"), "{error}");
        assert_eq!(sites.others[0].client.cluster().status().await?.write_mode(), WriteMode::Unspecified);
        assert_only_the_standby_is_writable(&sites).await
    });
}

#[test]
fn a_standby_is_not_the_source_of_a_switch() {
    run_plan(plan(2086, 1, 2), |sites| async move {
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        let mut copy = WeftSource::new(sites.standby.client.clone(), &[], options().on_notice);
        let outcome = Box::pin(mirror::switch(&sites.others[0].client, &mut copy, &options())).await;
        let error = outcome.expect_err("the origin is writable").to_string();
        assert!(error.contains("is itself a copy"), "{error}");
        Ok(())
    });
}

#[test]
fn a_repeated_switch_succeeds_only_with_the_same_source_and_topics() {
    run(2083, 1, |sites| async move {
        let switch = async |client: &weft_sdk::Client, excluded: &[String]| {
            let mut source = WeftSource::new(client.clone(), excluded, options().on_notice);
            Box::pin(mirror::switch(&sites.standby.client, &mut source, &options())).await
        };
        for topic in ["orders", "payments"] {
            sites.source.client.topics().create(topic, 1).await?;
        }
        for _ in 0..2 {
            switch(&sites.source.client, &["payments".into()]).await?;
        }

        for (source, cause) in [(&sites.source, "lacks topic default/payments"), (&sites.standby, "its source was")] {
            let error = switch(&source.client, &[]).await.expect_err("nothing is copied");
            assert!(error.to_string().contains(cause), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_repeated_switch_fails_once_kafka_has_received_more_records() {
    run(2078, 1, |sites| async move {
        let sites = Sites { protocol: SourceProtocol::Kafka, ..sites };
        switch_orders(&sites).await?;
        sites.standby.publish("orders", "own").await?;
        sites.switch().await?;

        for case in ["as many as the standby", "more than the standby"] {
            sites.source.publish("orders", case).await?;
            let error = sites.switch().await.expect_err(case).to_string();
            assert!(error.contains("received records in partition 0 of topic default/orders"), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_trial_commit_that_the_source_cannot_replace_fails_a_switch() {
    run(2079, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let committed = |topic: &str| vec![KafkaGroupOffset { topic: topic.into(), offset: 1, ..Default::default() }];
        for topic in ["orders", "refunds"] {
            source.client.topics().create(topic, 1).await?;
            source.publish(topic, "first").await?;
        }
        source.client.kafka_groups().set_offsets("billing", committed("orders")).await?;
        sites.copy().await;
        standby.client.kafka_groups().set_offsets("billing", committed("refunds")).await?;

        let error = sites.switch().await.expect_err("the group would skip a refund").to_string();
        assert!(error.contains("default/refunds that only the standby has"), "{error}");
        standby.client.kafka_groups().delete("billing").await?;
        let counts = sites.switch().await?.counts.expect("it promotes");
        assert_eq!((counts.topics, counts.groups, counts.kafka_groups), (2, 0, 1));
        Ok(())
    });
}

#[test]
fn a_switch_after_a_rehearsed_promotion_fails() {
    run(2084, 1, |sites| async move {
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        sites.promote(false).await?;

        let error = sites.switch().await.expect_err("nothing is copied");
        assert!(error.to_string().contains("did not stop the source"), "{error}");
        sites.source.publish("orders", "later").await?;
        Ok(())
    });
}

#[test]
fn a_trial_consumer_on_the_standby_makes_its_group_skip_nothing() {
    run_with_each_protocol(2090, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        let committed = |offset| vec![KafkaGroupOffset { topic: "orders".into(), offset, ..Default::default() }];
        source.client.topics().create("orders", 1).await?;
        for order in ["processed", "waiting"] {
            source.publish("orders", order).await?;
        }
        source.client.kafka_groups().set_offsets("billing", committed(1)).await?;
        sites.copy().await;
        standby.client.kafka_groups().set_offsets("billing", committed(2)).await?;

        sites.switch().await?;
        assert_eq!(standby.client.kafka_groups().describe("billing").await?.offsets[0].offset, 1);
        Ok(())
    });
}

#[test]
fn a_kafka_consumer_on_the_standby_fails_a_switch_before_it_stops_the_source() {
    run(2085, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create("orders", 1).await?;
        source.publish("orders", "first").await?;
        let committed = KafkaGroupOffset { topic: "orders".into(), offset: 1, ..KafkaGroupOffset::default() };
        source.client.kafka_groups().set_offsets("billing", vec![committed]).await?;
        sites.copy().await;

        let join = JoinGroupRequest {
            group_id: "billing".into(),
            session_timeout_ms: 15_000,
            rebalance_timeout_ms: 15_000,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), ..Default::default() }],
            ..JoinGroupRequest::default()
        };
        Broker::new(&standby.kafka).call(3, &join, |response| response.error_code).await.expect("it joins");
        let error = sites.switch().await.expect_err("the group cannot be restored").to_string();
        assert!(error.contains("has members on the standby") && error.contains("the source accepts writes"), "{error}");
        source.publish("orders", "second").await?;

        eventually("the member's session ends", async || sites.switch().await.ok()).await;
        assert_eq!(standby.client.kafka_groups().describe("billing").await?.offsets[0].offset, 1);
        Ok(())
    });
}
