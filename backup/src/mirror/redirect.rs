//! Sends the clients of a stopped source to the promoted standby.

use weft_proto::v1::{ChangeMirrorRequest, ClusterRedirect, MirrorFence, MirrorPromotion};

use super::{MirrorHandle, MirrorSource};
use crate::{Error, api};

/// Records the standby's addresses at a Weft source, and returns whether both clusters support that. Idempotent.
///
/// The promotion must be complete. A Kafka consumer that joined its group earlier would keep it from getting its offsets.
pub(super) async fn redirect_clients(mirror: &MirrorHandle, source: &mut impl MirrorSource) -> Result<bool, Error> {
    let Some(source) = source.as_weft() else { return Ok(false) };
    let request = ChangeMirrorRequest { name: mirror.name.clone(), ..ChangeMirrorRequest::default() };
    let response = api::change_mirror(&mirror.client, request).await?;
    let (Some(status), Some(redirect), true) = (response.mirror, response.redirect, source.supports_redirects()) else {
        return Ok(false);
    };

    // A fence can follow a switch whose source was made writable again.
    let is_planned = status.promotion() == MirrorPromotion::Planned && status.fence() == MirrorFence::Unspecified;
    let switch = mirror.switch_id(status.epoch).await?;
    api::set_redirect(&source.client, &switch, ClusterRedirect { is_planned, ..redirect }).await?;
    Ok(true)
}
