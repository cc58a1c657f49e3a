//! Backs up a partition's delayed events and pending redeliveries.

use std::collections::BTreeMap;

use crate::backups::partition::PartitionBackup;
use crate::error::Error;
use crate::format::manifest::Partition;
use crate::format::object::ObjectWriter;
use crate::source::export::DelayedExport;
use crate::store::paths;

impl PartitionBackup {
    pub(crate) fn has_delayed(&self) -> bool {
        self.cut.as_ref().map_or(self.pending.delayed > 0, |cut| cut.delayed.is_some())
    }

    /// Writes the delayed events. Returns a partition that has only them and the redeliveries.
    pub(crate) async fn export(&mut self) -> Result<Partition, Error> {
        let mut export = DelayedExport::new(self.reader.clone(), self.cut.as_ref().and_then(|cut| cut.delayed));
        let mut writer = ObjectWriter::default();
        let mut delayed = Vec::new();
        let needs_redeliveries = self.cut.is_none() && self.pending.retries;
        let is_needed = self.has_delayed() || needs_redeliveries;
        let mut lost_tickets = BTreeMap::new();
        while is_needed && let Some(page) = export.next_intact_page(&mut lost_tickets, needs_redeliveries).await? {
            for batch in page {
                if !writer.takes(&batch) {
                    delayed.extend(self.write(&mut writer, paths::delayed(&self.directory)).await?);
                }
                writer.push(&batch);
                (self.progress)(batch.bytes().len() as u64);
            }
        }
        delayed.extend(self.write(&mut writer, paths::delayed(&self.directory)).await?);

        if self.cut.is_none() {
            // An event that became due since the backup began is no longer among the delayed ones.
            self.end = self.end.max(export.end_offset);
        }
        let redeliveries = self.cut.as_ref().map_or(export.redeliveries, |cut| cut.redeliveries.clone());
        Ok(Partition { delayed, redeliveries, lost_tickets, ..Partition::default() })
    }
}
