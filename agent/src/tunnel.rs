//! An open tunnel to a node, and the reasons why there is none.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use weft_host::Io;
use weft_sdk::ErrorCode;
use weft_tunnel::{TunnelRequest, TunnelResponse};

use crate::liveness::NodeActivity;

pub(crate) struct Tunnel {
    pub(crate) io: Box<dyn Io>,
    pub(crate) is_tcp_service: bool,
    pub(crate) node: Arc<NodeActivity>,
    /// Has the updates since the tunnel was opened.
    pub(crate) updates: watch::Receiver<TunnelRequest>,
}

impl Tunnel {
    /// Relays the workload's connection until it ends, or the node is lost.
    pub(crate) async fn relay(self, workload: impl AsyncRead + AsyncWrite) -> io::Result<()> {
        let node = self.node.track(self.io);
        tokio::select! {
            biased;
            ended = weft_tunnel::relay_to_node(workload, node, self.updates) => ended,
            () = self.node.lost.cancelled() => Err(io::Error::other("its node is down")),
        }
    }
}

/// The reason why there is no tunnel. The workload's bytes have not been sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelError {
    /// The destination is neither an alias nor an address of an instance.
    #[error("{0}")]
    UnknownDestination(String),
    /// Another node would respond in the same way.
    #[error("{0}")]
    Rejected(String),
    /// The token is not valid.
    #[error("{0}")]
    Unauthenticated(String),
    /// The dialled instance, or every instance of a TCP service, is down. If the service `has_instance`, another node may reach it.
    #[error("{reason}")]
    ServiceDown { reason: String, has_instance: bool },
    /// The node works, but cannot call the service. Another node may be able to.
    #[error("{0}")]
    ServiceFailed(String),
    /// Another node may work.
    #[error("{0}")]
    NodeFailed(String),
}

impl TunnelError {
    pub(crate) fn of(response: TunnelResponse) -> Option<TunnelError> {
        let error = response.error?;
        let code = error.code();
        let reason = error.message;
        Some(match (code, response.is_tcp_service) {
            (ErrorCode::UnknownService, _) => TunnelError::UnknownDestination(reason),
            (ErrorCode::NoInstance | ErrorCode::Unreachable, true) => {
                TunnelError::ServiceDown { reason, has_instance: code == ErrorCode::Unreachable }
            }
            (ErrorCode::PermissionDenied | ErrorCode::NoInstance, _) => TunnelError::Rejected(reason),
            (ErrorCode::Unauthenticated, _) => TunnelError::Unauthenticated(reason),
            (_, true) => TunnelError::ServiceFailed(reason),
            (_, false) => TunnelError::NodeFailed(reason),
        })
    }

    /// Returns whether another node would respond in the same way.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            TunnelError::UnknownDestination(_)
                | TunnelError::Rejected(_)
                | TunnelError::ServiceDown { has_instance: false, .. }
        )
    }

    /// Returns whether it concerns the caller or its destination's name, and not an outage.
    pub(crate) fn is_rejection(&self) -> bool {
        matches!(self, TunnelError::UnknownDestination(_) | TunnelError::Rejected(_) | TunnelError::Unauthenticated(_))
    }

    /// Returns whether the destination is a TCP service that has failed.
    pub(crate) fn concerns_service(&self) -> bool {
        matches!(self, TunnelError::ServiceDown { .. } | TunnelError::ServiceFailed(_))
    }
}
