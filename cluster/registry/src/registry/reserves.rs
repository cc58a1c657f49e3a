//! The limits that all namespaces share. So that one tenant cannot stop the others, a namespace that uses less than a hundredth of a
//! limit can add to a full cluster, until that is a tenth over the limit.

use prost::Message;
use weft_cluster_base::Feature;
use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::ServiceRecord;
use weft_proto::v1::Error;

use super::apply::full;
use super::{Service, State, limits};

/// A quantity whose limit applies to all namespaces together.
#[derive(Clone, Copy)]
pub(super) enum SharedLimit {
    Topics,
    Partitions,
    Groups,
    Handlers,
    Schedules,
    SchemaBytes,
    Services,
    Instances,
    Slots,
    DescriptorBytes,
    PolicyBytes,
}

impl SharedLimit {
    fn name_and_max(self) -> (&'static str, usize) {
        match self {
            SharedLimit::Topics => ("topics", limits::TOPICS_MAX),
            SharedLimit::Partitions => ("partitions", limits::PARTITIONS_TOTAL_MAX as usize),
            SharedLimit::Groups => ("groups", limits::GROUPS_MAX),
            SharedLimit::Handlers => ("handlers", limits::HANDLERS_MAX),
            SharedLimit::Schedules => ("schedules", limits::SCHEDULES_MAX),
            SharedLimit::SchemaBytes => ("schemas bytes", limits::SCHEMAS_BYTES_MAX),
            SharedLimit::Services => ("services", limits::SERVICES_MAX),
            SharedLimit::Instances => ("instances", limits::INSTANCES_MAX),
            SharedLimit::Slots => ("slots of owned services", limits::SLOTS_TOTAL_MAX as usize),
            SharedLimit::DescriptorBytes => ("bytes of descriptors", limits::DESCRIPTORS_TOTAL_BYTES_MAX),
            SharedLimit::PolicyBytes => ("bytes of policies", limits::POLICIES_TOTAL_BYTES_MAX),
        }
    }
}

pub(super) fn policy_bytes(record: &ServiceRecord) -> usize {
    record.policies.iter().map(Message::encoded_len).sum()
}

impl State {
    /// Checks that a namespace may use `added` more of a shared limit.
    pub(super) fn check_shared(&self, limit: SharedLimit, namespace: &str, added: usize) -> Result<(), Error> {
        if added == 0 {
            return Ok(());
        }
        let (name, max) = limit.name_and_max();
        let total = self.total_use(limit) + added;
        let is_allowed = total <= max
            || self.supports(Feature::TenantScopes)
                && total <= max + max / 10
                && self.namespace_use(limit, namespace) + added <= max / 100;
        if is_allowed { Ok(()) } else { Err(full(name, max)) }
    }

    fn total_use(&self, limit: SharedLimit) -> usize {
        match limit {
            SharedLimit::Topics => self.topics.len(),
            SharedLimit::Partitions => self.partitions_total as usize,
            SharedLimit::Groups => self.groups.len(),
            SharedLimit::Handlers => self.handled.len(),
            SharedLimit::Schedules => self.schedules.len(),
            SharedLimit::SchemaBytes => self.schemas_bytes,
            SharedLimit::Services => self.services_total,
            SharedLimit::Instances => self.instances.len(),
            SharedLimit::Slots | SharedLimit::DescriptorBytes | SharedLimit::PolicyBytes => {
                self.services.keys().map(|namespace| self.namespace_use(limit, namespace)).sum()
            }
        }
    }

    fn namespace_use(&self, limit: SharedLimit, namespace: &str) -> usize {
        let topics = self.topics(namespace);
        let groups = self.topics(namespace).flat_map(|topic| self.groups_of(TopicId(topic.id)));
        let services = self.services(namespace);
        match limit {
            SharedLimit::Topics => topics.count(),
            SharedLimit::Partitions => topics.map(|topic| topic.partitions as usize).sum(),
            SharedLimit::Groups => groups.count(),
            SharedLimit::Handlers => groups.filter(|group| group.handler.is_some()).count(),
            SharedLimit::Schedules => self.schedules(namespace).count(),
            SharedLimit::SchemaBytes => {
                topics.filter_map(|topic| self.schema_of(TopicId(topic.id))).map(Message::encoded_len).sum()
            }
            SharedLimit::Services => services.count(),
            SharedLimit::Instances => services.map(|service| service.instances().len()).sum(),
            SharedLimit::Slots => services.filter_map(Service::slot_settings).map(|it| it.slots as usize).sum(),
            SharedLimit::DescriptorBytes => services.map(|service| service.record().descriptors.len()).sum(),
            SharedLimit::PolicyBytes => services.map(|service| policy_bytes(service.record())).sum(),
        }
    }
}
