//! Runs a client against a simulated cluster that has Kafka listeners.

use std::rc::Rc;
use std::time::Duration;

use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::kafka::{KafkaWorkload, PORT};
pub(super) use weft_sim::workload::queries::create_topic;
use weft_sim::workload::{Phase, WorkloadContext};

use crate::host::seeded;

/// The simulated time after which a run counts as stuck.
const RUN_MAX: Duration = Duration::from_secs(180);

/// Runs `client` to its end. The plan's faults happen while the client keeps the phase at `Storm`.
pub(super) fn run<F: Future<Output = turmoil::Result> + 'static>(
    plan: Plan,
    client: impl FnOnce(WorkloadContext, Rc<KafkaWorkload>) -> F + Send + 'static,
) {
    let plan = Plan { kafka_port: Some(PORT), ..plan };
    seeded(plan.seed, move || {
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let addresses =
            cluster.controls.iter().map(|node| format!("{}:{PORT}", cluster.sim.lookup(node.name.as_str())));
        let kafka = Rc::new(KafkaWorkload::new(plan.seed, addresses.collect()));
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        cluster.sim.client(CLIENTS, client(shared.clone(), kafka));

        let mut is_storm = false;
        while !cluster.tick(is_storm).unwrap_or_else(|error| panic!("seed {}: {error:#}", plan.seed)) {
            assert!(cluster.sim.elapsed() < RUN_MAX, "seed {} is stuck: {:#?}", plan.seed, plan.faults);
            let wants_storm = *shared.phase.borrow() == Phase::Storm;
            match (is_storm, wants_storm) {
                (false, true) => cluster.begin(),
                (true, false) => cluster.heal(),
                _ => {}
            }
            is_storm = wants_storm;
        }
    });
}
