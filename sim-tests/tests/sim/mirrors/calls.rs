//! Keyed and queued calls across a planned switch.

use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;
use weft_proto::v1::{SetWriteModeRequest, SwitchId, WriteMode};
use weft_sdk::calls::CallState;
use weft_sdk::{ErrorCode, GroupSettings, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::durable::for_an_hour;
use weft_sim::workload::durable::service::{self, Transfer};
use weft_sim::workload::queries::eventually;

use super::switches::until_mode;
use super::{Site, Sites, run};
use crate::scenarios::ms;

/// Starts the service at the source, and makes the first copy.
async fn start_service(sites: &Sites) -> turmoil::Result {
    service::start(&sites.source.shared, for_an_hour()).await?;
    service::register(&sites.source.shared).await;
    eventually("a call succeeds", async || call(&sites.source, Transfer::new(0)).await.ok()).await;
    sites.copy().await;
    Ok(())
}

fn slow(key: u64, work_ms: u64) -> Transfer {
    Transfer { work_ms, ..Transfer::new(key) }
}

/// Makes a keyed call through a cluster's first node. Returns the number of its run.
fn call(site: &Site, transfer: Transfer) -> impl Future<Output = Result<u64, ErrorCode>> + use<> {
    let server = site.shared.servers[0].clone();
    async move {
        let response = service::call(&server, transfer, None, ms(60_000)).await;
        response.map_or(Err(ErrorCode::OutcomeUnknown), |response| response.map_err(|error| error.code()))
    }
}

async fn until_running(site: &Site, transfer: Transfer) {
    eventually("the call runs", async || (service::runs(&site.shared, transfer.key) > 0).then_some(())).await;
}

async fn begin_call(site: &Site, transfer: Transfer) -> JoinHandle<Result<u64, ErrorCode>> {
    let response = spawn_local(call(site, transfer));
    until_running(site, transfer).await;
    response
}

#[test]
fn a_switch_waits_for_running_calls_and_starts_no_others() {
    run(2061, 3, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        start_service(&sites).await?;
        let keyed = slow(1, 2_500);
        let response = begin_call(source, keyed).await;

        let meanwhile = async {
            until_mode(&sites, WriteMode::Draining).await;
            sleep(ms(100)).await;
            assert_eq!(call(source, Transfer::new(2)).await, Err(ErrorCode::NotReady));
            assert!(call(source, Transfer::new(0)).await.is_ok(), "a stored response is replayed");
            assert!(!response.is_finished(), "the call outlasts the first round");
        };
        tokio::join!(sites.switch(), meanwhile).0?;

        let run = response.await?.expect("the client gets the response");
        assert_eq!(eventually("it is replayed", async || call(standby, keyed).await.ok()).await, run);
        assert_eq!([0, 1, 2].map(|key| service::runs(&source.shared, key)), [1, 1, 0]);
        Ok(())
    });
}

#[test]
fn every_call_of_a_busy_queue_completes_once_across_a_switch() {
    run(2062, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        start_service(&sites).await?;
        let mut ids = Vec::new();
        for key in 1..=150 {
            ids.push(source.client.calls().submit_request(slow(key, 1_500).queued(key)).await?.id);
        }
        sites.switch().await?;
        assert!((1..=150).any(|key| service::runs(&source.shared, key) == 0), "some calls still wait");

        service::register(&standby.shared).await;
        for (id, key) in ids.iter().zip(1..) {
            assert_eq!(standby.client.calls().wait(id, ms(120_000)).await?.state(), CallState::Completed, "call {key}");
            assert_eq!(service::runs(&source.shared, key), 1, "call {key}");
        }
        Ok(())
    });
}

#[test]
fn a_call_that_outlasts_the_drain_cancels_the_switch() {
    run(2063, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        start_service(&sites).await?;
        let keyed = slow(1, 20_000);
        let response = begin_call(source, keyed).await;
        // Only the renewals of its claim are recent.
        sleep(ms(11_000)).await;

        let error = sites.switch().await.expect_err("the call would lose its response").to_string();
        assert!(error.contains("sim.Bank is still running") && error.contains("the source accepts writes"), "{error}");
        let run = response.await?.expect("the client gets the response");
        sites.switch().await?;
        assert_eq!(eventually("it is replayed", async || call(standby, keyed).await.ok()).await, run);
        Ok(())
    });
}

#[test]
fn the_claim_of_a_lost_node_does_not_prevent_a_switch() {
    run(2064, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        start_service(&sites).await?;
        let keyed = slow(1, 20_000);
        let response = begin_call(source, keyed).await;
        sites.inject(Fault::Kill { node: 0, away: ms(300) });
        response.await?.expect_err("its node is lost");
        eventually("the node is back", async || call(source, Transfer::new(0)).await.ok()).await;

        sites.switch().await?;
        let is_unknown = async || (call(standby, keyed).await == Err(ErrorCode::OutcomeUnknown)).then_some(());
        eventually("the standby reports an unknown outcome", is_unknown).await;
        assert_eq!(service::runs(&source.shared, 1), 1);
        Ok(())
    });
}

#[test]
fn a_call_that_starts_late_cancels_the_switch() {
    run(2065, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create("orders", 1).await?;
        source.client.groups().create("orders", "billing", StartAt::Earliest, GroupSettings::default()).await?;
        start_service(&sites).await?;
        // An unacked delivery prolongs the drain.
        source.publish("orders", "slow").await?;
        let mut consumer = source.client.subscriber("orders").group("billing").await?;
        let _delivery = consumer.next().await?;

        let late = async {
            until_mode(&sites, WriteMode::Draining).await;
            sleep(ms(1_200)).await;
            // The node then acts like one with a stale registry.
            let backups = source.client.backups();
            let reset = SetWriteModeRequest::default();
            let outcome = backups.call("reset", reset, |mut rpc, reset| async move { rpc.set_write_mode(reset).await });
            outcome.await.expect("the mode is reset");
            let drain_again = async {
                sleep(ms(200)).await;
                let mirror = sites.status().await.expect("a mirror");
                let standby_cluster_id = sites.standby.client.cluster().status().await.expect("a status").cluster_id;
                let switch_id = Some(SwitchId { standby_cluster_id, mirror: mirror.name, epoch: mirror.epoch });
                let drain = SetWriteModeRequest { mode: WriteMode::Draining.into(), switch_id, ..Default::default() };
                let outcome =
                    backups.call("drain", drain, |mut rpc, drain| async move { rpc.set_write_mode(drain).await });
                outcome.await.expect("the switch continues");
            };
            tokio::join!(call(source, slow(1, 1_500)), drain_again).0
        };
        let (outcome, response) = tokio::join!(sites.switch(), late);
        let error = outcome.expect_err("the call would lose its response").to_string();
        assert!(error.contains("sim.Bank has started during the switch"), "{error}");
        assert!(response.is_ok(), "{response:?}");
        Ok(())
    });
}
