//! Names the public API that release 5 added to the Rust SDK. The files of earlier releases name the rest.

#![allow(dead_code)]

use std::future::ready;
use std::time::Duration;

use weft_proto::v1::{SuggestRolesRequest, SuggestedRoles};
use weft_sdk::calls::{FailedCall, QueuedCall};
use weft_sdk::*;

async fn failed_calls(calls: calls::Calls) -> Result<(Vec<FailedCall>, QueuedCall), Error> {
    Ok((calls.list_failed("").await?, calls.redrive("").await?))
}

async fn placement(client: Client, _: MoveProgress) -> Result<PlacementSettings, Error> {
    let () = client.cluster().move_replica(0u32, "", "").await?;
    client.cluster().configure_placement(PlacementSettings::default()).await
}

async fn operations(client: Client) -> Result<SuggestedRoles, Error> {
    let () = client.topics().accept_loss("", 0u32, 0u64..=1).await?;
    let _: weft_proto::v1::RestoreProgress = client
        .backups()
        .call("", weft_proto::v1::MirrorPartitionRequest::default(), |mut api, request| async move {
            api.mirror_partition(request).await
        })
        .await?;
    client.traffic().suggest_roles(SuggestRolesRequest::default()).await
}

async fn connection(connector: Connector, token: Token) -> std::io::Result<(Box<dyn Io>, Token)> {
    Ok((connector.open("").await?, token.refreshed(Duration::ZERO)))
}

async fn deletions(delivery: Delivery) -> Result<(), HandlerError> {
    route_deletions(|_: Delivery| ready(Ok(())), |_: Delivery| ready(Ok(())))(delivery).await
}
