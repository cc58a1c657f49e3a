//! Parses the subject of a query, and describes its current state.

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::{NodeId, PartitionId, RaftGroup, ShardId, TopicId};
use weft_cluster_registry::operate;
use weft_cluster_registry::registry::{Service, names};
use weft_cluster_registry::view::{ClusterView, MemberState};
use weft_proto::internal::v1::AskDecisions;
use weft_proto::v1::{Error, ErrorCode};

use super::EventAddress;

/// Hex digits of a trace's id.
const TRACE_DIGITS: usize = 32;
/// Maximum number of instances that a service's description lists.
const INSTANCES_MAX: usize = 20;

/// The subject of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecisionQuery {
    /// The registry's own group.
    Registry,
    /// A shard.
    Shard(ShardId),
    /// A partition, as `orders/3`, and the shard that holds it.
    Partition(String, ShardId),
    /// A node.
    Node(NodeId),
    /// A service.
    Service {
        /// Its namespace.
        namespace: String,
        /// Its name.
        name: String,
    },
    /// The calls of a trace, by its id.
    Call(String),
}

impl DecisionQuery {
    /// Parses `ListDecisionsRequest.about`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if it names a whole topic, or both a node and a service. `NOT_FOUND` or `UNKNOWN_TOPIC` if
    /// nothing has that name.
    pub fn read(view: &ClusterView, namespace: &str, about: &str) -> Result<DecisionQuery, Error> {
        let namespace = names::namespace_or_default(namespace);
        let plain = ["shard:", "partition:"].iter().find_map(|kind| about.strip_prefix(*kind));
        // Decisions about an event are those about its partition.
        let about = EventAddress::read(about).map_or(plain.unwrap_or(about), |event| event.within);
        if let Some(name) = about.strip_prefix("node:") {
            return operate::named(view, name).map(DecisionQuery::Node);
        }
        if let Some(name) = about.strip_prefix("service:") {
            return service(view, namespace, name).ok_or_else(|| unknown(about));
        }
        if let Some(id) = about.strip_prefix("call:") {
            return Ok(DecisionQuery::Call(id.to_owned()));
        }
        if about.len() == TRACE_DIGITS && about.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(DecisionQuery::Call(about.to_ascii_lowercase()));
        }
        if let Ok(number) = about.parse() {
            return shard(view, ShardId(number)).map(DecisionQuery::Shard);
        }
        if let Some((topic, index)) = about.rsplit_once('/')
            && let Ok(index) = index.parse()
        {
            let shard = partition(view, namespace, topic, index)?;
            return Ok(DecisionQuery::Partition(about.to_owned(), shard));
        }
        match (view.node_named(about), service(view, namespace, about)) {
            (Some(_), Some(_)) => {
                let message = format!("{about:?} is both a node and a service: use node:{about} or service:{about}");
                Err(error(ErrorCode::InvalidArgument, message))
            }
            (Some(node), None) => Ok(DecisionQuery::Node(node)),
            (None, Some(service)) => Ok(service),
            (None, None) if about == "registry" => Ok(DecisionQuery::Registry),
            (None, None) => Err(match view.registry.topic(namespace, about) {
                Some(_) => {
                    let message = format!("{about} is a topic: specify one of its partitions, such as {about}/0");
                    error(ErrorCode::InvalidArgument, message)
                }
                None => unknown(about),
            }),
        }
    }

    /// Builds the request that is sent to each node.
    pub fn to_request(&self, view: &ClusterView, since_ms: i64) -> AskDecisions {
        let request = AskDecisions { since_ms, ..AskDecisions::default() };
        match self {
            DecisionQuery::Registry => {
                AskDecisions { group: Some(RaftGroup::REGISTRY.0), peers: ids(view.registry_voters()), ..request }
            }
            DecisionQuery::Shard(shard) | DecisionQuery::Partition(_, shard) => {
                AskDecisions { group: Some(RaftGroup::of(*shard).0), peers: ids(view.replicas_of(*shard)), ..request }
            }
            DecisionQuery::Node(node) => AskDecisions { node: node.0, ..request },
            DecisionQuery::Service { namespace, name } => {
                let service = view.registry.service(namespace, name);
                let instances = service.into_iter().flat_map(|service| view.registry.instances_of(service));
                let peers = instances.map(|instance| instance.home).collect();
                AskDecisions { namespace: namespace.clone(), service: name.clone(), peers, ..request }
            }
            DecisionQuery::Call(trace) => AskDecisions { trace: trace.clone(), ..request },
        }
    }

    /// Describes the subject's current state, in sentences.
    pub fn describe(&self, view: &ClusterView) -> Vec<String> {
        match self {
            DecisionQuery::Registry => {
                let led =
                    view.registry_leader.map_or("by nobody".to_owned(), |leader| format!("by {}", shown(view, leader)));
                vec![format!("the registry is led {led}; voters: {}", list(view, view.registry_voters()))]
            }
            DecisionQuery::Shard(shard) => of_shard(view, *shard),
            DecisionQuery::Partition(name, shard) => {
                let mut lines = vec![format!("{name} is in shard {}", shard.0)];
                lines.extend(of_shard(view, *shard));
                lines
            }
            DecisionQuery::Node(node) => of_node(view, *node),
            DecisionQuery::Service { namespace, name } => {
                view.registry.service(namespace, name).map_or_else(Vec::new, |service| of_service(view, service))
            }
            DecisionQuery::Call(_) => Vec::new(),
        }
    }
}

fn unknown(about: &str) -> Error {
    let message = format!(
        "there is no node and no service {}; specify a shard (3), a partition (orders/3), an event (orders/3/17), \
             a service, a node, `registry`, or the trace ID of a call",
        names::shown(about)
    );
    error(ErrorCode::NotFound, message)
}

