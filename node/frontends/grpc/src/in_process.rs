//! gRPC requests that come from within this node: what other doors translate to gRPC is answered here as clients' requests are,
//! without a connection.

use http::Request;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{Service, service_fn};
use weft_api::reflection::GrpcChannel;
use weft_auth::Authenticator;
use weft_cluster::caller::Caller;
use weft_listener::builtin;
use weft_net::http2;

use super::proxy::GrpcProxy;

/// Answers requests to Weft's own services from `routes`, all others through `proxy`. Who asks is the `Caller` among a
/// request's extensions.
pub fn answering(routes: Routes, proxy: GrpcProxy, access: Authenticator) -> GrpcChannel {
    let routes = routes.prepare();
    GrpcChannel::new(service_fn(move |request: Request<Body>| {
        let (mut routes, proxy, access) = (routes.clone(), proxy.clone(), access.clone());
        async move {
            let path = request.uri().path().to_owned();
            let left = http2::grpc_timeout(request.headers());
            let caller = request.extensions().get().cloned().unwrap_or_else(Caller::anonymous);
            if builtin::is_own(&path) {
                if let Err(refusal) = builtin::check_known(&access, &caller, &path) {
                    return Ok(weft_api::status(refusal).into_http());
                }
                let answering = routes.call(request);
                let Ok(answer) = match left {
                    None => answering.await,
                    Some(left) => match tokio::time::timeout(left, answering).await {
                        Ok(answer) => answer,
                        Err(_) => return Ok(builtin::late().into_http()),
                    },
                };
                return Ok(builtin::explained(answer, &path));
            }
            Ok(proxy.answer(request, caller).await)
        }
    }))
}
