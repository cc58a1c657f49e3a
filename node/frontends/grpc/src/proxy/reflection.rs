//! Asks an instance of a service about itself, by gRPC reflection.

use std::time::Duration;

use h2::Reason;
use prost::Message;
use tokio::time::Instant;
use tonic::Code;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use weft_api::{error, from_status};
use weft_cluster::caller::Caller;
use weft_mesh::{CallError, CallProxy, CallSpec, Http2Pool, UnaryError};
use weft_proto::v1::{Error, ErrorCode};

/// Instances serve the one or the other; they are the same on the wire.
const VERSIONS: [&str; 2] = ["v1", "v1alpha"];
/// Reflection's one method.
const METHOD: &str = "ServerReflectionInfo";

/// A question about a service, for one of its instances.
pub struct InstanceQuery {
    /// Who asks.
    pub caller: Caller,
    /// How often the question has gone through Weft before.
    pub hops: u32,
    /// Of the service; empty: "default".
    pub namespace: String,
    /// The service's full gRPC name.
    pub grpc_service: String,
    /// What is asked, by reflection's own protocol.
    pub request: ServerReflectionRequest,
}

/// Puts one question to an instance.
///
/// # Errors
/// It could not be asked, or answers no reflection (FAILED_PRECONDITION).
pub async fn ask(
    calls: &CallProxy<Http2Pool>,
    question: InstanceQuery,
    timeout: Duration,
) -> Result<ServerReflectionResponse, Error> {
    let InstanceQuery { caller, hops, namespace, grpc_service, request } = question;
    let mut call = CallSpec {
        caller,
        client: "",
        namespace: &namespace,
        service: &grpc_service,
        method: METHOD,
        deadline: None,
        // It only reads.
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
            Err(UnaryError::Failed(failure)) => return Err(said(failure, &call)),
            Ok(answer) => {
                let wrong = |_| error(ErrorCode::OutcomeUnknown, "the instance's answer is none of gRPC reflection");
                return ServerReflectionResponse::decode(answer).map_err(wrong);
            }
        }
    }
    let message = format!(
        "the instances of {grpc_service} answer no gRPC reflection: register what it is with `weft service configure NAME \
         --descriptors FILE`"
    );
    Err(error(ErrorCode::FailedPrecondition, message))
}

fn said(failure: CallError, call: &CallSpec<'_>) -> Error {
    match failure {
        CallError::Failed(failed) => failed.error,
        CallError::Reset(code) => {
            let reason = Reason::from(code);
            error(ErrorCode::OutcomeUnknown, format!("the instance of {} reset it: {reason}", call.service))
        }
        CallError::Gone => error(ErrorCode::Internal, "nobody asks any more"),
    }
}
