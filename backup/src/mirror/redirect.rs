//! Sends the clients of a stopped source to the promoted standby.

use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{ChangeMirrorRequest, ChangeMirrorResponse, ClusterRedirect, MirrorFence, MirrorPromotion};
use weft_sdk::Client;

use super::{MirrorHandle, MirrorSource};
use crate::api;
use crate::error::Error;

/// The clients that a source sends to its standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedirectedClients {
    /// The source is Kafka, or has no redirect yet.
    None,
    /// SDKs and agents. Neither cluster has a Kafka listener.
    Weft,
    /// SDKs and agents. Only the source has a Kafka listener.
    AllButKafka,
    /// SDKs, agents and Kafka clients.
    All,
}

/// Records the standby's addresses at the source, if that is a Weft cluster. Idempotent.
///
/// The promotion must be complete. A Kafka consumer that joined its group earlier would keep it from getting its offsets.
pub(super) async fn redirect_clients(
    mirror: &MirrorHandle,
    source: &mut impl MirrorSource,
) -> Result<RedirectedClients, Error> {
    let Some(source) = source.as_weft() else { return Ok(RedirectedClients::None) };
    let broker_ids = describe(&source.client).await?.broker_ids.unwrap_or_default();
    let source_has_kafka = !broker_ids.ids.is_empty();
    let response = mirror.change(Change::AvoidBrokerIds(broker_ids)).await?;
    let status = response.mirror.unwrap_or_default();
    let redirect = response.redirect.unwrap_or_default();
    let redirected = match (redirect.kafka_brokers.is_empty(), source_has_kafka) {
        (false, _) => RedirectedClients::All,
        (true, true) => RedirectedClients::AllButKafka,
        (true, false) => RedirectedClients::Weft,
    };

    // A fence can follow a switch whose source was made writable again.
    let is_planned = status.promotion() == MirrorPromotion::Planned && status.fence() == MirrorFence::Unspecified;
    let switch = mirror.switch_id(status.epoch).await?;
    api::set_redirect(&source.client, &switch, ClusterRedirect { is_planned, ..redirect }).await?;
    Ok(redirected)
}

/// Returns the part of a response that does not depend on a mirror.
async fn describe(client: &Client) -> Result<ChangeMirrorResponse, Error> {
    Ok(api::change_mirror(client, ChangeMirrorRequest::default()).await?)
}
