//! Zone outages, the control of moves, and nodes that fall out of step with the registry.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Instant, sleep};
use weft_proto::v1::access_client::AccessClient;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{ListTokensRequest, PublishRequest};
use weft_sdk::{Ack, Client, ErrorCode, PlacementSettings};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::dead_letters::{connect, eventually};
use super::instances::channel;
use super::scenarios::{ms, plan, run_scenario, run_scenario_then, settings};

async fn publish(client: &Client, key: u32, bytes: usize) -> Result<(), weft_sdk::Error> {
    client
        .publish("data", vec![weft_sdk::event(key.to_string(), vec![7; bytes])], Ack::Committed)
        .await?
        .remove(0)
        .map(drop)
}

/// Stores 64 KiB per event, and waits until the log has been purged and the sizes reported.
async fn fill(client: &Client, events: u32) -> turmoil::Result {
    client.topics().create("data", 32).await?;
    for key in 0..events {
        publish(client, key, 64 << 10).await?;
    }
    sleep(ms(5_000)).await;
    Ok(())
}

fn with_short_logs(seed: u64, faults: Vec<(std::time::Duration, Fault)>) -> Plan {
    Plan {
        settings: settings(&[("raft.entries_kept", "1"), ("storage.segment_bytes", "1 MiB")]),
        ..plan(seed, ms(60_000), faults)
    }
}

#[test]
fn shards_stay_underreplicated_rather_than_fill_a_disk() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let client = shared.connect_pinned(0).await;
        fill(&client, 96).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(14_000)).await;

        let status = client.cluster().status().await?;
        assert!(status.problems.iter().any(|it| it.starts_with("no node can take a new replica")), "{status:?}");
        assert!(client.cluster().members().await?.iter().all(|member| !member.disk_full));
        for key in 0..16 {
            publish(&client, key, 1_000).await?;
        }
        Ok(())
    }
    let mut faults = vec![(ms(1_000), Fault::Kill { node: 2, away: ms(60_000) })];
    faults.extend([0, 1, 3, 4].map(|node| (ms(0), Fault::FullDisk { node, free_bytes: 2 << 20, lasts: ms(60_000) })));
    run_scenario(Plan { nodes: 5, shards: 8, forget_after: ms(3_000), ..with_short_logs(7401, faults) }, client);
}

/// Each move ends before the new node has measured its disk again, and the next ones are planned from that report.
#[test]
fn quick_moves_stop_at_four_fifths_of_a_disk() {
    /// The space above `storage.free_bytes_min` and the journal.
    const USABLE_BYTES: u64 = 7 << 20;

    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let client = shared.connect_pinned(1).await;
        let cluster = client.cluster();
        fill(&client, 192).await?;
        cluster.replace("n1", "n4").await?;
        shared.phase.send_replace(Phase::Storm);

        let is_stuck =
            async || cluster.status().await.ok()?.moves.filter(|it| it.blocked > 0 && it.active + it.waiting == 0);
        eventually("n4 takes no more replicas", is_stuck).await;
        sleep(ms(4_000)).await;
        let shards = cluster.shards().await?;
        let on_n4 = shards.iter().filter(|shard| shard.replicas.iter().chain(&shard.moving).any(|node| node == "n4"));
        let bytes: u64 = on_n4.map(|shard| shard.bytes).sum();
        assert!((USABLE_BYTES / 2..=USABLE_BYTES * 4 / 5).contains(&bytes), "{bytes} bytes: {shards:?}");
        Ok(())
    }
    let free_bytes = USABLE_BYTES + (1 << 20) + (768 << 10);
    let faults =
        vec![(ms(0), Fault::FullDisk { node: 3, free_bytes, lasts: ms(60_000) }), (ms(0), Fault::Join { node: 3 })];
    run_scenario(Plan { nodes: 4, late: 1, shards: 8, ..with_short_logs(7408, faults) }, client);
}

