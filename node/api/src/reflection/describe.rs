//! Fetches a service's descriptors by gRPC reflection.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_reflect::{DescriptorPool, ServiceDescriptor};
use prost_types::FileDescriptorProto;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status, Streaming};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
use weft_proto::v1::{Error, ErrorCode};

use super::GrpcChannel;
use crate::{error, from_reflection_message, from_status};

/// The maximum number and total size of the files that one service may need.
const FILES_MAX: usize = 1_000;
const FILES_BYTES_MAX: usize = 16 << 20;

/// The reason that a service's descriptor is unavailable.
#[derive(Debug)]
pub enum DescribeError {
    /// The reflection call failed with this status.
    CallFailed(Status),
    /// Reflection returned an error response with this gRPC code and message.
    ErrorResponse(i32, String),
    /// The service does not exist. The message lists the services that do.
    Unknown(String),
    /// The service is registered, but its instances report no service of that name.
    NotReported(String),
    /// The name refers to something other than a service.
    Misnamed(String),
    /// The response is invalid or incomplete.
    Unusable(String),
}

impl DescribeError {
    /// Converts this into the error that clients receive.
    pub fn error(self) -> Error {
        match self {
            DescribeError::CallFailed(status) => from_status(&status),
            DescribeError::ErrorResponse(code, message) => {
                let other = || from_status(&Status::new(Code::from_i32(code), &message));
                from_reflection_message(code, &message).unwrap_or_else(other)
            }
            DescribeError::Unknown(message) => error(ErrorCode::UnknownService, message),
            DescribeError::NotReported(message) | DescribeError::Unusable(message) => {
                error(ErrorCode::FailedPrecondition, message)
            }
            DescribeError::Misnamed(message) => error(ErrorCode::InvalidArgument, message),
        }
    }
}

/// Returns the descriptor of `service` with all its dependencies, and the size of its files in bytes.
///
/// # Errors
/// Fails if the service does not exist, or if reflection does not return usable descriptors.
pub async fn describe(
    grpc: GrpcChannel,
    service: &str,
    metadata: &MetadataMap,
) -> Result<(ServiceDescriptor, usize), DescribeError> {
    let mut stream = ReflectionStream::open(grpc.clone(), metadata).await?;
    let found = stream.find_files(MessageRequest::FileContainingSymbol(service.to_owned())).await?;
    let FileLookup::Files(mut waiting) = found else {
        return Err(not_found(grpc, metadata, service).await);
    };
    let mut files: BTreeMap<String, FileDescriptorProto> = BTreeMap::new();
    let mut requested = BTreeSet::new();
    let mut bytes = 0;
    while let Some(file) = waiting.pop() {
        for name in &file.dependency {
            if files.contains_key(name) || !requested.insert(name.clone()) {
                continue;
            }
            match well_known_file(name) {
                Some(file) => waiting.push(file),
                None => match stream.find_files(MessageRequest::FileByFilename(name.clone())).await? {
                    FileLookup::Files(files) => waiting.extend(files),
                    FileLookup::Nothing(why) => {
                        return Err(DescribeError::Unusable(format!("its file {name} is missing: {why}")));
                    }
                },
            }
        }
        bytes += file.encoded_len();
        files.insert(file.name().to_owned(), file);
        if files.len() > FILES_MAX || bytes > FILES_BYTES_MAX {
            let max = format!("{FILES_MAX} files, or {FILES_BYTES_MAX} bytes of them");
            return Err(DescribeError::Unusable(format!("{service} needs more than {max}")));
        }
    }
    let pool = weft_schemas::pool(files.into_values().collect());
    let pool = pool.map_err(|error| DescribeError::Unusable(format!("its descriptors are inconsistent: {error}")))?;
    let described = pool.get_service_by_name(service).ok_or_else(|| {
        let slash = with_slash(service, pool.services().map(|service| service.full_name().to_owned()));
        let hint = slash.map_or_else(String::new, |path| format!(": write {path}"));
        DescribeError::Misnamed(format!("{service} exists, but is not a service{hint}"))
    })?;
    Ok((described, bytes))
}

/// Rewrites `shop.Cart.Get` as `shop.Cart/Get`, if `shop.Cart` is one of `services`.
fn with_slash(name: &str, mut services: impl Iterator<Item = String>) -> Option<String> {
    let (service, method) = name.rsplit_once('.')?;
    services.any(|known| known == service).then(|| format!("{service}/{method}"))
}

