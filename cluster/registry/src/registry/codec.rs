//! Serialisation of the whole state, for snapshots and for followers that start.

use std::sync::Arc;

use imbl::OrdMap;
use weft_cluster_base::ids::{GroupId, InstanceId, LogPosition, Millis, NodeId, ScheduleId, ShardId, TopicId};
use weft_proto::internal::v1::{LogId, RegistryState};

use super::history::History;
use super::limits::{PARTITIONS_MAX, SHARDS_MAX};
use super::users::Users;
use super::{State, names};

/// A `RegistryState` that violates an invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("registry state: {0}")]
pub struct StateError(pub String);

impl State {
    /// Serialises the state. Each table is in key order.
    pub fn to_proto(&self) -> RegistryState {
        RegistryState {
            cluster_id: self.cluster_id,
            level: self.level,
            shards_total: self.shards_total,
            replication: self.replication,
            bootstrap_level: self.bootstrap_level,
            next_replica_id: self.next_replica_id,
            next_topic_id: self.next_topic_id,
            next_group_id: self.next_group_id,
            next_producer_id: self.next_producer_id,
            shards_version: self.shards_version,
            placement: Some(self.placement).filter(|record| *record != Default::default()),
            log_time_ms: self.log_time.0,
            nodes: records(&self.nodes),
            topics: records(&self.topics),
            producers: records(&self.producers),
            groups: records(&self.groups),
            shards: records(&self.shards),
            superseded: self.superseded.iter().map(|id| id.0).collect(),
            services: self.services_all().map(|service| service.record().clone()).collect(),
            instances: records(&self.instances),
            next_instance_id: self.next_instance_id,
            slot_tables: self.slot_tables().cloned().collect(),
            slot_epoch: self.slot_epoch,
            schedules: records(&self.schedules),
            next_schedule_id: self.next_schedule_id,
            history: self.history.to_proto(),
            last_backup_ms: self.last_backup.0,
            observers: records(&self.observers),
            schemas: records(&self.schemas),
            users: self.users.to_proto(),
            mirrors: records(&self.mirrors),
            write_mode: Some(self.write_mode).filter(|record| record.index > 0),
            write_mode_owner: self.write_mode_owner.clone(),
            redirect: self.redirect().cloned(),
            roles: records(&self.roles),
            grants: self.grants().collect(),
            tokens: records(&self.tokens),
            enforces_access: self.enforces_access,
            quotas: records(&self.quotas),
            kafka_brokers: records(&self.kafka_brokers),
            pod_agents: records(&self.pod_agents),
            answered: self.recent_outcomes.records().cloned().collect(),
            applied: self.applied.map(|at| LogId { term: at.term, index: at.index }),
        }
    }

