//! A client for gRPC services that are known only at run time: reflection, a descriptor cache and a dynamic codec.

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

/// A channel for gRPC requests: a connection to a server, or this node itself.
pub type GrpcChannel = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;
