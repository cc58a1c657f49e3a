//! gRPC services that are known only when the program runs: what they say of themselves by reflection, and their messages.

mod cache;
mod codec;
mod describe;

use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::util::BoxCloneSyncService;

pub use cache::DescriptorCache;
pub use codec::DynamicCodec;
pub use describe::{DescribeError, describe};

/// Whatever answers gRPC requests: a connection to a server, or this node itself.
pub type GrpcChannel = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;
