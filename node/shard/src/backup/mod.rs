//! The shard leader's part in backups and restores.

mod cut;
mod export;
mod restore;

use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{CutRequest, ExportQuery, RestoreCommand};

pub(super) use restore::store;

use super::ShardManager;

impl ShardManager {
    /// Serves a backup request that another node forwarded. Returns `None` if there is none.
    pub async fn serve_backup(
        &self,
        restore: Option<RestoreCommand>,
        export: Option<ExportQuery>,
        cut: Option<CutRequest>,
    ) -> Option<Response> {
        let response = match (restore, export) {
            (Some(command), _) => self.restore(command).await.map(Response::Restore),
            (None, Some(query)) => self.export(query).await.map(Response::Export),
            (None, None) => Box::pin(self.cut_step(cut?)).await.map(Response::Cut),
        };
        Some(response.unwrap_or_else(Response::Error))
    }
}
