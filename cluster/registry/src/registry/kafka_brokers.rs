//! The broker IDs and addresses by which Kafka clients know the nodes.
//!
//! An ID belongs to a node's name, so it survives restarts and the replacement of the data directory. An address belongs to one
//! start of the node, so a node that restarts without a Kafka listener is no longer advertised.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_cluster_base::errors::error;
use weft_cluster_base::ids::NodeId;
use weft_proto::internal::v1::{AnnounceKafkaBroker, KafkaBrokerRecord};
use weft_proto::v1::ErrorCode;

use super::apply::{CommandResult, DONE, failed_precondition, invalid};
use super::codec::StateError;
use super::limits::NODES_MAX;
use super::{State, names};

impl State {
    /// Returns a node's broker ID, if a node of its name has ever had a Kafka listener.
    pub fn kafka_broker_id(&self, node: NodeId) -> Option<u32> {
        Some(self.kafka_brokers.get(&self.node(node)?.name)?.id)
    }

    /// Returns a node's broker record, if its current start has a Kafka listener.
    pub fn kafka_broker(&self, node: NodeId) -> Option<&KafkaBrokerRecord> {
        let node = self.node(node)?;
        let broker = self.kafka_brokers.get(&node.name)?;
        (broker.node == node.id && broker.generation == node.generation).then_some(broker.as_ref())
    }

    /// Returns the IDs of all brokers, including those that are down.
    pub fn kafka_broker_ids(&self) -> impl Iterator<Item = u32> {
        self.kafka_brokers.values().map(|broker| broker.id)
    }

    /// Gives a new ID to each broker that has one of another cluster's, as long as there are free ones.
    pub(super) fn avoid_kafka_broker_ids(&mut self, others: &[u32]) -> CommandResult {
        let others = BTreeSet::from_iter(others.iter().copied());
        let own = BTreeSet::from_iter(self.kafka_broker_ids());
        let free = (1..).take(NODES_MAX).filter(|id| !others.contains(id) && !own.contains(id));
        let colliding = Vec::from_iter(self.kafka_brokers.values().filter(|it| others.contains(&it.id)).cloned());
        for (broker, id) in colliding.into_iter().zip(free) {
            let record = KafkaBrokerRecord { id, ..KafkaBrokerRecord::clone(&broker) };
            self.kafka_brokers.insert(record.node_name.clone(), Arc::new(record));
        }
        DONE
    }

    pub(super) fn announce_kafka_broker(&mut self, command: &AnnounceKafkaBroker) -> CommandResult {
        names::check_address(&command.address).map_err(invalid)?;
        let node_id = NodeId(command.node);
        let Some(node) = self.node(node_id) else {
            return Err(error(ErrorCode::NotFound, format!("there is no node with ID {node_id}")));
        };
        if node.generation != command.generation {
            return Err(failed_precondition(format!(
                "start {} of node {:?} is not its registered start, which is {}",
                command.generation, node.name, node.generation
            )));
        }

        let record = KafkaBrokerRecord {
            id: self.kafka_broker_id(node_id).unwrap_or_else(|| self.unused_kafka_broker_id()),
            node_name: node.name.clone(),
            node: command.node,
            generation: command.generation,
            address: command.address.clone(),
        };
        self.kafka_brokers.insert(record.node_name.clone(), Arc::new(record));
        DONE
    }

    fn unused_kafka_broker_id(&self) -> u32 {
        let used: BTreeSet<u32> = self.kafka_broker_ids().collect();
        let mut id = 1;
        while used.contains(&id) {
            id += 1;
        }
        id
    }

    /// Loads the records of a snapshot. The nodes must be loaded first.
    pub(super) fn load_kafka_brokers(&mut self, brokers: Vec<KafkaBrokerRecord>) -> Result<(), StateError> {
        let mut ids = BTreeSet::new();
        for broker in brokers {
            let is_valid = (1..=NODES_MAX).contains(&(broker.id as usize))
                && ids.insert(broker.id)
                && self.node_by_name(&broker.node_name).is_some()
                && !self.kafka_brokers.contains_key(&broker.node_name);
            if !is_valid {
                return Err(StateError(format!("Kafka broker {} is invalid, a duplicate, or of no node", broker.id)));
            }
            self.kafka_brokers.insert(broker.node_name.clone(), Arc::new(broker));
        }
        Ok(())
    }
}
