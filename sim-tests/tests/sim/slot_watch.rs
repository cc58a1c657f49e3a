//! The SDK's watch of an instance's slots, through a handoff and the loss of the node that it is connected to.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use turmoil::net::TcpListener;
use weft_proto::v1::{Balance, ConfigureServiceRequest};
use weft_sdk::ownership::{SlotChange, SlotWatch};
use weft_sim::cluster::CLIENTS;
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const SERVICE: &str = "sim.Watched";

/// Starts an instance that only passes health checks, registers it at `node`, and returns its address.
async fn start_instance(shared: &WorkloadContext, node: usize, port: u16) -> anyhow::Result<String> {
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), port)).await?;
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let address = format!("{}:{port}", turmoil::lookup(CLIENTS));
    let client = shared.connect_pinned(node).await;
    let registration = client.services().instance(SERVICE, &address).ttl(Duration::ZERO);
    while registration.register_once().await.is_err() {
        sleep(ms(100)).await;
    }
    Ok(address)
}

async fn next_change(watch: &mut SlotWatch) -> anyhow::Result<SlotChange> {
    Ok(timeout(ms(30_000), watch.next()).await??)
}

async fn watch_slots(shared: WorkloadContext) -> turmoil::Result {
    let address = start_instance(&shared, 0, 50_061).await?;
    let client = shared.connect_with_retry(0).await;
    let mut watch = client.services().watch_slots(SERVICE, &address);
    let balance = Balance::Owned.into();
    client
        .services()
        .update(ConfigureServiceRequest { service: SERVICE.into(), balance, ..Default::default() })
        .await?;
    let first = next_change(&mut watch).await?;
    assert_eq!((first.gained.len(), first.lost.len()), (256, 0));

    start_instance(&shared, 1, 50_062).await?;
    let handoff = next_change(&mut watch).await?;
    assert_eq!((handoff.gained.len(), handoff.lost.len()), (0, 128));
    let kept: Vec<_> = watch.owned().collect();

    // Node 0 is both the instance's home and the watch's node.
    shared.phase.send_replace(Phase::Storm);
    let failover = next_change(&mut watch).await?;
    assert_eq!(failover.lost, kept);
    assert_eq!(failover.gained.len(), kept.len());
    assert!(failover.gained.iter().zip(&kept).all(|(new, old)| new.slot == old.slot && new.epoch > old.epoch));

    client.services().deregister(SERVICE, &address).await?;
    assert_eq!(next_change(&mut watch).await?.lost, failover.gained);
    Ok(())
}

#[test]
fn instance_keeps_its_slots_under_new_epochs_when_its_home_node_dies() {
    for seed in seeds([351]) {
        run_scenario(plan(seed, ms(1_000), vec![(ms(500), Fault::Kill { node: 0, away: ms(20_000) })]), watch_slots);
    }
}