/// Returns one of protobuf's well-known files, which need not be fetched.
fn well_known_file(name: &str) -> Option<FileDescriptorProto> {
    let file = DescriptorPool::global().get_file_by_name(name)?;
    Some(file.file_descriptor_proto().clone())
}

enum FileLookup {
    Files(Vec<FileDescriptorProto>),
    Nothing(String),
}

/// A reflection stream with one request in flight at a time.
struct ReflectionStream {
    requests: mpsc::Sender<ServerReflectionRequest>,
    responses: Streaming<ServerReflectionResponse>,
}

impl ReflectionStream {
    async fn open(grpc: GrpcChannel, metadata: &MetadataMap) -> Result<ReflectionStream, DescribeError> {
        let (requests, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        *request.metadata_mut() = metadata.clone();
        let responses = ServerReflectionClient::new(grpc).server_reflection_info(request).await;
        let responses = responses.map_err(DescribeError::CallFailed)?;
        Ok(ReflectionStream { requests, responses: responses.into_inner() })
    }

    async fn response(&mut self, query: MessageRequest) -> Result<Option<MessageResponse>, Status> {
        let query = ServerReflectionRequest { host: String::new(), message_request: Some(query) };
        let ended = || Status::unavailable("the reflection stream ended without a response");
        self.requests.send(query).await.map_err(|_| ended())?;
        Ok(self.responses.message().await?.ok_or_else(ended)?.message_response)
    }

    async fn find_files(&mut self, query: MessageRequest) -> Result<FileLookup, DescribeError> {
        let response = match self.response(query).await {
            Ok(response) => response,
            // Some servers fail the stream instead of sending an error response.
            Err(status) if status.code() == Code::NotFound => {
                return Ok(FileLookup::Nothing(status.message().to_owned()));
            }
            Err(status) => return Err(DescribeError::CallFailed(status)),
        };
        match response {
            Some(MessageResponse::FileDescriptorResponse(response)) => {
                let decode = |bytes: &Vec<u8>| FileDescriptorProto::decode(bytes.as_slice());
                let files: Result<Vec<_>, _> = response.file_descriptor_proto.iter().map(decode).collect();
                let undecodable = |error| DescribeError::Unusable(format!("cannot decode a descriptor: {error}"));
                Ok(FileLookup::Files(files.map_err(undecodable)?))
            }
            Some(MessageResponse::ErrorResponse(error)) if error.error_code == Code::NotFound as i32 => {
                Ok(FileLookup::Nothing(error.error_message))
            }
            Some(MessageResponse::ErrorResponse(error)) => {
                Err(DescribeError::ErrorResponse(error.error_code, error.error_message))
            }
            _ => Err(DescribeError::Unusable("reflection returned an unexpected response".into())),
        }
    }
}

/// Builds the error for an unknown service, with a hint that lists the existing ones.
async fn not_found(grpc: GrpcChannel, metadata: &MetadataMap, service: &str) -> DescribeError {
    let mut names = Vec::new();
    if let Ok(mut stream) = ReflectionStream::open(grpc, metadata).await
        && let Ok(Some(MessageResponse::ListServicesResponse(list))) =
            stream.response(MessageRequest::ListServices(String::new())).await
    {
        names = list.service.into_iter().map(|service| service.name).collect();
    }
    if names.iter().any(|name| name == service) {
        return DescribeError::NotReported(format!(
            "{service} is registered, but its instances report no gRPC service of that name by reflection: if \
             it is an alias, register it with --grpc-service NAME"
        ));
    }
    let hint = match with_slash(service, names.iter().cloned()) {
        Some(path) => format!("put a slash before the method: write {path}"),
        None if names.is_empty() => "none is registered".to_owned(),
        None => format!("there are {}", names.join(", ")),
    };
    DescribeError::Unknown(format!("there is no service {service:?}; {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dot_before_a_method_is_a_slash() {
        let services = || ["shop.Cart".to_owned(), "shop.Orders".to_owned()].into_iter();
        assert_eq!(with_slash("shop.Cart.Get", services()).as_deref(), Some("shop.Cart/Get"));
        assert_eq!(with_slash("shop.Card.Get", services()), None);
        assert_eq!(with_slash("shop", services()), None);
    }
}
