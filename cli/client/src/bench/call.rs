//! `weft bench call`.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use weft_cli_base::args::BenchCall;
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_load::{BytesCodec, LoadClient, MESSAGE_BYTES_MAX};
use weft_sdk::Channel;

use super::echo_instance::EchoInstance;
use super::session::{REQUEST_TIMEOUT, Session};
use super::summary::Workload;
use super::with_removal;
use crate::call::{chain, describe, find, message, metadata};

/// The most that the messages in flight may take together. The command holds each several times.
const IN_FLIGHT_BYTES_MAX: usize = 512 << 20;
/// How long nodes may take to learn of the echo server, and to check its health.
const ECHO_READY_TIMEOUT: Duration = Duration::from_secs(10);
const ECHO_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run(args: &BenchCall, session: &mut Session<'_>) -> Result<(), Failure> {
    let channels = try_join_all(session.targets.iter().map(Target::channel)).await?;
    let metadata = metadata(&[], &session.targets[0].namespace)?;
    if let Some(method) = &args.method {
        let request = encode_request(method, args.data.as_deref(), channels[0].clone(), &metadata);
        let (path, request) = session.prepare(request).await?;
        return measure(session, &Caller::all(channels, &path, &request, &metadata)?).await;
    }

    let size = args.load.size as usize;
    if size > MESSAGE_BYTES_MAX || size * session.concurrency > IN_FLIGHT_BYTES_MAX {
        return Err(Failure::invalid("--size can be 64 MiB, and 512 MiB for all calls of --concurrency together"));
    }
    let echo = EchoInstance::start(&session.admin, args.listen, &session.targets[0].servers[0]).await?;
    session.announce(&format!("Using the temporary service {} at {}", echo.service, echo.address));
    let result = async {
        let path = format!("/{}/Unary", echo.service);
        let mut callers = Caller::all(channels, &path, &vec![b'x'; size].into(), &metadata)?;
        session.prepare(await_echo(&mut callers, &echo)).await?;
        measure(session, &callers).await
    };
    let result = result.await;
    let command = format!("weft service delete --force {}", echo.service);
    with_removal(result, echo.deregister().await, &command)
}

/// `callers` has one for each connection.
async fn measure(session: &mut Session<'_>, callers: &[Caller]) -> Result<(), Failure> {
    let workload = Workload { name: "call", unit: "call", size_bytes: callers[0].request.len() };
    let callers = callers.iter().cycle().take(session.concurrency).cloned().collect();
    session.measure(workload, callers).await
}

/// Returns the path of a user's method, and its request.
async fn encode_request(
    name: &str,
    json: Option<&str>,
    channel: Channel,
    metadata: &MetadataMap,
) -> Result<(String, Bytes), Failure> {
    let Some((service, method)) = name.trim_start_matches('/').split_once('/') else {
        return Err(Failure::invalid(format!("{name} names no method; use SERVICE/METHOD")));
    };
    let json = serde_json::from_str(json.unwrap_or("{}"));
    let json = json.map_err(|error| Failure::invalid(format!("--data is not JSON: {error}")))?;
    let described = tokio::time::timeout(REQUEST_TIMEOUT, describe(channel, service, metadata)).await;
    let service = described.map_err(|_| Failure::timed_out("the service did not respond", REQUEST_TIMEOUT))??;
    let method = find(&service, method)?;
    if method.is_client_streaming() || method.is_server_streaming() {
        return Err(Failure::invalid(format!("{name} is a streaming method; choose a unary one")));
    }
    let request = message(&method.input(), json).map_err(|failure| failure.context("--data"))?;
    Ok((format!("/{}/{}", service.full_name(), method.name()), request.encode_to_vec().into()))
}

/// Waits until a call succeeds on each connection.
async fn await_echo(callers: &mut [Caller], echo: &EchoInstance) -> Result<(), Failure> {
    let deadline = Instant::now() + ECHO_READY_TIMEOUT;
    for caller in callers {
        while let Err(failure) = caller.send_request(0).await {
            if failure.code == "PERMISSION_DENIED" {
                return Err(failure);
            }
            if Instant::now() >= deadline {
                return Err(failure.and(&format!("nodes must be able to connect to {}; see --listen", echo.address)));
            }
            tokio::time::sleep(ECHO_RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

#[derive(Clone)]
struct Caller {
    grpc: Grpc<Channel>,
    path: PathAndQuery,
    request: Bytes,
    metadata: MetadataMap,
}

impl Caller {
    fn all(
        channels: Vec<Channel>,
        path: &str,
        request: &Bytes,
        metadata: &MetadataMap,
    ) -> Result<Vec<Caller>, Failure> {
        let path = PathAndQuery::try_from(path).map_err(|error| Failure::invalid(error.to_string()))?;
        let caller = |channel| Caller {
            grpc: Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
            path: path.clone(),
            request: request.clone(),
            metadata: metadata.clone(),
        };
        Ok(channels.into_iter().map(caller).collect())
    }
}

impl LoadClient<Failure> for Caller {
    async fn send_request(&mut self, _turn: usize) -> Result<(), Failure> {
        let mut request = tonic::Request::from_parts(self.metadata.clone(), Default::default(), self.request.clone());
        request.set_timeout(REQUEST_TIMEOUT);
        self.grpc.ready().await.map_err(|error| Failure::unreachable(chain(error)))?;
        match self.grpc.unary(request, self.path.clone(), BytesCodec).await {
            Ok(_) => Ok(()),
            Err(status) => Err(Failure::status(&status)),
        }
    }
}
