//! The access mode is the cluster's: a node without `[access]` settings takes it from the registry when it starts.

use tokio::time::{Instant, sleep};
use weft_sdk::{Client, Connector, Error, ErrorCode, StartAt};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext, dial};

use super::{TOPIC, publish};
use crate::dead_letters::connect;
use crate::scenarios::{ms, plan, run_scenario};

/// Reads an event through one node, without credentials.
async fn read_anonymously(shared: &WorkloadContext, node: usize) -> Result<(), Error> {
    let builder = Client::builder().servers([&shared.servers[node]]).connector(Connector::new(dial));
    let visitor = builder.timeout(ms(200)).connect().await?;
    visitor.subscriber(TOPIC).start(StartAt::Earliest).observe().await?.next().await.map(drop)
}

#[test]
fn a_node_with_default_settings_never_opens_a_secured_cluster() {
    for (seed, edges) in [(11_401, 1), (11_402, 0)] {
        let faults = vec![(ms(200), Fault::Join { node: 3 })];
        let joining =
            Plan { nodes: 4, late: 1, edges, enforces_access: true, unconfigured: 1, ..plan(seed, ms(4_000), faults) };
        run_scenario(joining, |shared| async move {
            let admin = connect(&shared).await;
            admin.topics().create(TOPIC, 1).await?;
            publish(&admin, "secret").await?;
            shared.phase.send_replace(Phase::Storm);

            let until = Instant::now() + ms(4_000);
            while Instant::now() < until {
                assert!(read_anonymously(&shared, 3).await.is_err(), "the new node serves an anonymous client");
                sleep(ms(20)).await;
            }
            let through_new_node = shared.connect_pinned(3).await;
            through_new_node.access().roles().await?;
            let denial = read_anonymously(&shared, 3).await.err();
            assert_eq!(denial.map(|error| error.code()), Some(ErrorCode::Unauthenticated));
            Ok(())
        });
    }
}

#[test]
fn an_administrator_opens_the_cluster_for_the_nodes_that_start_later() {
    let faults = vec![(ms(0), Fault::Kill { node: 2, away: ms(500) })];
    let mixed = Plan { enforces_access: true, unconfigured: 2, ..plan(11_403, ms(8_000), faults) };
    run_scenario(mixed, |shared| async move {
        let admin = connect(&shared).await;
        admin.topics().create(TOPIC, 1).await?;
        publish(&admin, "secret").await?;
        admin.access().set_enforced(false).await?;
        sleep(ms(1_000)).await;
        for node in 0..3 {
            let denial = read_anonymously(&shared, node).await.err();
            assert_eq!(denial.map(|error| error.code()), Some(ErrorCode::Unauthenticated), "node {node}");
        }

        shared.phase.send_replace(Phase::Storm);
        sleep(ms(7_000)).await;
        read_anonymously(&shared, 2).await?;
        assert!(read_anonymously(&shared, 1).await.is_err(), "a running node has changed its mode");
        Ok(())
    });
}