    /// Restores a state that `to_proto` wrote.
    ///
    /// # Errors
    /// A duplicate ID or name, a dangling reference, or an invalid shard count.
    pub fn from_proto(state: RegistryState) -> Result<State, StateError> {
        let corrupt = |problem: String| Err(StateError(problem));
        let is_bootstrapped = state.cluster_id != 0;
        if is_bootstrapped && (!state.shards_total.is_power_of_two() || state.shards_total > SHARDS_MAX) {
            return corrupt(format!("{} shards, not a power of two up to {SHARDS_MAX}", state.shards_total));
        }
        if !is_bootstrapped && !state.topics.is_empty() {
            return corrupt("topics in a cluster that is not bootstrapped".into());
        }
        let mut new = State {
            cluster_id: state.cluster_id,
            level: state.level,
            shards_total: state.shards_total,
            replication: state.replication,
            bootstrap_level: state.bootstrap_level,
            next_replica_id: state.next_replica_id,
            next_topic_id: state.next_topic_id,
            next_group_id: state.next_group_id,
            next_producer_id: state.next_producer_id,
            // Older versions do not write this field.
            next_instance_id: state.next_instance_id.max(1),
            next_schedule_id: state.next_schedule_id,
            history: History::from_proto(state.history.unwrap_or_default()),
            last_backup: Millis(state.last_backup_ms),
            slot_epoch: state.slot_epoch,
            enforces_access: state.enforces_access,
            users: Users::from_proto(state.users.unwrap_or_default())?,
            mirrors: state.mirrors.into_iter().map(|mirror| (mirror.name.clone(), Arc::new(mirror))).collect(),
            write_mode: state.write_mode.unwrap_or_default(),
            write_mode_owner: state.write_mode_owner,
            redirect: state.redirect.map(Into::into),
            shards_version: state.shards_version,
            placement: state.placement.unwrap_or_default(),
            log_time: Millis(state.log_time_ms),
            applied: state.applied.map(|at| LogPosition { term: at.term, index: at.index }),
            superseded: state.superseded.into_iter().map(NodeId).collect(),
            ..State::default()
        };
        for node in state.nodes {
            if new.node(NodeId(node.id)).is_some() || new.node_by_name(&node.name).is_some() {
                return corrupt(format!("two nodes of id {} or name {:?}", NodeId(node.id), node.name));
            }
            new.put_node(node);
        }
        if new.has_release_1_node() && new.registry_voters().next().is_none() {
            new.mark_members_as_voters();
        }
        new.load_kafka_brokers(state.kafka_brokers)?;
        for topic in state.topics {
            let twice = new.topic_by_id(TopicId(topic.id)).is_some();
            if twice || new.topic(names::namespace_or_default(&topic.namespace), &topic.name).is_some() {
                return corrupt(format!("two topics of id {} or name {:?}", topic.id, topic.name));
            }
            if !(1..=PARTITIONS_MAX).contains(&topic.partitions) || topic.namespace.is_empty() {
                return corrupt(format!("topic {:?} has {} partitions", topic.name, topic.partitions));
            }
            new.put_topic(topic);
        }
        for group in state.groups {
            let topic = TopicId(group.topic);
            let twice = new.group_by_id(GroupId(group.id)).is_some() || new.group(topic, &group.name).is_some();
            if twice || new.topic_by_id(topic).is_none() {
                return corrupt(format!("group {:?} is duplicated, or has no topic", group.name));
            }
            new.put_group(group);
        }
        for schedule in state.schedules {
            let id = ScheduleId(schedule.id);
            let settings = schedule.schedule.clone().unwrap_or_default();
            let twice = new.schedule_by_id(id).is_some() || new.schedule(&settings.namespace, &settings.name).is_some();
            if twice || new.topic_by_id(TopicId(schedule.topic)).is_none() || settings.namespace.is_empty() {
                return corrupt(format!("schedule {:?} is duplicated, or has no topic", settings.name));
            }
            new.put_schedule(schedule);
        }
        for observer in state.observers {
            if new.topic_by_id(TopicId(observer.topic)).is_none() || new.put_observer(observer) {
                return corrupt("an observer is duplicated, or has no topic".into());
            }
        }
        for schema in state.schemas {
            let topic = TopicId(schema.topic);
            let twice = new.schema_of(topic).is_some();
            if twice || new.topic_by_id(topic).is_none() || schema.versions.is_empty() {
                return corrupt(format!("the schema of topic {topic} is duplicated, or has no topic, or is empty"));
            }
            new.put_schema(schema);
        }
        for role in state.roles {
            new.has_trial_roles |= role.trial;
            if new.roles.insert(role.name.clone(), Arc::new(role)).is_some() {
                return corrupt("two roles of one name".into());
            }
        }
        state.grants.into_iter().for_each(|grant| new.put_grant(grant));
        for token in state.tokens {
            if new.tokens.insert(token.id.clone(), Arc::new(token)).is_some() {
                return corrupt("two tokens of one id".into());
            }
        }
        for quota in state.quotas {
            let namespace = quota.quota.as_ref().map_or_else(String::new, |quota| quota.namespace.clone());
            if new.quotas.insert(namespace, Arc::new(quota)).is_some() {
                return corrupt("two quotas of one namespace".into());
            }
        }
        for answered in state.answered {
            if new.recent_outcomes.put(answered) {
                return corrupt("two outcomes of one command".into());
            }
        }
        for producer in state.producers {
            if new.producers.insert(producer.name.clone(), Arc::new(producer)).is_some() {
                return corrupt("two producers of one name".into());
            }
        }
        for shard in state.shards {
            let id = ShardId(shard.shard);
            if id.0 >= new.shards_total || new.shards.insert(id, Arc::new(shard)).is_some() {
                return corrupt(format!("shard {id} is duplicated, or not below the shard count"));
            }
        }
        for service in state.services {
            let namespace = service.namespace.clone();
            let name = service.name.clone();
            if new.service(&namespace, &name).is_some() || namespace.is_empty() {
                return corrupt(format!("service {namespace}/{name} is duplicated, or has no namespace"));
            }
            new.put_service(service);
        }
        for instance in state.instances {
            let id = InstanceId(instance.id);
            let address = instance.address.clone();
            let service = new.service(&instance.namespace, &instance.service);
            let twice = new.instance(id).is_some() || service.is_none_or(|it| it.instance_at(&address).is_some());
            if twice || id.0 >= new.next_instance_id {
                return corrupt(format!("instance {id} at {address} is duplicated, or has no service"));
            }
            new.insert_instance(instance);
        }
        state.pod_agents.into_iter().for_each(|agent| new.put_pod_agent(agent));
        for table in state.slot_tables {
            new.load_slot_table(table)?;
        }
        Ok(new)
    }
}

fn records<K: Ord, V: Clone>(table: &OrdMap<K, Arc<V>>) -> Vec<V> {
    table.values().map(|record| (**record).clone()).collect()
}
