//! Idempotency keys with opaque tokens, whose records have another key from feature level 7 on.

use tokio::time::sleep;
use weft_cluster_base::{FEATURE_LEVEL, SERVING_LEVEL_MIN};
use weft_sdk::ErrorCode;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::for_an_hour;
use super::service::{self, Transfer};
use crate::scenarios::{ms, plan, run_scenario};

async fn call(shared: &WorkloadContext, node: usize, key: u64, token: &str) -> Result<u64, ErrorCode> {
    let outcome = service::call(&shared.servers[node], Transfer::new(key), Some(token), ms(9_000)).await;
    outcome.expect("the node responds").map_err(|error| error.code())
}

async fn upgrade(shared: WorkloadContext) -> turmoil::Result {
    service::start(&shared, for_an_hour()).await?;
    service::register(&shared).await;
    let before = call(&shared, 0, 1, "first").await;
    assert!(before.is_ok(), "{before:?}");
    shared.phase.send_replace(Phase::Storm);
    sleep(ms(14_000)).await;

    for node in 0..shared.servers.len() {
        assert_eq!(call(&shared, node, 1, "first").await, before);
    }
    let after = call(&shared, 0, 2, "first").await;
    assert_eq!(call(&shared, 1, 2, "renewed").await, Err(ErrorCode::IdempotencyKeyReused));
    assert_eq!(call(&shared, 2, 2, "first").await, after);
    assert_eq!([1, 2].map(|key| service::runs(&shared, key)), [1, 1]);
    Ok(())
}

#[test]
fn keys_outlast_the_upgrade_and_a_renewed_token_then_runs_no_call() {
    let restart = |at, node| (ms(at), Fault::Version { node, feature_level: FEATURE_LEVEL });
    let faults = vec![restart(500, 0), restart(3_000, 1), restart(5_500, 2), (ms(10_000), Fault::Finalize)];
    run_scenario(Plan { feature_level: SERVING_LEVEL_MIN, ..plan(607, ms(12_000), faults) }, upgrade);
}
