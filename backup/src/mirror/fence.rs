//! Makes the source of an unplanned promotion read-only as soon as it can be reached, if the promotion has asked for that.

use std::time::Duration;

use tokio::time::sleep;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{MirrorFence, MirrorPhase};

use super::redirect::redirect_clients;
use super::{MirrorHandle, MirrorSource};
use crate::callbacks::WaitNotice;
use crate::error::Error;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Returns once the mirror has no pending fence. All failures are retried.
pub(super) async fn complete(mirror: &MirrorHandle, source: &mut impl MirrorSource, on_notice: &WaitNotice) {
    let mut reported = String::new();
    while let Err(error) = Box::pin(attempt(mirror, source, on_notice)).await {
        let problem = format!("the source is not fenced yet: {error}");
        if problem != reported {
            on_notice(&problem);
            reported = problem;
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn attempt(mirror: &MirrorHandle, source: &mut impl MirrorSource, on_notice: &WaitNotice) -> Result<(), Error> {
    let status = mirror.status().await?.unwrap_or_default();
    if status.fence() != MirrorFence::Pending {
        return Ok(());
    }
    // The source's address may belong to its replacement by now.
    let identity = source.identity().await?;
    if identity != status.source {
        return Err(Error::Refused(format!("its address belongs to {identity}, not to {}", status.source)));
    }
    source.fence(&mirror.switch_id(status.epoch).await?).await?;
    while mirror.status().await?.is_some_and(|status| status.phase() == MirrorPhase::Promoting) {
        sleep(RETRY_PAUSE).await;
    }
    redirect_clients(mirror, source).await?;
    mirror.change(Change::ConfirmFence(true)).await?;
    on_notice("the source is fenced, and stays read-only");
    Ok(())
}
