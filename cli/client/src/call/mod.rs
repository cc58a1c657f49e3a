//! `weft call`: calls a gRPC method with JSON, using the service's reflection or its .proto files.

mod proto_file;
mod queued;
pub(crate) mod window;

use std::io::BufRead;

use http::uri::PathAndQuery;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor, ServiceDescriptor};
use serde_json::Value;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::{MetadataKey, MetadataMap, MetadataValue};
use tower::ServiceExt;
use weft_api::reflection::{self, DescribeError, DynamicCodec, GrpcChannel};
use weft_cli_base::args::Call;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::names::{self, HTTP, THRIFT};
use weft_sdk::Channel;

/// The largest message sent or received.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The gRPC metadata key that names the namespace of a call.
const NAMESPACE: &str = "weft-namespace";
/// Number of request messages buffered between the input and the call.
const WAITING_MAX: usize = 16;

pub async fn run(mut call: Call, target: &Target, output: &mut Output) -> Result<(), Failure> {
    if let Some(id) = &call.get {
        return Box::pin(queued::get(&call, id, target, output)).await;
    }
    if let Some(id) = &call.cancel {
        return Box::pin(queued::cancel(id, target, output)).await;
    }
    if let Some(service) = &call.list_failed {
        return Box::pin(queued::list_failed(service, target, output)).await;
    }
    if !call.redrive.is_empty() {
        return Box::pin(queued::redrive(&call.redrive, target, output)).await;
    }

    call.headers.extend(call.idempotency_key.iter().map(|key| format!("idempotency-key={key}")));
    let path = call.method.as_deref().unwrap_or_default().trim_start_matches('/');
    let (service, method) = path.split_once('/').map_or((path, None), |(service, method)| (service, Some(method)));
    if service.starts_with(HTTP) {
        return Err(http_service_error(service, target).await);
    }
    if let Some(name) = service.strip_prefix(THRIFT) {
        return Err(Failure::invalid(format!("{service} is a Thrift service; use `weft thrift call {name}`")));
    }
    let requests = Requests::of(&call)?;
    let metadata = metadata(&call.headers, &target.namespace)?;
    let channel = target.channel().await?;
    let service = describe_service(&call, channel.clone(), service, &metadata).await?;
    match method {
        None | Some("") if call.is_async => Err(Failure::invalid("--async needs a method; use SERVICE/METHOD")),
        None | Some("") => list(&service, output),
        Some(method) if call.is_async => {
            Box::pin(queued::submit(&call, requests, &find(&service, method)?, target, output)).await
        }
        Some(method) => {
            let method = find(&service, method)?;
            if call.idempotency_key.is_some() {
                Box::pin(window::warn_if_missing(target, service.full_name(), method.name())).await;
            }
            invoke(&call, requests, &method, channel, metadata, output).await
        }
    }
}

/// Reads a service's descriptor from `--proto`, or fetches it.
async fn describe_service(
    call: &Call,
    channel: Channel,
    service: &str,
    metadata: &MetadataMap,
) -> Result<ServiceDescriptor, Failure> {
    if let Some(file) = &call.proto {
        return proto_file::read(file, &call.proto_paths, service);
    }
    let described = tokio::time::timeout(call.timeout, describe(channel, service, metadata)).await;
    described.map_err(|_| Failure::timed_out("the service did not respond to gRPC reflection", call.timeout))?
}

/// The request messages on the command line.
struct Requests {
    /// The flag that they were given with, for error messages.
    flag: &'static str,
    bodies: Vec<String>,
}

impl Requests {
    fn of(call: &Call) -> Result<Requests, Failure> {
        // `--json` without a value only selects the error format.
        let non_empty = |values: &[String]| Vec::from_iter(values.iter().filter(|it| !it.trim().is_empty()).cloned());
        let data = non_empty(&call.data);
        let json = non_empty(&call.json);
        match (data.is_empty(), json.is_empty()) {
            (_, true) => Ok(Requests { flag: "--data", bodies: data }),
            (true, false) => Ok(Requests { flag: "--json", bodies: json }),
            (false, false) => Err(Failure::invalid("--data and --json both contain a request; use only --data")),
        }
    }
}

