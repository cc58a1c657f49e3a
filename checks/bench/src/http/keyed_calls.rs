//! Measures calls with an idempotency key, each of which costs two commits.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tonic::Request;
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::demo::v1::GreetRequest;
use weft_proto::demo::v1::greeter_client::GreeterClient;
use weft_sdk::Channel;

use super::calls::{SERVICE, greeters, register};
use crate::closed_loop::{LoadClient, measured};
use crate::figure::Figure;

/// Calls in flight per connection.
const CALLS_PER_CONNECTION: usize = 4;

static NEXT_KEY: AtomicU64 = AtomicU64::new(0);

/// Sends a new key with every call.
#[derive(Clone)]
struct KeyedClient(GreeterClient<Channel>);

impl LoadClient for KeyedClient {
    async fn send_request(&mut self, _: usize) -> Result<()> {
        let mut request = Request::new(GreetRequest { name: "you".into() });
        request.metadata_mut().insert("idempotency-key", NEXT_KEY.fetch_add(1, Ordering::Relaxed).into());
        self.0.greet(request).await?;
        Ok(())
    }
}

/// Measures gRPC calls to an instance in this process, through all nodes.
pub(super) async fn all(cluster: &Cluster, time: Duration) -> Result<Vec<Figure>> {
    register(cluster).await?;
    weft(&["--server", &cluster.addresses()[0], "service", "configure", SERVICE, "--idempotency-window", "1h"])?;
    let clients = async || {
        let connections = greeters(cluster).await?.into_iter().map(|caller| KeyedClient(caller.0));
        Ok(connections.flat_map(|client| vec![client; CALLS_PER_CONNECTION]).collect::<Vec<_>>())
    };
    Ok(vec![measured(cluster, "keyed call over gRPC", clients, 1, time).await?])
}
