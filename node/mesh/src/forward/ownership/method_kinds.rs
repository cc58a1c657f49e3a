//! Recognises a streaming call before its response begins. Such a call may never respond, so it must be cancelled with its client.

use std::sync::OnceLock;

use tokio::sync::{mpsc, oneshot};
use weft_proto::internal::v1::CallProtocol;

use crate::CallProxy;
use crate::call::protocol::{Head, Protocol};

/// The number of queries that can wait for their answers.
const QUERIES_MAX: usize = 64;

/// A query whether a gRPC method streams its response.
pub struct MethodKindQuery {
    /// The service's namespace.
    pub namespace: String,
    /// The method's path, such as `/shop.Cart/Watch`.
    pub path: String,
    /// Receives true if the method is known to stream.
    pub is_stream: oneshot::Sender<bool>,
}

#[derive(Default)]
pub(crate) struct MethodKinds(OnceLock<mpsc::Sender<MethodKindQuery>>);

impl MethodKinds {
    /// Resolves only if the request's response is known to be a stream.
    pub(super) async fn until_known_stream(&self, namespace: &str, head: &impl Head) {
        let is_stream = match head.protocol() {
            CallProtocol::Http => {
                head.header("accept") == Some(b"text/event-stream") || head.header("upgrade").is_some()
            }
            CallProtocol::Unspecified => self.query(namespace, head.path()).await == Some(true),
            CallProtocol::Thrift => false,
        };
        if !is_stream {
            std::future::pending::<()>().await;
        }
    }

    async fn query(&self, namespace: &str, path: &str) -> Option<bool> {
        let (is_stream, response) = oneshot::channel();
        self.0.get()?.send(MethodKindQuery { namespace: namespace.into(), path: path.into(), is_stream }).await.ok()?;
        response.await.ok()
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Returns the queries for whoever has the services' descriptors. Only the first caller receives any.
    pub fn method_kind_queries(&self) -> mpsc::Receiver<MethodKindQuery> {
        let (sender, queries) = mpsc::channel(QUERIES_MAX);
        self.router.method_kinds.0.get_or_init(|| sender);
        queries
    }
}
