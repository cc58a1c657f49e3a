//! The `[[quotas]]` entries of a file: at most one for each namespace.

use weft_cluster_registry::registry::State;
use weft_declarative::syntax::{Number, Size};
use weft_declarative::{Entries, Fields, Section, write_section};
use weft_proto::internal::v1::SetQuota;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::v1::{Error, Quota};

use super::resource::{PlanContext, Resource};

/// A quota without its namespace. A limit of 0 means unlimited.
#[derive(Clone, Default, PartialEq)]
pub(super) struct QuotaEntry(Quota);

impl Section for QuotaEntry {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        let quota = &mut self.0;
        fields.field("topics_max", &mut quota.topics_max, &Number);
        fields.field("publish_bytes_per_second", &mut quota.publish_bytes_per_second, &Size);
        fields.field("calls_per_second", &mut quota.calls_per_second, &Number);
        fields.field("connections_max", &mut quota.connections_max, &Number);
        fields.field("stored_bytes_max", &mut quota.stored_bytes_max, &Size);
    }
}

impl Resource for QuotaEntry {
    fn name(&self) -> String {
        String::new()
    }

    fn stored(&self, registry: &State, namespace: &str) -> Option<Entries> {
        export(registry, namespace).pop()
    }

    fn commands(&self, context: &mut PlanContext<'_>) -> Result<Vec<Command>, Error> {
        let quota = Quota { namespace: context.namespace.to_owned(), ..self.0.clone() };
        Ok(vec![Command::SetQuota(SetQuota { quota: Some(quota) })])
    }
}

pub(super) fn export(registry: &State, namespace: &str) -> Vec<Entries> {
    let quota = registry.quota(namespace).and_then(|record| record.quota.clone());
    quota.map(|quota| write_section(&QuotaEntry(quota))).into_iter().collect()
}
