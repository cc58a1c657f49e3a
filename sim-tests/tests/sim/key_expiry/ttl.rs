//! Values with a time to live, while leaders crash and messages are delayed.

use std::time::Duration;

use tokio::time::timeout;
use weft_sdk::{ErrorCode, Retention};
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::expiry::{ExpiringValues, TTL};
use weft_sim::workload::{Phase, WorkloadContext};

use super::{TOPIC, assert_guarantee};
use crate::dead_letters::connect;
use crate::scenarios::{ms, plan, random, run_scenario, seeds};

const LASTS: Duration = ms(10_000);

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = connect(&shared).await;
    let values = ExpiringValues::start(&shared, client.clone()).await?;
    shared.begin_storm(LASTS);
    values.run(&shared).await;
    assert_guarantee(&shared);
    let entries = shared.history.entries();
    assert!(entries.iter().any(|entry| matches!(entry.what, HistoryEvent::ValueRead { offset: None, .. })));
    Ok(())
}

#[test]
fn values_expire_on_time_and_once_through_failovers() {
    for seed in seeds([721, 722, 723]) {
        let faults = vec![
            (ms(500), Fault::Delay { up_to: ms(30), lasts: ms(8_000) }),
            (ms(1_900), Fault::Kill { node: 0, away: ms(600) }),
            (ms(4_000), Fault::Pause { node: 1, lasts: ms(3_500) }),
            (ms(9_500), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(1_500) }),
        ];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn values_expire_on_time_under_random_faults_and_settings() {
    for seed in seeds([1411, 1412, 1413, 1414]) {
        run_scenario(Plan { settings: Plan::of(seed).settings, ..random(seed) }, client);
    }
}

#[test]
fn values_expire_after_compaction_is_enabled_and_a_later_value_keeps_its_key() {
    run_scenario(Plan::calm(724), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let store = client.key_value(TOPIC);
        store.with_ttl(TTL).put("kept", "brief").await?;
        let kept = store.put("kept", "lasting").await?;
        let expired = store.with_ttl(TTL).put("expired", "brief").await?;
        client.topics().retention(TOPIC, Retention { compacted: Some(true), ..Retention::default() }).await?;

        let mut watch = store.watch_all().await?;
        let mut deleted = Vec::new();
        while let Ok(entry) = timeout(ms(3_000), watch.next()).await {
            deleted.extend(Some(entry?).filter(|entry| entry.is_deleted()).map(|entry| entry.key));
        }
        assert_eq!(deleted, ["expired"]);
        assert_eq!(store.get("kept").await?.map(|entry| entry.offset), Some(kept));
        let renewed = store.compare_and_set("expired", expired, "too late").await;
        assert_eq!(renewed.map_err(|error| error.code()), Err(ErrorCode::ConditionFailed));
        Ok(())
    });
}
