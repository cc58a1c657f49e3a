//! A paused disk delays the writes that need it, and nothing else.

use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_proto::v1::{Balance, ConfigureServiceRequest};
use weft_sdk::{Ack, Client};
use weft_sim::cluster::INSTANCES;
use weft_sim::history::HistoryEvent;
use weft_sim::plan::Fault;
use weft_sim::workload::calls::{self, Call, Caller, Outcome, SERVICE};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "orders";
/// Enough keys to reach every partition, and the slots of both instances.
const KEYS: u64 = 8;
/// Longer than a node may lack entries of the registry.
const LONG_PAUSE: Duration = ms(20_000);
/// Each node's pause: its start and its duration. One of them hits the registry's leader.
const PAUSES: [(Duration, Duration); 3] = [(ms(0), LONG_PAUSE), (ms(32_000), ms(6_000)), (ms(50_000), ms(6_000))];

/// Creates a topic, and a service whose calls need leases from the registry. Returns a client for each node.
async fn set_up(shared: &WorkloadContext) -> turmoil::Result<Vec<Client>> {
    let admin = connect(shared).await;
    admin.topics().create(TOPIC, 4).await?;
    let service = SERVICE.into();
    let owned = ConfigureServiceRequest { service, create: true, balance: Balance::Owned.into(), ..Default::default() };
    admin.services().update(owned).await?;

    let mut clients = Vec::new();
    for node in 0..shared.servers.len() {
        clients.push(shared.connect_pinned(node).await);
    }
    for (client, host) in clients.iter().zip(INSTANCES) {
        let address = format!("{}:{}", turmoil::lookup(host), calls::PORT);
        client.services().instance(SERVICE, &address).ttl(Duration::ZERO).register_once().await?;
    }
    publish(&admin, 10).await?;
    sleep(ms(6_000)).await;
    Ok(clients)
}

async fn publish(client: &Client, bytes: usize) -> turmoil::Result {
    let producer = client.producer(TOPIC).open().await?;
    let mut receipts = Vec::new();
    for key in 0..KEYS {
        receipts.push(producer.send(weft_sdk::event(key.to_string(), vec![b'x'; bytes])).await?);
    }
    try_join_all(receipts).await?;
    Ok(())
}

/// Asserts that every node proxies calls and serves reads of the registry without delay, until `end`.
async fn assert_served(shared: &WorkloadContext, clients: &[Client], end: Instant) -> turmoil::Result {
    let callers = try_join_all(shared.servers.iter().map(|server| Caller::connect(server))).await?;
    for key in (0..KEYS).cycle() {
        for (node, (caller, client)) in callers.iter().zip(clients).enumerate() {
            let outcome = caller.call(Call { key: Some(key), timeout: Some(ms(500)), ..Call::default() }).await;
            assert!(
                matches!(outcome, Outcome::Answered(_)),
                "node {node}, {:?} early: {outcome:?}",
                end - Instant::now()
            );
            timeout(ms(3_000), client.topics().describe(TOPIC)).await??;
        }
        if Instant::now() >= end {
            break;
        }
        sleep(ms(200)).await;
    }
    Ok(())
}

/// Returns how many disks a node's status lists as stalled.
async fn stalled_disks(client: &Client) -> turmoil::Result<usize> {
    let status = client.cluster().status().await?;
    Ok(status.problems.iter().filter(|problem| problem.contains("is not completing writes")).count())
}

async fn assert_recovers(shared: &WorkloadContext, client: &Client) {
    eventually("the cluster is healthy", async || client.cluster().status().await.ok().filter(|it| it.healthy)).await;
    let entries = shared.history.entries();
    let exit =
        entries.iter().find(|entry| matches!(&entry.what, HistoryEvent::Fault { text } if text.contains("ended")));
    assert!(exit.is_none(), "{exit:?}");
}

#[test]
fn calls_and_reads_continue_while_all_disks_are_paused() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let clients = set_up(&shared).await?;
        shared.phase.send_replace(Phase::Storm);
        let end = Instant::now() + LONG_PAUSE;
        sleep(ms(100)).await;

        // These writes leave the registry and the shards waiting for their disks.
        let writes = async {
            let topics = clients[0].topics();
            let event = vec![weft_sdk::event("k", "during")];
            let _ = tokio::join!(topics.create("late", 1), clients[1].publish(TOPIC, event, Ack::Committed));
            Ok(())
        };
        let reads = async {
            sleep_until(end - ms(2_000)).await;
            for client in &clients {
                assert_eq!(stalled_disks(client).await?, 3);
                // Only an isolated node rejects a subscriber.
                client.subscriber(TOPIC).observe().await?;
            }
            Ok(())
        };
        tokio::try_join!(writes, reads, assert_served(&shared, &clients, end + ms(2_000)))?;

        timeout(ms(2_000), publish(&clients[2], 10)).await??;
        assert_recovers(&shared, &clients[0]).await;
        Ok(())
    }
    for seed in seeds([8101, 8102, 8103]) {
        let faults = (0..3).map(|node| (ms(0), Fault::HungDisk { node, lasts: LONG_PAUSE })).collect();
        run_scenario(plan(seed, ms(60_000), faults), client);
    }
}

#[test]
fn a_node_with_a_paused_disk_steps_down_and_keeps_serving() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let clients = set_up(&shared).await?;
        shared.phase.send_replace(Phase::Storm);
        let start = Instant::now();
        for (node, (at, lasts)) in PAUSES.into_iter().enumerate() {
            sleep_until(start + at + ms(100)).await;
            let end = start + at + lasts;
            let paused = &clients[node];
            let other = &clients[(node + 1) % 3];
            let writes = async {
                timeout(ms(3_000), other.topics().create(&format!("late{node}"), 1)).await??;
                // More than a leader can apply without writing its segments.
                for _ in 0..3 {
                    timeout(ms(3_000), publish(other, 50_000)).await??;
                }

                sleep_until(end - ms(1_500)).await;
                let topic = paused.topics().describe(TOPIC).await?;
                assert!(topic.partitions.iter().all(|it| it.owner != format!("n{}", node + 1)), "{topic:?}");
                assert_eq!(stalled_disks(paused).await?, 1);
                timeout(ms(500), paused.topics().create(&format!("later{node}"), 1)).await??;
                timeout(ms(500), publish(paused, 10)).await?
            };
            tokio::try_join!(writes, assert_served(&shared, &clients, end))?;
            assert_recovers(&shared, other).await;
        }
        Ok(())
    }
    for seed in seeds([8111, 8112, 8113]) {
        let faults = (0..).zip(PAUSES).map(|(node, (at, lasts))| (at, Fault::HungDisk { node, lasts })).collect();
        run_scenario(plan(seed, ms(60_000), faults), client);
    }
}

#[test]
fn a_paused_disk_in_an_idle_cluster_makes_other_nodes_unsafe_to_stop() {
    const PAUSED_AT: Duration = ms(15_000);
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        let paused = Instant::now() + PAUSED_AT;
        sleep_until(paused - ms(500)).await;
        assert!(client.cluster().check_stop("n2").await?.safe);

        sleep_until(paused + ms(3_000)).await;
        assert!(!client.cluster().check_stop("n2").await?.safe);
        assert_eq!(stalled_disks(&client).await?, 1);
        assert_recovers(&shared, &client).await;
        Ok(())
    }
    run_scenario(plan(8121, ms(40_000), vec![(PAUSED_AT, Fault::HungDisk { node: 2, lasts: ms(5_000) })]), client);
}