#[test]
fn a_move_keeps_to_its_rate_and_can_be_cancelled_or_sped_up() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let rate = |rate| PlacementSettings { move_bytes_per_second: Some(rate), ..PlacementSettings::default() };
        let client = connect(&shared).await;
        let cluster = client.cluster();
        shared.phase.send_replace(Phase::Storm);
        fill(&client, 48).await?;
        let before = cluster.shards().await?.remove(0).replicas;
        let (from, to) = if before.contains(&"n1".to_owned()) { ("n1", "n4") } else { ("n4", "n1") };
        let moved = async || cluster.shards().await.ok()?.pop().filter(|shard| shard.moving.is_empty());

        cluster.configure_placement(rate(100 << 10)).await?;
        cluster.drain(from).await?;
        sleep(ms(10_000)).await;
        let moves = cluster.status().await?.moves.expect("the move is in progress");
        assert!(
            (1_900 << 10..2_800 << 10).contains(&moves.bytes_left) && (19..60).contains(&moves.seconds_left),
            "{moves:?}"
        );
        cluster.undrain(from).await?;
        assert_eq!(eventually("the move is cancelled", async || moved().await).await.replicas, before);

        assert_eq!(cluster.move_replica(0, "n2", to).await.map_err(|it| it.code()), Err(ErrorCode::FailedPrecondition));
        cluster.configure_placement(rate(1)).await?;
        cluster.move_replica(0, from, to).await?;
        sleep(ms(4_000)).await;
        assert!(moved().await.is_none());
        cluster.configure_placement(rate(0)).await?;
        let lifted = Instant::now();
        let shard = eventually("the move is complete", async || moved().await).await;
        assert!(
            lifted.elapsed() < ms(8_000) && shard.replicas.contains(&to.to_owned()) && shard.pinned == [to],
            "{shard:?}"
        );
        Ok(())
    }
    run_scenario(Plan { nodes: 4, shards: 1, ..with_short_logs(7402, Vec::new()) }, client);
}

#[test]
fn the_cluster_stays_healthy_while_a_new_node_receives_its_share() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let rate = |rate| PlacementSettings { move_bytes_per_second: Some(rate), ..PlacementSettings::default() };
        connect(&shared).await;
        let client = shared.connect_pinned(0).await;
        let cluster = client.cluster();
        fill(&client, 48).await?;
        cluster.configure_placement(rate(10 << 10)).await?;
        shared.phase.send_replace(Phase::Storm);

        eventually("a move begins", async || cluster.status().await.ok()?.moves).await;
        for _ in 0..20 {
            let status = cluster.status().await?;
            assert!(status.healthy && status.replicas_behind == 0 && status.moves.is_some(), "{status:?}");
            sleep(ms(200)).await;
        }
        for node in ["n1", "n2", "n3", "n4"] {
            assert!(cluster.check_stop(node).await?.safe, "{node}");
        }

        // n3 is killed. The new node has no vote yet, so it cannot stand in.
        let check =
            eventually("n2 is needed", async || cluster.check_stop("n2").await.ok().filter(|it| !it.safe)).await;
        assert!(check.is_temporary && check.reasons.iter().all(|reason| reason.contains("n3")), "{check:?}");
        eventually("n2 is safe to stop", async || cluster.check_stop("n2").await.ok().filter(|it| it.safe)).await;
        assert!(cluster.status().await?.moves.is_some());
        Ok(())
    }
    let faults = vec![(ms(0), Fault::Join { node: 3 }), (ms(9_000), Fault::Kill { node: 2, away: ms(2_000) })];
    run_scenario(Plan { nodes: 4, late: 1, shards: 4, ..with_short_logs(7406, faults) }, client);
}

