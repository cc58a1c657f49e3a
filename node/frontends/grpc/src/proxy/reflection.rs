//! Sends a gRPC reflection request to an instance of a service.

use std::time::Duration;

use h2::Reason;
use prost::Message;
use tokio::time::Instant;
use tonic::Code;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use weft_api::{error, from_status};
use weft_cluster_base::caller::Caller;
use weft_mesh::{CallError, CallProxy, CallSpec, Http2Pool, UnaryError};
use weft_proto::v1::{Error, ErrorCode};

/// The reflection versions to try, in order. An instance may support either, and their wire formats are identical.
const VERSIONS: [&str; 2] = ["v1", "v1alpha"];
/// Reflection's one method.
const METHOD: &str = "ServerReflectionInfo";

/// A reflection request for one of a service's instances.
pub struct InstanceQuery {
    /// The caller.
    pub caller: Caller,
    /// The number of times the request has already passed through Weft.
    pub hops: u32,
    /// The service's namespace. Empty means `default`.
    pub namespace: String,
    /// The service's full gRPC name.
    pub grpc_service: String,
    /// The reflection request.
    pub request: ServerReflectionRequest,
}

/// Sends one reflection request to an instance.
///
/// # Errors
/// Fails if the call fails, or with `FAILED_PRECONDITION` if the instance does not support reflection.
pub async fn query_instance(
    calls: &CallProxy<Http2Pool>,
    query: InstanceQuery,
    timeout: Duration,
) -> Result<ServerReflectionResponse, Error> {
    let InstanceQuery { caller, hops, namespace, grpc_service, request } = query;
    let mut call = CallSpec {
        caller,
        client: "",
        namespace: &namespace,
        service: &grpc_service,
        method: METHOD,
        deadline: None,
        // Reflection is read-only.
        idempotent: true,
        once: false,
        key: None,
        hops,
    };
    for version in VERSIONS {
        call.deadline = Some(Instant::now() + timeout);
        let path = format!("/grpc.reflection.{version}.ServerReflection/{METHOD}");
        match calls.unary(&call, &path, &request).await {
            Err(UnaryError::Refused(status)) if status.code() == Code::Unimplemented => {}
            Err(UnaryError::Refused(status)) => return Err(from_status(&status)),
            Err(UnaryError::Failed(failure)) => return Err(to_api_error(failure, &call)),
            Ok(response) => {
                let malformed =
                    |_| error(ErrorCode::OutcomeUnknown, "the instance's response is not a gRPC reflection response");
                return ServerReflectionResponse::decode(response).map_err(malformed);
            }
        }
    }
    let message = format!(
        "the instances of {grpc_service} do not support gRPC reflection: register the descriptors with `weft \
         service configure NAME --descriptors FILE`"
    );
    Err(error(ErrorCode::FailedPrecondition, message))
}

fn to_api_error(failure: CallError, call: &CallSpec<'_>) -> Error {
    match failure {
        CallError::Failed(failed) => failed.error,
        CallError::Reset(code) => {
            let reason = Reason::from(code);
            error(ErrorCode::OutcomeUnknown, format!("the instance of {} reset the call: {reason}", call.service))
        }
        CallError::Gone => error(ErrorCode::Internal, "the caller disconnected"),
    }
}
