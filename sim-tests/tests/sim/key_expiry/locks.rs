//! Clients of different nodes compete for a lock, while their nodes are cut off or crash.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use weft_sdk::Retention;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::locks::{TTL, compete};
use weft_sim::workload::{Phase, WorkloadContext};

use super::{TOPIC, assert_guarantee, create};
use crate::dead_letters::connect;
use crate::scenarios::{ms, plan, run_scenario, seeds};

const LASTS: Duration = ms(27_000);

async fn client(shared: WorkloadContext) -> turmoil::Result {
    create(&connect(&shared).await, 1, Retention::default()).await?;
    let mut competitors = Vec::new();
    for node in 0..3 {
        let store = shared.connect_pinned(node).await.key_value(TOPIC).with_ttl(TTL);
        competitors.push(compete(&shared, store, format!("holder-{node}")));
    }
    shared.begin_storm(LASTS);
    let losses: u64 = join_all(competitors).await.into_iter().sum();
    assert_guarantee(&shared);
    let holders: BTreeSet<String> = shared.history.entries().into_iter().map(|entry| entry.who).collect();
    assert!(losses > 0 && holders.iter().filter(|who| who.starts_with("holder")).count() > 1, "{losses}, {holders:?}");
    Ok(())
}

#[test]
fn a_lock_has_one_holder_through_partitions_and_crashes() {
    for seed in seeds([732, 733, 735]) {
        let cut_off = |at, node| (ms(at), Fault::Partition { side: vec![node], clients: false, lasts: ms(4_000) });
        let faults = vec![
            cut_off(1_000, 0),
            cut_off(7_000, 1),
            (ms(13_000), Fault::Pause { node: 2, lasts: ms(4_000) }),
            (ms(18_000), Fault::Delay { up_to: ms(400), lasts: ms(4_000) }),
            (ms(23_000), Fault::Kill { node: 0, away: ms(500) }),
        ];
        run_scenario(plan(seed, LASTS, faults), client);
    }
}

#[test]
fn a_lock_is_renewed_released_and_lost_when_its_key_is_deleted() {
    run_scenario(Plan::calm(734), |shared| async move {
        let store = create(&connect(&shared).await, 1, Retention::default()).await?.with_ttl(TTL);
        shared.phase.send_replace(Phase::Storm);
        let first = store.lock("leader").holder("first").acquire().await?;
        sleep(3 * TTL).await;
        assert!(first.is_held() && store.lock("leader").try_acquire().await?.is_none());
        assert_eq!(store.get("leader").await?.map(|entry| entry.event.data), Some("first".into()));
        let token = first.token();
        first.release().await?;

        let second = store.lock("leader").try_acquire().await?.expect("the lock was released");
        assert!(second.token() > token);
        store.delete("leader").await?;
        let third = store.lock("leader").acquire().await?;
        timeout(TTL, second.lost()).await?;
        second.release().await?;
        assert!(store.get("leader").await?.is_some(), "the release of a lost lock deletes nothing");
        drop(third);
        sleep(ms(200)).await;
        assert_eq!(store.get("leader").await?, None);
        Ok(())
    });
}