#[test]
fn every_shard_has_an_owner_while_replicas_and_leaders_move() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let mut clusters = Vec::new();
        for node in 0..3 {
            clusters.push(shared.connect_pinned(node).await.cluster());
        }
        sleep(ms(5_000)).await;
        shared.phase.send_replace(Phase::Storm);

        let mut has_moved = false;
        for _ in 0..1_000 {
            for cluster in &clusters {
                let status = cluster.status().await?;
                assert_eq!(status.shards_owned, status.shards_total, "{status:?}");
                has_moved |= status.moves.is_some();
            }
        }
        let shards = clusters[0].shards().await?;
        assert!(has_moved && shards.iter().any(|shard| shard.owner == "n4"), "{shards:?}");
        Ok(())
    }
    let faults = vec![(ms(0), Fault::Join { node: 3 })];
    run_scenario(Plan { nodes: 4, late: 1, shards: 8, ..with_short_logs(7408, faults) }, client);
}

#[test]
fn a_rebuilt_cluster_is_unhealthy_until_its_zone_has_replicas_again() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let cluster = shared.connect_pinned(0).await.cluster();
        shared.phase.send_replace(Phase::Storm);
        let is_rebuilt = async || {
            let status = cluster.status().await.ok()?;
            let tolerated = status.shards_failures_max.min(status.registry_failures_max);
            (status.members_alive == 3 && tolerated == 1).then_some(status)
        };
        sleep(ms(3_000)).await;
        let status = eventually("the replicas of n3 are rebuilt", is_rebuilt).await;
        assert!(
            status.problems.concat().contains("is down, and 2 shards and the registry would not survive"),
            "{status:?}"
        );
        assert!(cluster.check_stop("n1").await?.safe);

        eventually("the cluster is healthy", async || cluster.status().await.ok().filter(|it| it.healthy)).await;
        assert!(cluster.shards().await?.iter().all(|shard| shard.replicas.contains(&"n3".to_owned())));
        Ok(())
    }
    let faults = vec![(ms(2_000), Fault::Kill { node: 2, away: ms(12_000) })];
    run_scenario(Plan { nodes: 4, shards: 2, forget_after: ms(2_000), ..plan(7407, ms(60_000), faults) }, client);
}

#[test]
fn a_cluster_that_began_with_one_node_survives_its_loss() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let first = connect(&shared).await;
        fill(&first, 8).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(15_500)).await;

        let client = shared.connect_pinned(1).await;
        publish(&client, 0, 1).await?;
        let partitions = client.topics().describe("data").await?.partitions;
        assert_eq!(partitions.iter().filter_map(|partition| partition.end_offset).sum::<u64>(), 9);
        Ok(())
    }
    let faults = vec![
        (ms(0), Fault::Join { node: 1 }),
        (ms(0), Fault::Join { node: 2 }),
        (ms(12_000), Fault::Kill { node: 0, away: ms(60_000) }),
    ];
    run_scenario(Plan { late: 2, ..with_short_logs(7403, faults) }, client);
}

/// Four nodes join three voters. The last one loses its links with the voters, but still reaches most nodes.
#[test]
fn a_node_with_a_stale_registry_sends_clients_away_until_it_has_caught_up() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        connect(&shared).await;
        let client = shared.connect_pinned(0).await;
        client.topics().create("data", 1).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(6_000)).await;
        client.topics().create("later", 1).await?;
        sleep(ms(20_000)).await;

        let stale = shared.connect_pinned(6).await;
        let problems = stale.cluster().status().await?.problems;
        assert!(problems.iter().any(|it| it.starts_with("n7 receives no updates of the registry")), "{problems:?}");
        // The SDK would retry until the node has caught up.
        let mut events = EventsClient::new(channel(&shared.servers[6]).await?);
        let request =
            PublishRequest { topic: "data".into(), events: vec![weft_sdk::event("k", "v")], ..Default::default() };
        let error = events.publish(request).await.expect_err("n7 is isolated");
        assert!(error.to_string().contains("reconnect to another node"), "{error}");
        eventually("n7 serves again", async || publish(&stale, 0, 1).await.ok()).await;
        Ok(())
    }
    let mut faults: Vec<_> = (3..7).map(|node| (ms(0), Fault::Join { node })).collect();
    faults.extend((0..3).map(|voter| (ms(5_000), Fault::Cut { nodes: [voter, 6], lasts: ms(35_000) })));
    let settings = settings(&[("raft.registry_voters_max", "3")]);
    let plan = crate::scenarios::without_relays(plan(7404, ms(60_000), faults));
    run_scenario(Plan { nodes: 7, late: 4, shards: 1, settings, ..plan }, client);
}

