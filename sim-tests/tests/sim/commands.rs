//! Registry commands during leader failovers. A client whose own node stays up sees no errors.

use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

/// The number of topics, which are created sequentially.
const TOPICS: usize = 400;

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let mut one = shared.clone();
    one.servers.truncate(1);
    let client = one.connect_with_retry(0).await;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..TOPICS {
        let name = format!("t{number}");
        let made = client.topics().create(&name, 1).await;
        assert!(made.is_ok(), "{name}: {made:?}");
        tokio::time::sleep(ms(5)).await;
    }
    Ok(())
}

#[test]
fn creates_each_topic_once_through_registry_failovers() {
    for seed in seeds([191, 192, 193]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(900) });
        let faults =
            vec![kill(1_000, 1), kill(2_500, 2), kill(4_000, 3), kill(5_500, 4), kill(7_000, 1), kill(8_500, 2)];
        run_scenario(Plan { nodes: 5, ..plan(seed, ms(12_000), faults) }, client);
    }
}
