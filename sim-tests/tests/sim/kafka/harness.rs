//! Runs a scenario: starts the cluster and the clients, injects faults, waits for the group to catch up, and checks the history.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use weft_kafka_wire::ErrorCode;
use weft_kafka_wire::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use weft_kafka_wire::messages::metadata::MetadataRequest;
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::guarantees::kafka as checks;
use weft_sim::history::{History, HistoryEvent};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::kafka::client::{KafkaClient, Route};
use weft_sim::workload::kafka::groups::{GroupClients, Membership, Protocol};
use weft_sim::workload::kafka::{KafkaWorkload, PARTITIONS, PORT, TOPIC, now};

use crate::host::seeded;

/// The simulated time after which a run counts as stuck.
const RUN_MAX: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const VIOLATIONS_SHOWN_MAX: usize = 10;

/// Selects the node that a fault applies to, at the time of the fault.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Node(usize),
    /// The node that clients are directed to.
    Broker(Route),
}

/// A fault, and the time from its start to the next step.
#[derive(Clone, Copy)]
pub(super) struct Step(pub(super) Target, pub(super) fn(usize) -> Fault, pub(super) Duration);

/// Requests from the clients' host to the loop that drives the simulation.
enum Command {
    BeginFaults,
    Inject(Fault),
    Heal,
}

/// Runs the steps and the plan's own faults, for at least `plan.storm`. Returns the simulator's notes about faults and restarts.
///
/// `WEFT_SIM_LOG=weft_sim::workload::kafka=debug` logs every operation of the clients.
pub(super) fn run(plan: Plan, membership: Membership, steps: Vec<Step>) -> Vec<String> {
    run_with(Protocol::Classic, plan, membership, steps)
}

pub(super) fn run_with(protocol: Protocol, plan: Plan, membership: Membership, steps: Vec<Step>) -> Vec<String> {
    let plan = Plan { kafka_port: Some(PORT), ..plan };
    seeded(plan.seed, move || {
        let notes = History::default();
        let mut cluster = Cluster::new(&plan, notes.clone()).expect("a cluster");
        let addresses =
            cluster.controls.iter().map(|node| format!("{}:{PORT}", cluster.sim.lookup(node.name.as_str())));
        let workload = Rc::new(KafkaWorkload::new(plan.seed, addresses.collect()));
        let (commands, mut received) = mpsc::unbounded_channel();
        cluster.sim.client(CLIENTS, run_clients(workload.clone(), protocol, membership, steps, plan.storm, commands));

        let mut has_begun = false;
        let mut is_finished = false;
        while !is_finished && cluster.sim.elapsed() < RUN_MAX {
            is_finished = cluster.tick(has_begun).unwrap_or_else(|error| panic!("seed {}: {error:#}", plan.seed));
            match received.try_recv() {
                Ok(Command::BeginFaults) => {
                    cluster.begin();
                    has_begun = true;
                }
                Ok(Command::Inject(fault)) => cluster.inject(fault),
                Ok(Command::Heal) => cluster.heal(),
                Err(_) => {}
            }
        }

        let note = |entry: weft_sim::history::Entry| match entry.what {
            HistoryEvent::Fault { text } => Some(format!("{} ms: {text}", entry.at_us / 1_000)),
            _ => None,
        };
        let notes: Vec<_> = notes.entries().into_iter().filter_map(note).collect();
        let history = workload.history.borrow();
        assert!(is_finished, "seed {} is stuck at {:?}\n{notes:#?}", plan.seed, history.entries.last());
        let violations = checks::violations(&history);
        let shown = &violations[..violations.len().min(VIOLATIONS_SHOWN_MAX)];
        assert!(shown.is_empty(), "seed {}: {} violations\n{shown:#?}\n{notes:#?}", plan.seed, violations.len());
        assert!(history.logs.iter().all(|log| log.len() > 100), "seed {}: the producers made progress", plan.seed);
        notes
    })
}

async fn run_clients(
    workload: Rc<KafkaWorkload>,
    protocol: Protocol,
    membership: Membership,
    steps: Vec<Step>,
    duration_min: Duration,
    commands: mpsc::UnboundedSender<Command>,
) -> turmoil::Result {
    let command = |command| commands.send(command).expect("the simulation is running");
    create_topic(&workload).await;
    let clients = GroupClients::start(&workload, protocol, membership).await;

    let began = now();
    command(Command::BeginFaults);
    for Step(target, fault, wait) in steps {
        command(Command::Inject(fault(find_node(&workload, target).await)));
        sleep(wait).await;
    }
    sleep((began + duration_min).saturating_sub(now())).await;
    command(Command::Heal);
    clients.finish().await;
    Ok(())
}

/// Returns when every node advertises the topic and all brokers.
async fn create_topic(workload: &Rc<KafkaWorkload>) {
    let topic =
        CreatableTopic { name: TOPIC.into(), num_partitions: PARTITIONS, replication_factor: -1, ..Default::default() };
    let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
    let mut client = KafkaClient::new(workload, Route::AnyNode);
    loop {
        let code = client.call(request.clone()).await.map(|response| response.topics[0].error_code);
        if matches!(code, Some(ErrorCode::NONE | ErrorCode::TOPIC_ALREADY_EXISTS)) {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }

    let nodes = workload.addresses.len();
    let mut ready = 0;
    while ready < nodes {
        client.disconnect();
        let metadata = client.call(MetadataRequest::default()).await.unwrap_or_default();
        if metadata.brokers.len() == nodes && metadata.topics.iter().any(|topic| topic.name.as_deref() == Some(TOPIC)) {
            ready += 1;
        } else {
            ready = 0;
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn find_node(workload: &Rc<KafkaWorkload>, target: Target) -> usize {
    match target {
        Target::Node(node) => node,
        Target::Broker(route) => {
            let address = KafkaClient::new(workload, route).find_broker().await;
            workload.addresses.iter().position(|node| *node == address).expect("the advertised address is a node's")
        }
    }
}