fn service(view: &ClusterView, namespace: &str, name: &str) -> Option<DecisionQuery> {
    let registry = &view.registry;
    let record = registry.service(namespace, name).or_else(|| registry.service_of_grpc(namespace, name))?.record();
    Some(DecisionQuery::Service { namespace: record.namespace.clone(), name: record.name.clone() })
}

fn shard(view: &ClusterView, shard: ShardId) -> Result<ShardId, Error> {
    let total = view.registry.shards_total();
    let missing = || error(ErrorCode::NotFound, format!("there is no shard {}: the cluster has {total}", shard.0));
    (shard.0 < total).then_some(shard).ok_or_else(missing)
}

fn partition(view: &ClusterView, namespace: &str, topic: &str, index: u32) -> Result<ShardId, Error> {
    let unknown =
        || error(ErrorCode::UnknownTopic, format!("there is no topic {} in {namespace}", names::shown(topic)));
    let record = view.registry.topic(namespace, topic).ok_or_else(unknown)?;
    let shard = view.shard_of(PartitionId { topic: TopicId(record.id), index });
    shard.filter(|_| index < record.partitions).ok_or_else(|| {
        let message =
            format!("topic {topic} has no partition {index}, only 0 to {}", record.partitions.saturating_sub(1));
        error(ErrorCode::NotFound, message)
    })
}

fn ids(nodes: impl Iterator<Item = NodeId>) -> Vec<u64> {
    nodes.map(|node| node.0).collect()
}

/// Formats a node's name, with its state unless it is alive.
fn shown(view: &ClusterView, node: NodeId) -> String {
    let state = match view.members.get(&node).map(|member| member.state) {
        Some(MemberState::Suspect) => " (suspect)",
        Some(MemberState::Down) => " (down)",
        Some(MemberState::Left) => " (left)",
        None if node != view.me => " (not seen yet)",
        _ => "",
    };
    format!("{}{state}", view.name_of(node))
}

fn list(view: &ClusterView, nodes: impl Iterator<Item = NodeId>) -> String {
    let nodes: Vec<String> = nodes.map(|node| shown(view, node)).collect();
    if nodes.is_empty() { "none".to_owned() } else { nodes.join(", ") }
}

fn of_shard(view: &ClusterView, shard: ShardId) -> Vec<String> {
    let owned = match view.owners.get(&shard) {
        Some(owner) if view.usable(owner.node) => {
            format!("is owned by {} since epoch {}", view.name_of(owner.node), owner.epoch.0)
        }
        Some(owner) => format!("has no owner: the last owner, {}, is not responding", shown(view, owner.node)),
        None => "has no owner yet".to_owned(),
    };
    let mut lines = vec![
        format!("shard {} {owned}", shard.0),
        format!("its replicas are on {}", list(view, view.replicas_of(shard))),
    ];
    let target = view.registry.shard(shard).map(|row| &row.target).filter(|target| !target.is_empty());
    if let Some(target) = target {
        lines.push(format!("they are moving to {}", list(view, target.iter().map(|replica| NodeId(replica.node)))));
    }
    lines
}

fn of_node(view: &ClusterView, node: NodeId) -> Vec<String> {
    let Some(member) = operate::members(view).into_iter().find(|member| member.id == node.0) else {
        return vec![format!("{} is no longer in the cluster", view.name_of(node))];
    };
    let state = view.members.get(&node).map(|member| member.state);
    let state = match state {
        Some(MemberState::Alive) => "answers",
        Some(MemberState::Suspect) => "is suspect: nothing new is sent to it",
        Some(MemberState::Left) => "has left",
        Some(MemberState::Down) => "is down",
        None => "has not been seen yet",
    };
    let mut lines = vec![
        format!("{} {state}", member.name),
        format!("shards owned: {}, replicas: {}", member.shards_owned, member.replicas),
    ];
    if member.draining {
        lines.push("it is draining: its replicas are moving to other nodes".into());
    }
    if member.disk_full {
        lines.push("its disk is full".into());
    }
    lines
}

fn of_service(view: &ClusterView, service: &Service) -> Vec<String> {
    let instances = view.registry.instances_of(service);
    let mut lines: Vec<String> = instances
        .map(|instance| {
            let home = NodeId(instance.home);
            match (instance.healthy, view.usable(home)) {
                _ if weft_cluster_registry::registry::is_unready(instance) => {
                    format!("{} is not ready, and gets only calls to its own address", instance.address)
                }
                (_, true) if instance.is_busy => {
                    format!(
                        "{} is busy, and gets only calls that no other instance can take: {}",
                        instance.address, instance.reason
                    )
                }
                (true, true) if weft_cluster_registry::registry::is_draining(instance) => {
                    format!("{} is draining, and gets only calls that no other instance can take", instance.address)
                }
                (true, true) => {
                    format!("{} passes its health check; its home node is {}", instance.address, view.name_of(home))
                }
                (true, false) => {
                    format!(
                        "{} receives no calls: its home node {} is not responding",
                        instance.address,
                        shown(view, home)
                    )
                }
                (false, _) => format!("{} receives no calls: {}", instance.address, instance.reason),
            }
        })
        .collect();
    if lines.is_empty() {
        lines.push(format!("{} has no instance", service.record().name));
    }
    let more = lines.len().saturating_sub(INSTANCES_MAX);
    lines.truncate(INSTANCES_MAX);
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    lines.extend(
        weft_cluster_routing::ownership::describe(&view.registry, service)
            .map(|slots| weft_cluster_routing::ownership::summarize(&slots).to_string()),
    );
    lines
}
