//! Serves gRPC requests from other frontends of this node like those of clients, but without a connection.

use http::Request;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Service, service_fn};
use weft_api::reflection::GrpcChannel;
use weft_auth::Authenticator;
use weft_cluster_base::caller::Caller;
use weft_listener::builtin;
use weft_net::http2;

use super::proxy::GrpcProxy;

/// Returns a channel that serves Weft's own services from `routes` and all others through `proxy`. Each request carries its `Caller`
/// in its extensions.
pub fn channel(routes: Routes, proxy: GrpcProxy, access: Authenticator) -> GrpcChannel {
    let routes = routes.prepare();
    GrpcChannel::new(service_fn(move |request: Request<Body>| {
        let mut routes = routes.clone();
        let proxy = proxy.clone();
        let access = access.clone();
        async move {
            let path = request.uri().path().to_owned();
            let timeout = http2::grpc_timeout(request.headers());
            let caller = request.extensions().get().cloned().unwrap_or_else(Caller::anonymous);
            if builtin::is_builtin_path(&path) {
                if let Err(error) = builtin::check_known(&access, &caller, &path) {
                    return Ok(weft_api::status(error).into_http());
                }
                let pending = routes.call(request);
                let Ok(response) = match timeout {
                    None => pending.await,
                    Some(timeout) => match tokio::time::timeout(timeout, pending).await {
                        Ok(response) => response,
                        Err(_) => return Ok(builtin::deadline_exceeded().into_http()),
                    },
                };
                return Ok(builtin::clarify_error(response, &path));
            }
            Ok(proxy.handle_in_process(request, caller).await)
        }
    }))
}
