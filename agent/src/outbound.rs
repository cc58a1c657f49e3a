//! Carries a connection of the workload to its destination.

use std::sync::Arc;

use weft_host::{Connection, ConnectionPermit};

use crate::nodes::{NodeDialer, TunnelError};

/// Where the connections of a listener go.
#[derive(Clone, Debug)]
pub enum Destination {
    /// To the service with this alias, or to [`OWN_API`](crate::OWN_API).
    Fixed(String),
    /// To the address that the workload dialled before it was redirected, which the listener reports as the remote one. If that is
    /// not an alias, the agent dials it directly.
    Original,
}

pub(crate) async fn relay(nodes: Arc<NodeDialer>, to: Destination, workload: Connection, permit: ConnectionPermit) {
    permit.complete_handshake();
    let destination = match &to {
        Destination::Fixed(alias) => alias.clone(),
        Destination::Original => workload.remote.to_string(),
    };
    let mut renewals = nodes.token.clone();
    renewals.mark_unchanged();

    let ended = match (Box::pin(nodes.open(&destination)).await, to) {
        (Ok((node, _)), _) => weft_tunnel::relay_to_node(workload.io, node, renewals).await,
        // After any other error, the destination may be a service whose bytes must not travel in plaintext.
        (Err(TunnelError::UnknownDestination(_)), Destination::Original) => {
            match nodes.host.connect(workload.remote).await {
                Ok(server) => weft_tunnel::relay(workload.io, server.io).await,
                Err(error) => Err(error),
            }
        }
        (Err(error), _) => {
            return tracing::warn!(destination, %error, "cannot open a tunnel; closing the workload's connection");
        }
    };
    if let Err(error) = ended {
        tracing::debug!(destination, %error, "an outbound connection failed");
    }
}