/// Like the previous scenario. The last node never learns of the revocation.
#[test]
fn a_node_with_a_stale_registry_rejects_a_revoked_token() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let admin = shared.connect_with_retry(0).await;
        eventually("the role is granted", async || admin.access().grant("admin", "bob").await.ok()).await;
        let made = admin.access().create_token("bob", Vec::new(), None).await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(4_000)).await;
        let access = AccessClient::new(channel(&shared.servers[6]).await?);
        let list = async || {
            let mut request = tonic::Request::new(ListTokensRequest::default());
            let bearer = format!("Bearer {}", made.text).parse().expect("a token is ASCII");
            request.metadata_mut().insert("authorization", bearer);
            access.clone().list_tokens(request).await
        };
        list().await?;

        sleep(ms(2_000)).await;
        admin.access().revoke_token(&made.token.clone().unwrap_or_default().id, false).await?;
        sleep(ms(20_000)).await;
        let error = list().await.expect_err("n7 is stale");
        assert!(error.message().contains("registry is stale"), "{error}");
        let is_revoked = async || list().await.err().filter(|error| error.code() == tonic::Code::Unauthenticated);
        eventually("n7 learns of the revocation", is_revoked).await;
        Ok(())
    }
    let mut faults: Vec<_> = (3..7).map(|node| (ms(0), Fault::Join { node })).collect();
    faults.extend((0..3).map(|voter| (ms(5_000), Fault::Cut { nodes: [voter, 6], lasts: ms(35_000) })));
    let settings = settings(&[("raft.registry_voters_max", "3")]);
    let plan = crate::scenarios::without_relays(Plan { enforces_access: true, ..plan(7409, ms(60_000), faults) });
    run_scenario(Plan { nodes: 7, late: 4, shards: 1, settings, ..plan }, client);
}

/// n4 is too old for the cluster. It is restarted while the registry has no quorum to reject it.
#[test]
fn a_rejected_node_forgets_the_cluster_id_of_an_earlier_start() {
    static CLUSTER_ID: AtomicU64 = AtomicU64::new(0);

    async fn client(shared: WorkloadContext) -> turmoil::Result {
        CLUSTER_ID.store(connect(&shared).await.cluster().status().await?.cluster_id, Ordering::Relaxed);
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(30_000)).await;
        Ok(())
    }
    let faults = vec![
        (ms(0), Fault::Version { node: 3, feature_level: weft_cluster_base::SERVING_LEVEL_MIN }),
        (ms(0), Fault::PowerLoss { nodes: vec![1, 2], away: ms(3_000) }),
        (ms(100), Fault::Join { node: 3 }),
        (ms(2_000), Fault::Kill { node: 3, away: ms(100) }),
    ];
    run_scenario_then(Plan { nodes: 4, late: 1, shards: 1, ..plan(7405, ms(60_000), faults) }, client, |cluster| {
        let mut id = Vec::new();
        prost::encoding::encode_varint(CLUSTER_ID.load(Ordering::Relaxed), &mut id);
        let has_id = |node: usize| {
            let identity = cluster.controls[node].disk.contents("/data/FORMAT".as_ref()).expect("a data directory");
            identity.windows(id.len()).any(|bytes| bytes == id)
        };
        assert_eq!((cluster.is_broken(3), has_id(0), has_id(3)), (true, true, false));
    });
}
