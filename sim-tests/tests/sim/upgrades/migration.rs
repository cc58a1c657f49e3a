//! The migration of data directories that earlier releases wrote. `checks/compat/clusters/scenario.txt` has the commands that wrote them.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use weft_cluster_base::{FEATURE_LEVEL, SERVING_LEVEL_MIN};
use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{GetStatusRequest, ListMembersRequest};
use weft_sdk::{Ack, Client};
use weft_sim::cluster::{CLIENTS, Cluster, DATA};
use weft_sim::history::{History, HistoryEvent};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::queries::{eventually, read_all};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::host::seeded;
use crate::instances::channel;
use crate::scenarios::{ms, plan, seeds};

/// The level rises within this time after the last node has registered.
const MIGRATION_MS: u64 = 300;

/// Runs `client` on three nodes that a release left at different log positions. `level_max` selects each node's release.
fn run_on_recording<F>(plan: Plan, level: u32, level_max: [u32; 3], client: fn(WorkloadContext) -> F) -> History
where
    F: Future<Output = turmoil::Result> + 'static,
{
    seeded(plan.seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        for (control, level_max) in cluster.controls.iter().zip(level_max) {
            control.feature_level.store(level_max, Ordering::Relaxed);
            let path = format!("../checks/compat/clusters/killed-{level}/{}.tar.zst", control.name);
            let archive = zstd::Decoder::new(File::open(path).expect("a recording")).expect("it is compressed");
            for entry in tar::Archive::new(archive).entries().expect("an archive") {
                let mut entry = entry.expect("an entry");
                let mut contents = Vec::new();
                entry.read_to_end(&mut contents).expect("its contents");
                if entry.header().entry_type().is_file() {
                    let path = Path::new(DATA).join(entry.path().expect("its path"));
                    control.disk.place(&path, &contents).expect("the disk has space");
                }
            }
        }

        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history.clone());
        cluster.sim.client(CLIENTS, client(shared.clone()));
        while *shared.phase.borrow() < Phase::Storm {
            cluster.tick(false).expect("the client keeps running");
        }
        cluster.begin();
        while !cluster.tick(true).expect("the client passes") {}
        history
    })
}

/// Power losses of random nodes: one while the level rises, and one while the nodes recover from that.
fn crashes(seed: u64) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut power_loss = |from_ms: u64, within_ms: u64| {
        let set = rng.random_range(1..8);
        let nodes = (0..3).filter(|node| set >> node & 1 == 1).collect();
        (ms(from_ms + rng.random_range(0..within_ms)), Fault::PowerLoss { nodes, away: ms(200) })
    };
    plan(seed, ms(5_000), vec![power_loss(0, MIGRATION_MS), power_loss(MIGRATION_MS + 200, 2_500)])
}

async fn all_nodes_are_upgraded(server: &str) -> Option<()> {
    let mut cluster = ClusterClient::new(channel(server).await.ok()?);
    let members = cluster.list_members(ListMembersRequest::default()).await.ok()?.into_inner().members;
    (members.len() == 3 && members.iter().all(|member| member.feature_level_max == FEATURE_LEVEL)).then_some(())
}

async fn data_of(client: &Client, topic: &str) -> Vec<String> {
    let events = read_all(client, topic).await;
    events.iter().map(|(_, _, event)| String::from_utf8_lossy(&event.data).into_owned()).collect()
}

async fn finds_all_data(shared: WorkloadContext) -> turmoil::Result {
    while all_nodes_are_upgraded(&shared.servers[0]).await.is_none() {
        sleep(ms(10)).await;
    }
    shared.phase.send_replace(Phase::Storm);
    sleep(ms(4_000)).await;

    let client = shared.connect_with_retry(2).await;
    let is_whole = |status: &weft_sdk::ClusterStatus| status.shards_failures_max == 1;
    let status = eventually("all replicas are in sync", async || client.cluster().status().await.ok().filter(is_whole));
    assert_eq!(status.await.feature_level, SERVING_LEVEL_MIN, "a rollback stays possible");

    // n3 has the shortest logs.
    for shard in client.cluster().shards().await? {
        eventually("n3 leads", async || client.cluster().transfer(shard.shard, "n3").await.ok()).await;
    }
    let mut customers: Vec<_> = read_all(&client, "orders").await.into_iter().map(|(_, _, event)| event.key).collect();
    customers.sort();
    assert_eq!(customers, ["alice", "alice", "bob", "carol", "dave"]);
    assert_eq!(data_of(&client, "jobs").await, ["j0", "j1", "j2", "j3"]);
    assert_eq!(data_of(&client, "stock").await.last().map(String::as_str), Some("11"));
    assert_eq!(data_of(&client, "recreated").await[0], "second");

    client.publish("jobs", vec![weft_sdk::event("", "j4")], Ack::Committed).await?;
    let mut consumer = client.consumer(["jobs"], "workers").open().await?;
    for unacked in ["j3", "j4"] {
        let delivery = consumer.next().await?;
        assert_eq!(delivery.event.data, unacked);
        delivery.handle.ack_confirmed().await?;
    }
    Ok(())
}

#[test]
fn stopped_clusters_open_whole_although_nodes_crash_during_the_migration() {
    for seed in seeds([1300, 1310, 1320, 1330, 1340, 1350, 1360, 1370, 1380, 1390]) {
        for level in 3..SERVING_LEVEL_MIN {
            run_on_recording(crashes(seed + u64::from(level)), level, [FEATURE_LEVEL; 3], finds_all_data);
        }
    }
}

#[test]
fn an_upgraded_node_leaves_a_cluster_that_was_never_finalized() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(15_000)).await;
        let mut cluster = ClusterClient::new(channel(&shared.servers[1]).await?);
        assert_eq!(cluster.get_status(GetStatusRequest::default()).await?.into_inner().feature_level, 5);
        Ok(())
    }
    let releases = [FEATURE_LEVEL, SERVING_LEVEL_MIN, SERVING_LEVEL_MIN];
    let history = run_on_recording(Plan::calm(1301), 5, releases, client);
    let names_remedy = |text: &str| text.starts_with("n1 ended") && text.contains("weft cluster upgrade finalize");
    let entries = history.entries();
    assert!(entries.iter().any(|entry| matches!(&entry.what, HistoryEvent::Fault { text } if names_remedy(text))));
}
