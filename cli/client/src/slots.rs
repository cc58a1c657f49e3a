//! The key ownership part of `weft service describe`.

use serde_json::{Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cluster_routing::ownership::{OwnerSummary, summarize};
use weft_proto::v1::DescribeSlotsResponse;
use weft_sdk::{Balance, Client, Service};

/// The slots of a service, if it is owned.
pub(crate) struct SlotReport(Option<DescribeSlotsResponse>);

impl SlotReport {
    pub(crate) async fn fetch(client: &Client, service: &Service) -> Result<SlotReport, Failure> {
        if service.balance() != Balance::Owned {
            return Ok(SlotReport(None));
        }
        Ok(SlotReport(Some(client.services().slots(&service.name, None).await?)))
    }

    /// Returns null if the service is not owned.
    pub(crate) fn json(&self) -> Value {
        let Some(description) = &self.0 else { return Value::Null };
        let summary = summarize(description);
        let owner = |owner: &OwnerSummary| {
            let OwnerSummary { instance, address, slots, epoch_max } = owner;
            json!({"instance": instance, "address": address, "slots": slots, "epoch_max": epoch_max})
        };
        json!({
            "slots": description.slots_total, "serial": description.serial,
            "moving": summary.moving, "unassigned": summary.unassigned,
            "owners": Value::from_iter(summary.owners.iter().map(owner)),
        })
    }

    pub(crate) fn print(&self, output: &mut Output) -> Result<(), Failure> {
        let Some(description) = &self.0 else { return Ok(()) };
        let summary = summarize(description);
        output.line("")?;
        output.line(&summary)?;
        if summary.owners.is_empty() {
            return Ok(());
        }
        let row = |owner: &OwnerSummary| {
            let address = if owner.address.is_empty() { "(deregistered)" } else { &owner.address };
            vec![address.to_owned(), owner.slots.to_string(), owner.epoch_max.to_string()]
        };
        output.table(&["owner", "slots", "latest epoch"], summary.owners.iter().map(row).collect())
    }
}
