//! Encodes HTTP request headers for links. Responses use the same encoding as gRPC.

use http::{Method, Uri};
use weft_cluster_base::caller::Trace;
use weft_net::http1::RawTarget;
use weft_proto::internal::v1::{CallHeader, CallProtocol};

use crate::call::protocol::{Fields, Head};

/// The name of the first header.
const METHOD: &[u8] = b":method";
/// The name of the optional second header, which holds the [`RawTarget`].
const TARGET: &[u8] = b":target";

/// The request line and headers of an HTTP request. The target is a path, and `host` is a header.
#[derive(Debug)]
pub struct HttpRequest(pub http::Request<()>);

impl Head for HttpRequest {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        let method = (METHOD, self.0.method().as_str().as_bytes());
        let target = self.0.extensions().get::<RawTarget>().map(|target| (TARGET, &target.0[..]));
        let headers = self.0.headers().iter().map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()));
        let path = self.0.uri().path_and_query().map_or("/", |path| path.as_str());
        Fields { path, authority: "", status: 0, headers: std::iter::once(method).chain(target).chain(headers) }
    }

    fn is_connection(&self) -> bool {
        self.0.method() == http::Method::CONNECT
            && self.0.extensions().get::<crate::protocols::tcp::ConnectOptions>().is_some()
    }

    fn traced(&self, trace: &Trace) -> Option<Self> {
        self.0.traced(trace).map(HttpRequest)
    }

    fn protocol(&self) -> CallProtocol {
        CallProtocol::Http
    }

    fn read(mut fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        if fields.headers.first().is_none_or(|first| first.name != METHOD) {
            return Err("the first header is not :method".into());
        }
        let method = Method::from_bytes(&fields.headers.remove(0).value).map_err(|error| format!("method: {error}"))?;
        let path = Uri::try_from(fields.path).map_err(|error| format!("invalid path: {error}"))?;
        let mut request = http::Request::new(());
        if fields.headers.first().is_some_and(|second| second.name == TARGET) {
            request.extensions_mut().insert(RawTarget(fields.headers.remove(0).value));
        }
        *request.headers_mut() = Head::read(Fields { headers: fields.headers, ..Fields::default() })?;
        (*request.method_mut(), *request.uri_mut()) = (method, path);
        Ok(HttpRequest(request))
    }
}
