//! Lists a gRPC service's methods for the console, from its descriptors.

use prost_reflect::MethodDescriptor;
use tonic::metadata::MetadataMap;
use weft_api::error;
use weft_api::reflection::{DescribeError, DescriptorCache, GrpcChannel};
use weft_cluster_base::caller::Caller;
use weft_console::MethodInfo;
use weft_proto::v1::{Error, ErrorCode};

/// The gRPC metadata key that names the namespace of a call.
const NAMESPACE: &str = "weft-namespace";

/// Returns the methods of a gRPC service, in declaration order.
///
/// # Errors
/// Fails if the namespace is invalid, or if the service's descriptors cannot be obtained.
pub(super) async fn methods(
    descriptors: DescriptorCache,
    caller: &Caller,
    grpc: GrpcChannel,
    namespace: &str,
    grpc_service: &str,
) -> Result<Vec<MethodInfo>, Error> {
    let mut metadata = MetadataMap::new();
    if !namespace.is_empty() {
        let invalid = |_| error(ErrorCode::InvalidArgument, format!("the namespace {namespace:?} is not a valid name"));
        metadata.insert(NAMESPACE, namespace.parse().map_err(invalid)?);
    }
    let service = descriptors.service(caller, grpc, namespace, grpc_service, &metadata).await;
    let service = service.map_err(DescribeError::error)?;
    Ok(service.methods().map(|method| to_console_method(&method)).collect())
}

fn to_console_method(method: &MethodDescriptor) -> MethodInfo {
    MethodInfo {
        name: method.name().to_owned(),
        input: method.input().full_name().to_owned(),
        output: method.output().full_name().to_owned(),
        is_client_streaming: method.is_client_streaming(),
        is_server_streaming: method.is_server_streaming(),
        example: weft_transcode::example(&method.input()),
    }
}
