//! The `weft.v1.Backups` service: the operations that `weft backup` needs in addition to the rest of the API.

use tonic::{Request, Response};
use weft_api::{caller, status};
use weft_control::metadata::backups::BackupAdmin;
use weft_proto::v1;
use weft_proto::v1::backups_server::{self, BackupsServer};

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Backups`. Cheap to clone.
#[derive(Clone)]
pub struct BackupsService(BackupAdmin);

impl BackupsService {
    /// Creates the service over its backend.
    pub fn new(backups: BackupAdmin) -> BackupsService {
        BackupsService(backups)
    }

    /// Returns the gRPC service, which accepts requests of up to `message_bytes_max` bytes.
    pub fn service(&self, message_bytes_max: usize) -> BackupsServer<BackupsService> {
        BackupsServer::new(self.clone()).max_decoding_message_size(message_bytes_max)
    }
}

#[tonic::async_trait]
impl backups_server::Backups for BackupsService {
    async fn export_partition(&self, request: Request<v1::ExportPartitionRequest>) -> RpcResult<v1::PartitionExport> {
        self.0.export_partition(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn take_cut(&self, request: Request<v1::TakeCutRequest>) -> RpcResult<v1::Cut> {
        self.0.take_cut(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn read_cut(&self, request: Request<v1::ReadCutRequest>) -> RpcResult<v1::CutPage> {
        self.0.read_cut(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn hold_retention(&self, request: Request<v1::HoldRetentionRequest>) -> RpcResult<v1::HoldRetentionResponse> {
        self.0.hold_retention(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn restore_histories(
        &self,
        request: Request<v1::RestoreHistoriesRequest>,
    ) -> RpcResult<v1::RestoreHistoriesResponse> {
        self.0.restore_histories(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn export_tokens(&self, request: Request<v1::ExportTokensRequest>) -> RpcResult<v1::SavedTokens> {
        self.0.export_tokens(&caller(&request)).await.map(Response::new).map_err(status)
    }

    async fn restore_tokens(&self, request: Request<v1::SavedTokens>) -> RpcResult<v1::RestoreTokensResponse> {
        self.0.restore_tokens(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn record_backup(&self, request: Request<v1::RecordBackupRequest>) -> RpcResult<v1::RecordBackupResponse> {
        self.0.record_backup(&caller(&request)).await.map(Response::new).map_err(status)
    }

    async fn change_mirror(&self, request: Request<v1::ChangeMirrorRequest>) -> RpcResult<v1::ChangeMirrorResponse> {
        self.0.change_mirror(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn mirror_partition(&self, request: Request<v1::MirrorPartitionRequest>) -> RpcResult<v1::RestoreProgress> {
        self.0.mirror_partition(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn set_write_mode(&self, request: Request<v1::SetWriteModeRequest>) -> RpcResult<v1::SetWriteModeResponse> {
        self.0.set_write_mode(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn export_producers(&self, request: Request<v1::ExportProducersRequest>) -> RpcResult<v1::NamedProducers> {
        self.0.export_producers(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn restore_transactional_ids(
        &self,
        request: Request<v1::RestoreTransactionalIdsRequest>,
    ) -> RpcResult<v1::RestoreTransactionalIdsResponse> {
        let caller = caller(&request);
        self.0.restore_transactional_ids(&caller, request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn restore_topics(&self, request: Request<v1::RestoreTopicsRequest>) -> RpcResult<v1::RestoreTopicsResponse> {
        self.0.restore_topics(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn restore_topic(&self, request: Request<v1::RestoreTopicRequest>) -> RpcResult<v1::RestoreTopicResponse> {
        self.0.restore_topic(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn restore_partition(&self, request: Request<v1::RestorePartitionRequest>) -> RpcResult<v1::RestoreProgress> {
        self.0.restore_partition(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }
}
