//! The check of a node's release when the client connects.
//!
//! An older node ignores the fields that it does not know. It would store a trial role as a real one, and send webhooks unsigned.

use weft_proto::v1::cluster_client::ClusterClient;
use weft_proto::v1::{GetStatusRequest, GetVersionRequest};

use crate::error::{Error, ErrorCode};
use crate::token::Channel;

/// The feature level of release 0.6.0. No earlier node can run at it, so the level also proves the release.
const FEATURE_LEVEL_MIN: u32 = 6;

/// Whether a client rejects clusters that are too old.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseCheck {
    Enforced,
    Skipped,
}

impl ReleaseCheck {
    /// Returns the reason not to use the node at `address`, if there is one.
    ///
    /// # Errors
    ///
    /// The status of a failed request.
    pub(crate) async fn rejection(
        self,
        cluster: &mut ClusterClient<Channel>,
        address: &str,
    ) -> Result<Option<Error>, tonic::Status> {
        if self == ReleaseCheck::Skipped {
            return Ok(None);
        }
        let node = cluster.get_version(GetVersionRequest {}).await?.into_inner();
        match node.feature_level {
            FEATURE_LEVEL_MIN.. => Ok(None),
            0 => {
                // The node has not learned its cluster's level. This request fails with what it is waiting for.
                cluster.get_status(GetStatusRequest {}).await?;
                Ok(Some(Error::Unreachable(format!("{address}: the node is starting").into())))
            }
            level => {
                let message = format!(
                    "node {address} runs release {} at feature level {level}, but this client needs level {FEATURE_LEVEL_MIN}: \
                     upgrade all nodes to 0.6.0, then run `weft cluster upgrade finalize`",
                    node.version
                );
                Ok(Some(Error::refused(ErrorCode::FeatureLevel, message)))
            }
        }
    }
}