/// Returns the error for an HTTP service, which has no methods. It suggests a `curl` command.
async fn http_service_error(service: &str, target: &Target) -> Failure {
    let described = match target.connect().await {
        Ok(client) => client.services().describe(service).await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    match described {
        Ok(described) => {
            let routes = described.service.unwrap_or_default().grpc_services;
            let server = target.servers.first().map_or("", String::as_str);
            let route = routes.first().map_or("", String::as_str);
            Failure::invalid(format!("{service} is an HTTP service; use {}", curl(server, route)))
        }
        Err(failure) => failure,
    }
}

/// Returns the `curl` command for a route such as "http://shop.example/cart".
fn curl(server: &str, route: &str) -> String {
    let route = route.strip_prefix("http://").unwrap_or(route);
    let (host, path) = route.split_at(route.find('/').unwrap_or(route.len()));
    let scheme = if server.contains("://") { "" } else { "http://" };
    let path = if path.is_empty() { "/" } else { path };
    match host {
        names::ANY_HOST => format!("curl {scheme}{server}{path}"),
        _ => format!("curl {scheme}{server}{path} -H 'host: {host}'"),
    }
}

/// Fetches a service's descriptor by gRPC reflection.
pub(super) async fn describe(
    channel: Channel,
    service: &str,
    metadata: &MetadataMap,
) -> Result<ServiceDescriptor, Failure> {
    let grpc = GrpcChannel::new(channel.map_err(|error| Status::from_error(Box::new(error))));
    let described = reflection::describe(grpc, service, metadata).await;
    described.map(|(service, _)| service).map_err(|why| match why {
        DescribeError::CallFailed(status) => Failure::status(&status).context("reflection"),
        DescribeError::ErrorResponse(code, message) => {
            Failure::from_reflection_error(code, &message).context("reflection")
        }
        DescribeError::Unknown(message) => Failure::unknown_service(message),
        DescribeError::NotReported(message) => Failure::failed(message).and("or pass its .proto file with --proto"),
        DescribeError::Misnamed(message) => Failure::invalid(message),
        DescribeError::Unusable(message) => Failure::failed(message),
    })
}

/// The message of an error with those of its causes.
pub(super) fn chain(error: tonic::transport::Error) -> String {
    format!("{:#}", anyhow::Error::from(error))
}

pub(super) fn find(service: &ServiceDescriptor, name: &str) -> Result<MethodDescriptor, Failure> {
    service.methods().find(|method| method.name() == name).ok_or_else(|| {
        let known: Vec<String> = service.methods().map(|method| method.name().to_owned()).collect();
        Failure::invalid(format!(
            "{} has no method {name:?}; available methods: {}",
            service.full_name(),
            known.join(", ")
        ))
    })
}

fn list(service: &ServiceDescriptor, output: &mut Output) -> Result<(), Failure> {
    let side = |message: MessageDescriptor, streams: bool| {
        if streams { format!("stream {}", message.full_name()) } else { message.full_name().to_owned() }
    };
    let row = |method: MethodDescriptor| {
        vec![
            format!("{}/{}", service.full_name(), method.name()),
            side(method.input(), method.is_client_streaming()),
            side(method.output(), method.is_server_streaming()),
        ]
    };
    output.table(&["method", "request", "response"], service.methods().map(row).collect())
}

/// Performs the call, and prints each response message as one line of JSON.
async fn invoke(
    call: &Call,
    input: Requests,
    method: &MethodDescriptor,
    channel: Channel,
    metadata: MetadataMap,
    output: &mut Output,
) -> Result<(), Failure> {
    let (messages, requests) = tokio::sync::mpsc::channel(WAITING_MAX);
    let feeding = feed(input, method.clone(), messages);
    let mut request = tonic::Request::from_parts(metadata, http::Extensions::new(), ReceiverStream::new(requests));
    request.set_timeout(call.timeout);
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let path = PathAndQuery::try_from(path).map_err(|error| Failure::invalid(error.to_string()))?;
    let calling = async {
        let mut client = tonic::client::Grpc::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        client.ready().await.map_err(|error| Failure::unreachable(chain(error)))?;
        let response =
            client.streaming(request, path, DynamicCodec::new(method)).await.map_err(|it| Failure::status(&it))?;
        let mut responses = response.into_inner();
        while let Some(message) = responses.message().await.map_err(|it| Failure::status(&it))? {
            let json = serde_json::to_value(&message);
            output.document(
                json.map_err(|error| Failure::failed(format!("cannot convert the response to JSON: {error}")))?,
            )?;
            output.flush()?;
        }
        Ok(())
    };
    // An input error aborts the call, but the end of the input does not.
    let feeding = async {
        match feeding.await {
            Ok(()) => std::future::pending().await,
            Err(failure) => Err(failure),
        }
    };
    let both = async {
        tokio::select! { biased; failed = feeding => failed, called = calling => called }
    };
    let ended = tokio::time::timeout(call.timeout, both).await;
    ended.unwrap_or_else(|_| Err(Failure::timed_out("the call did not finish", call.timeout)))
}

/// Sends the request messages. Each of `bodies` is a sequence of JSON values, or `-` for the lines of stdin.
///
/// Without any message, one empty message is sent, unless the method is client-streaming and was given an empty stdin.
async fn feed(
    Requests { flag, bodies }: Requests,
    method: MethodDescriptor,
    messages: tokio::sync::mpsc::Sender<DynamicMessage>,
) -> Result<(), Failure> {
    let reading = tokio::task::spawn_blocking(move || {
        let mut sent = 0;
        let streams = method.is_client_streaming();
        let given = !bodies.is_empty();
        let mut send = |text: &str, source: &str| {
            for value in serde_json::Deserializer::from_str(text).into_iter::<Value>() {
                let value = value.map_err(|error| Failure::invalid(format!("{source} is not JSON: {error}")))?;
                sent += 1;
                if sent > 1 && !streams {
                    return Err(Failure::invalid(format!(
                        "{} accepts only one request message, but {source} contains another",
                        method.name()
                    )));
                }
                let message = message(&method.input(), value).map_err(|error| error.context(source))?;
                if messages.blocking_send(message).is_err() {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let mut empty = true;
        for body in bodies {
            if body != "-" {
                empty = false;
                if !send(&body, flag)? {
                    return Ok(());
                }
                continue;
            }
            for (number, line) in weft_cli_base::input::text_reader(std::io::stdin(), None).lines().enumerate() {
                let line = line?;
                empty &= line.trim().is_empty();
                if !send(&line, &format!("line {} of stdin", number + 1))? {
                    return Ok(());
                }
            }
        }
        if empty && !(streams && given) { send("{}", "the default request").map(drop) } else { Ok(()) }
    });
    reading.await.map_err(|error| Failure::failed(error.to_string()))?
}

pub(super) fn message(of: &MessageDescriptor, value: Value) -> Result<DynamicMessage, Failure> {
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    DynamicMessage::deserialize_with_options(of.clone(), value, &options)
        .map_err(|error| Failure::invalid(format!("not a valid {}: {error}", of.full_name())))
}

/// Metadata from NAME=VALUE; the value of a name that ends with -bin is base64.
pub(super) fn metadata(headers: &[String], namespace: &str) -> Result<MetadataMap, Failure> {
    let mut metadata = MetadataMap::new();
    if namespace != "default" {
        let value = namespace
            .parse()
            .map_err(|_| Failure::invalid(format!("--namespace {namespace:?} is not a valid name")))?;
        metadata.insert(NAMESPACE, value);
    }
    for header in headers {
        let invalid = |why: &str| Failure::invalid(format!("--header {header}: {why}"));
        let (name, value) = header.split_once('=').ok_or_else(|| invalid("expected NAME=VALUE"))?;
        let name = name.to_ascii_lowercase();
        if name.ends_with("-bin") {
            let key = MetadataKey::from_bytes(name.as_bytes()).map_err(|_| invalid("invalid metadata name"))?;
            let bytes = weft_cli_base::encode::decode(value).map_err(|error| invalid(&error))?;
            metadata.append_bin(key, MetadataValue::from_bytes(&bytes));
        } else {
            let key = MetadataKey::from_bytes(name.as_bytes()).map_err(|_| invalid("invalid metadata name"))?;
            let value = value
                .parse()
                .map_err(|_| invalid("the value contains characters that are not allowed in gRPC metadata"))?;
            metadata.append(key, value);
        }
    }
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    /// Returns the number of messages that `feed` sends to a method of Weft's own API.
    async fn fed(method: &str, bodies: &[&str]) -> Result<usize, String> {
        let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("good descriptors");
        let events = pool.get_service_by_name("weft.v1.Events").expect("it is there");
        let (messages, mut requests) = tokio::sync::mpsc::channel(WAITING_MAX);
        let bodies = bodies.iter().map(|body| (*body).to_owned()).collect();
        let input = Requests { flag: "--json", bodies };
        feed(input, find(&events, method).expect("a method"), messages).await.map_err(|failure| failure.message)?;
        let mut count = 0;
        while requests.recv().await.is_some() {
            count += 1;
        }
        Ok(count)
    }

    #[test]
    fn suggests_curl_command_for_http_route() {
        let host = curl("127.0.0.1:7400", "http://shop.example");
        assert_eq!(host, "curl http://127.0.0.1:7400/ -H 'host: shop.example'");
        assert_eq!(curl("https://n1:7400", "http://*/cart"), "curl https://n1:7400/cart");
    }

    #[test]
    fn the_request_comes_from_data_or_json_but_not_both() {
        let requests = |flags: &str| {
            let line = format!("weft call a.B/C {flags}");
            let cli =
                <weft_cli_base::args::Cli as clap::Parser>::try_parse_from(line.split_whitespace()).expect("it parses");
            let weft_cli_base::args::Command::Call(call) = cli.command else { panic!("not a call") };
            let requests = Requests::of(&call).map_err(|failure| failure.message)?;
            Ok::<_, String>((requests.flag, requests.bodies.join(" "), !cli.json.is_empty()))
        };
        assert_eq!(requests("--data 1 --data 2"), Ok(("--data", "1 2".into(), false)));
        assert_eq!(requests("--data - --json"), Ok(("--data", "-".into(), true)));
        assert_eq!(requests("--json --data 1"), Ok(("--data", "1".into(), true)));
        assert_eq!(requests("--json 1 --json 2"), Ok(("--json", "1 2".into(), true)));
        assert!(requests("--data 1 --json 2").is_err_and(|message| message.contains("use only --data")));
    }

    #[tokio::test]
    async fn each_json_is_a_message() {
        assert_eq!(fed("PublishStream", &["{}", "{} {}", "{}"]).await, Ok(4));
        assert_eq!(fed("PublishStream", &[]).await, Ok(1));
        assert_eq!(fed("Publish", &[]).await, Ok(1));
        assert_eq!(fed("Publish", &[r#"{"topic": "t"}"#]).await, Ok(1));
        let more = fed("Publish", &["{}", "{}"]).await.expect_err("it takes one");
        assert!(more.contains("only one request message, but --json contains another"), "{more}");
        assert!(fed("Publish", &["{"]).await.expect_err("no JSON").contains("--json is not JSON"));
    }
}
