//! Stores namespace quotas. `weft_cluster_routing::quota` enforces the rates.

use std::sync::Arc;

use imbl::OrdMap;
use weft_cluster_base::errors::over;
use weft_proto::internal::v1::{BytesStored, NamespaceBytes, QuotaRecord};
use weft_proto::v1::{Error, ErrorCode, Quota, Retry};

use super::apply::{CommandResult, DONE, full, invalid};
use super::limits::QUOTAS_MAX;
use super::{State, names};

impl State {
    /// The quota of a namespace, if it has one. An empty namespace stands for "default".
    pub fn quota(&self, namespace: &str) -> Option<&QuotaRecord> {
        self.quotas.get(names::namespace_or_default(namespace)).map(Arc::as_ref)
    }

    /// All quotas, by namespace.
    pub fn quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.values().filter_map(|record| record.quota.as_ref())
    }

    /// Replaces a namespace's quota. A quota whose limits are all 0 is removed.
    pub(super) fn set_quota(&mut self, quota: Option<&Quota>) -> CommandResult {
        let mut quota = quota.cloned().unwrap_or_default();
        quota.namespace = names::namespace_or_default(&quota.namespace).to_owned();
        names::check("namespace", &quota.namespace).map_err(invalid)?;
        if quota == (Quota { namespace: quota.namespace.clone(), ..Quota::default() }) {
            self.quotas.remove(&quota.namespace);
            return DONE;
        }
        let former = self.quota(&quota.namespace);
        // Usage is reported only while there is a storage quota, so the old value would become stale.
        let stored_bytes = former.filter(|_| quota.stored_bytes_max > 0).map_or(0, |record| record.stored_bytes);
        let known = former.map(|record| record.slot);
        let is_free = |slot: &u32| self.quotas.values().all(|record| record.slot != *slot);
        let slot = known.or_else(|| (0..QUOTAS_MAX as u32).find(is_free)).ok_or_else(|| full("quotas", QUOTAS_MAX))?;
        self.quotas.insert(quota.namespace.clone(), Arc::new(QuotaRecord { quota: Some(quota), slot, stored_bytes }));
        DONE
    }

    /// Records the stored bytes of the namespaces that have a storage quota.
    pub(super) fn bytes_stored(&mut self, command: &BytesStored) -> CommandResult {
        for NamespaceBytes { namespace, bytes } in &command.stored {
            let bounds = |record: &&Arc<QuotaRecord>| record.quota.as_ref().is_some_and(|it| it.stored_bytes_max > 0);
            if let Some(record) = self.quotas.get(namespace).filter(bounds) {
                let record = QuotaRecord { stored_bytes: *bytes, ..QuotaRecord::clone(record) };
                self.quotas.insert(namespace.clone(), Arc::new(record));
            }
        }
        DONE
    }

    /// Rejects a new topic if the namespace has reached its topic quota.
    pub(super) fn check_quota_of_topics(&self, namespace: &str) -> Result<(), Error> {
        let quota = self.quota(namespace).and_then(|record| record.quota.as_ref());
        let max = quota.map_or(0, |quota| quota.topics_max);
        if max == 0 || self.topic_names.get(namespace).map_or(0, OrdMap::len) < max as usize {
            return Ok(());
        }
        let message = format!(
            "namespace {namespace} has reached its topic quota of {max}; delete topics or raise the quota (`weft \
             namespace quota set`)"
        );
        // A retry cannot succeed until topics are deleted or the quota is raised.
        let refusal = over(ErrorCode::Overloaded, "quota.topics_max", max.into(), message);
        Err(Error { retry: Retry::Never.into(), ..refusal })
    }
}
