//! The methods of `weft.v1.Backups` that require permission to administer the cluster.
//!
//! `backups.proto` describes their limits and errors.

use weft_proto::v1;
use weft_sdk::{Client, Error};

/// Makes one attempt to take a cut.
pub(crate) async fn take_cut(client: &Client, hold_ms: u32) -> Result<v1::Cut, Error> {
    let request = v1::TakeCutRequest { hold_ms };
    client.backups().call("take a cut", request, |mut rpc, request| async move { rpc.take_cut(request).await }).await
}

/// Returns one page of a shard's part of a cut.
pub(crate) async fn read_cut(client: &Client, id: u64, shard: u32, page: u32) -> Result<v1::CutPage, Error> {
    let request = v1::ReadCutRequest { id, shard, page };
    client.backups().call("read a cut", request, |mut rpc, request| async move { rpc.read_cut(request).await }).await
}

/// Returns the current state of the events that were delayed at a cut.
pub(crate) async fn ended_since_cut(
    client: &Client,
    topic: &str,
    partition: u32,
    cut: v1::CutTickets,
) -> Result<v1::PartitionExport, Error> {
    let request = v1::ExportPartitionRequest {
        topic: topic.to_owned(),
        namespace: client.namespace().to_owned(),
        partition,
        from_ticket: u64::MAX,
        since_cut: Some(cut),
    };
    client
        .backups()
        .call("export a partition", request, |mut rpc, request| async move { rpc.export_partition(request).await })
        .await
}

/// Renews a retention hold, or ends it if `release` is set.
pub(crate) async fn hold_retention(client: &Client, holder: u64, release: bool) -> Result<(), Error> {
    let request = v1::HoldRetentionRequest { holder, release };
    client
        .backups()
        .call("hold retention", request, |mut rpc, request| async move { rpc.hold_retention(request).await })
        .await
        .map(drop)
}

/// Sets the histories of an empty topic in the client's namespace.
pub(crate) async fn restore_histories(client: &Client, histories: v1::RestoreHistoriesRequest) -> Result<(), Error> {
    let request = v1::RestoreHistoriesRequest { namespace: client.namespace().to_owned(), ..histories };
    client
        .backups()
        .call("restore histories", request, |mut rpc, request| async move { rpc.restore_histories(request).await })
        .await
        .map(drop)
}

/// Creates topics with their histories, all or none.
pub(crate) async fn restore_topics(client: &Client, topics: Vec<v1::RestoredTopic>) -> Result<(), Error> {
    let request = v1::RestoreTopicsRequest { topics };
    client
        .backups()
        .call("restore topics", request, |mut rpc, request| async move { rpc.restore_topics(request).await })
        .await
        .map(drop)
}

/// Returns the hashes of all tokens, and the IDs of revoked ones.
pub(crate) async fn export_tokens(client: &Client) -> Result<v1::SavedTokens, Error> {
    let request = v1::ExportTokensRequest {};
    client
        .backups()
        .call("export tokens", request, |mut rpc, request| async move { rpc.export_tokens(request).await })
        .await
}

/// Applies revocations, and adds tokens.
pub(crate) async fn restore_tokens(client: &Client, request: v1::SavedTokens) -> Result<(), Error> {
    client
        .backups()
        .call("restore tokens", request, |mut rpc, request| async move { rpc.restore_tokens(request).await })
        .await
        .map(drop)
}

/// Records that a full backup has just been completed.
pub(crate) async fn record_backup(client: &Client) -> Result<(), Error> {
    let request = v1::RecordBackupRequest {};
    client
        .backups()
        .call("record a backup", request, |mut rpc, request| async move { rpc.record_backup(request).await })
        .await
        .map(drop)
}

/// Changes or reads a mirror.
pub(crate) async fn change_mirror(
    client: &Client,
    request: v1::ChangeMirrorRequest,
) -> Result<v1::ChangeMirrorResponse, Error> {
    client
        .backups()
        .call("change a mirror", request, |mut rpc, request| async move { rpc.change_mirror(request).await })
        .await
}

/// Writes to a partition of a mirrored topic.
pub(crate) async fn mirror_partition(
    client: &Client,
    request: v1::MirrorPartitionRequest,
) -> Result<v1::RestoreProgress, Error> {
    client
        .backups()
        .call("mirror a partition", request, |mut rpc, request| async move { rpc.mirror_partition(request).await })
        .await
}

/// Restricts or allows writes in the whole cluster.
pub(crate) async fn set_write_mode(
    client: &Client,
    mode: v1::WriteMode,
    switch: Option<&v1::SwitchId>,
) -> Result<(), Error> {
    let request = v1::SetWriteModeRequest { mode: mode.into(), switch_id: switch.cloned(), ..Default::default() };
    send_write_mode(client, request).await
}

/// Makes a cluster that a switch has sealed send its clients to the standby.
pub(crate) async fn set_redirect(client: &Client, switch: &v1::SwitchId, to: v1::ClusterRedirect) -> Result<(), Error> {
    let mode = v1::WriteMode::Sealed.into();
    let request =
        v1::SetWriteModeRequest { mode, switch_id: Some(switch.clone()), redirect: Some(to), ..Default::default() };
    send_write_mode(client, request).await
}

pub(crate) async fn send_write_mode(client: &Client, request: v1::SetWriteModeRequest) -> Result<(), Error> {
    client
        .backups()
        .call("set the write mode", request, |mut rpc, request| async move { rpc.set_write_mode(request).await })
        .await
        .map(drop)
}

/// Returns the page of named producers that follows a name.
pub(crate) async fn export_producers(client: &Client, after_name: String) -> Result<v1::NamedProducers, Error> {
    let request = v1::ExportProducersRequest { after_name };
    client
        .backups()
        .call("export producers", request, |mut rpc, request| async move { rpc.export_producers(request).await })
        .await
}

/// Stores Kafka's transactional IDs during the promotion of a switch.
pub(crate) async fn restore_transactional_ids(
    client: &Client,
    request: v1::RestoreTransactionalIdsRequest,
) -> Result<(), Error> {
    client
        .backups()
        .call("restore transactional IDs", request, |mut rpc, request| async move {
            rpc.restore_transactional_ids(request).await
        })
        .await
        .map(drop)
}
