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
use crate::{error, from_status, from_told};

/// Files that one service may need, and their bytes together.
const FILES_MAX: usize = 1_000;
const FILES_BYTES_MAX: usize = 16 << 20;

/// The reason that a service's descriptor is unavailable.
#[derive(Debug)]
pub enum DescribeError {
    /// The reflection call failed with this status.
    Refused(Status),
    /// Reflection returned an error response with this gRPC code and message.
    Told(i32, String),
    /// The service does not exist. The message lists the services that do.
    Unknown(String),
    /// The service is registered, but its instances report no service of that name.
    Silent(String),
    /// The name refers to something other than a service.
    Misnamed(String),
    /// The response is invalid or incomplete.
    Unusable(String),
}

impl DescribeError {
    /// Converts this into the error that clients receive.
    pub fn error(self) -> Error {
        match self {
            DescribeError::Refused(status) => from_status(&status),
            DescribeError::Told(code, message) => {
                let other = || from_status(&Status::new(Code::from_i32(code), &message));
                from_told(code, &message).unwrap_or_else(other)
            }
            DescribeError::Unknown(message) => error(ErrorCode::UnknownService, message),
            DescribeError::Silent(message) | DescribeError::Unusable(message) => {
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
    let mut asking = Asking::open(grpc.clone(), metadata).await?;
    let found = asking.ask(MessageRequest::FileContainingSymbol(service.to_owned())).await?;
    let Found::Files(mut waiting) = found else {
        return Err(not_found(grpc, metadata, service).await);
    };
    let mut files: BTreeMap<String, FileDescriptorProto> = BTreeMap::new();
    let mut asked = BTreeSet::new();
    let mut bytes = 0;
    while let Some(file) = waiting.pop() {
        for name in &file.dependency {
            if files.contains_key(name) || !asked.insert(name.clone()) {
                continue;
            }
            match known(name) {
                Some(file) => waiting.push(file),
                None => match asking.ask(MessageRequest::FileByFilename(name.clone())).await? {
                    Found::Files(files) => waiting.extend(files),
                    Found::Nothing(why) => {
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

/// `shop.Cart.Get` as it should be written, if a service is called `shop.Cart`.
fn with_slash(name: &str, mut services: impl Iterator<Item = String>) -> Option<String> {
    let (service, method) = name.rsplit_once('.')?;
    services.any(|known| known == service).then(|| format!("{service}/{method}"))
}

/// The files that every protobuf implementation has.
fn known(name: &str) -> Option<FileDescriptorProto> {
    let file = DescriptorPool::global().get_file_by_name(name)?;
    Some(file.file_descriptor_proto().clone())
}

enum Found {
    Files(Vec<FileDescriptorProto>),
    Nothing(String),
}

/// One reflection stream: a question, an answer, the next question.
struct Asking {
    questions: mpsc::Sender<ServerReflectionRequest>,
    answers: Streaming<ServerReflectionResponse>,
}

impl Asking {
    async fn open(grpc: GrpcChannel, metadata: &MetadataMap) -> Result<Asking, DescribeError> {
        let (questions, asked) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(asked));
        *request.metadata_mut() = metadata.clone();
        let answers = ServerReflectionClient::new(grpc).server_reflection_info(request).await;
        let answers = answers.map_err(DescribeError::Refused)?;
        Ok(Asking { questions, answers: answers.into_inner() })
    }

    async fn response(&mut self, question: MessageRequest) -> Result<Option<MessageResponse>, Status> {
        let question = ServerReflectionRequest { host: String::new(), message_request: Some(question) };
        let ended = || Status::unavailable("the reflection stream ended without a response");
        self.questions.send(question).await.map_err(|_| ended())?;
        Ok(self.answers.message().await?.ok_or_else(ended)?.message_response)
    }

    async fn ask(&mut self, question: MessageRequest) -> Result<Found, DescribeError> {
        let response = match self.response(question).await {
            Ok(response) => response,
            // Some servers end the stream where others answer with an error.
            Err(status) if status.code() == Code::NotFound => return Ok(Found::Nothing(status.message().to_owned())),
            Err(status) => return Err(DescribeError::Refused(status)),
        };
        match response {
            Some(MessageResponse::FileDescriptorResponse(response)) => {
                let decode = |bytes: &Vec<u8>| FileDescriptorProto::decode(bytes.as_slice());
                let files: Result<Vec<_>, _> = response.file_descriptor_proto.iter().map(decode).collect();
                let wrong = |error| DescribeError::Unusable(format!("cannot decode a descriptor: {error}"));
                Ok(Found::Files(files.map_err(wrong)?))
            }
            Some(MessageResponse::ErrorResponse(error)) if error.error_code == Code::NotFound as i32 => {
                Ok(Found::Nothing(error.error_message))
            }
            Some(MessageResponse::ErrorResponse(error)) => {
                Err(DescribeError::Told(error.error_code, error.error_message))
            }
            _ => Err(DescribeError::Unusable("reflection returned an unexpected response".into())),
        }
    }
}

/// Says what there is instead of `service`.
async fn not_found(grpc: GrpcChannel, metadata: &MetadataMap, service: &str) -> DescribeError {
    let mut names = Vec::new();
    if let Ok(mut asking) = Asking::open(grpc, metadata).await
        && let Ok(Some(MessageResponse::ListServicesResponse(list))) =
            asking.response(MessageRequest::ListServices(String::new())).await
    {
        names = list.service.into_iter().map(|service| service.name).collect();
    }
    if names.iter().any(|name| name == service) {
        return DescribeError::Silent(format!(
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
