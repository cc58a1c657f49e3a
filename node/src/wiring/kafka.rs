//! Creates the Kafka frontend and starts its listeners.

use weft_cluster_base::caller::Caller;
use weft_control::metadata::kafka_groups::KafkaLagExporter;
use weft_frontend_kafka::{KafkaBackends, KafkaListener, KafkaSockets, KafkaTls};
use weft_net::budget::MemoryBudget;

use super::NodeContext;
use super::api::AdminApi;
use super::peers::Peers;
use super::planes::DataPlanes;

/// Starts the frontend even without sockets, because a node whose Kafka listener was disabled must withdraw its
/// advertised address.
pub(super) fn start(
    context: NodeContext<'_>,
    sockets: KafkaSockets,
    tls: KafkaTls,
    memory: MemoryBudget,
    peers: &Peers,
    planes: &DataPlanes,
    api: &AdminApi,
) -> KafkaListener {
    let NodeContext { config, host, tasks, reload, stopping, name, metrics } = context;
    let backends = KafkaBackends {
        node_name: name.to_owned(),
        view: peers.view.clone(),
        sessions: planes.sessions.clone(),
        forward: planes.forward.clone(),
        topics: api.topics.clone(),
        groups: api.kafka_groups.clone(),
        access: api.access.clone(),
        host: host.clone(),
        tasks: tasks.for_clients(),
        memory,
    };
    let listener = KafkaListener::start(backends, config.kafka.clone(), sockets, tls, stopping.listeners.clone());
    listener.watch_certificate(reload.clone());
    metrics.register(|registry| listener.register(registry));

    // Any node can coordinate groups, whether or not it has a Kafka listener.
    let lag = KafkaLagExporter::new(planes.forward.clone(), Caller::node(name), config.telemetry.label_sets_max);
    metrics.register(|registry| lag.register(registry));
    tasks.for_clients().spawn("Kafka group lag", lag.run());
    listener
}
