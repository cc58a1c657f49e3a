//! A probe: one client's attempt at an operation, with its credential, its protocol clients and its outcome.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};
use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderMap, Request, Response, StatusCode, request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use weft_batch::codes::{code_of, reason};
use weft_e2e::cluster::Cluster;
use weft_sdk::{ErrorCode, Io};
use weft_thrift_wire::{
    self as wire, Envelope, Exception, Header, Limits, MessageDecoder, MessageHeader, MessageType, Protocol, Transport,
    Tree,
};

/// The rejections that the check distinguishes, with their HTTP and gRPC statuses.
const REFUSALS: [(ErrorCode, u16, &str); 3] = [
    (ErrorCode::Unauthenticated, 401, "16"),
    (ErrorCode::PermissionDenied, 403, "7"),
    (ErrorCode::Overloaded, 429, "8"),
];

/// Spellings of the headers that only nodes may set. Every request of a probe has them, with the value [`FORGED`].
pub(super) const FORGED_HEADERS: [&str; 4] = ["weft-principal", "Weft_Principal", "weft-slot", "weft.epoch"];
pub(super) const FORGED: &str = "forged-by-the-client";

/// The outcome of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served,
    Refused(ErrorCode),
    /// The stream or connection ended without a reason.
    Ended,
    /// Anything else.
    Failed(String),
}

impl Outcome {
    /// Classifies the result of a finished probe.
    pub(super) fn of(ended: Result<()>) -> Outcome {
        let Err(error) = ended else { return Outcome::Ended };
        let is_cut = error.is::<std::io::Error>() || error.is::<h2::Error>() || error.is::<hyper::Error>();
        let other = || if is_cut { Outcome::Ended } else { Outcome::Failed(format!("{error:#}")) };
        error.downcast_ref().cloned().unwrap_or_else(other)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Outcome::Served => "served",
            Outcome::Refused(code) => reason(*code),
            Outcome::Ended => "ended",
            Outcome::Failed(why) => why,
        })
    }
}

impl std::error::Error for Outcome {}

/// The ports of a node.
#[derive(Clone)]
pub(super) struct Ports {
    pub(super) client: String,
    pub(super) thrift: String,
    pub(super) kafka: String,
    pub(super) admin: String,
}

impl Ports {
    pub(super) fn of(cluster: &Cluster, index: usize) -> Ports {
        let [client, thrift, admin] = [cluster.addresses(), cluster.thrift_addresses(), cluster.admin_addresses()]
            .map(|mut all| all.swap_remove(index));
        Ports { client, thrift, kafka: cluster.kafka_addresses().swap_remove(index), admin }
    }
}

/// The credential that a client presents.
#[derive(Clone)]
pub(super) enum Credential {
    Nothing,
    Token(String),
    Certificate(Arc<ClientConfig>),
}

/// The numbers of the probes that have been served. A probe reports that itself, or the instance that its call reached
/// does.
pub(super) type ServedProbes = watch::Sender<BTreeSet<u32>>;

/// One client's attempt at an operation.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) number: u32,
    pub(super) ports: Ports,
    pub(super) credential: Credential,
    served: ServedProbes,
}

impl Probe {
    pub(super) fn new(ports: &Ports, credential: Credential, served: &ServedProbes) -> Probe {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        Probe { number: NEXT.fetch_add(1, Ordering::Relaxed), ports: ports.clone(), credential, served: served.clone() }
    }

    /// Records that the node has served this probe.
    pub(super) fn mark_served(&self) {
        self.served.send_if_modified(|served| served.insert(self.number));
    }

    /// Resolves once this probe has been served.
    pub(super) async fn served(&self) {
        let _ = self.served.subscribe().wait_for(|served| served.contains(&self.number)).await;
    }

    fn token(&self) -> Option<&str> {
        if let Credential::Token(token) = &self.credential { Some(token) } else { None }
    }

    pub(super) async fn connect(&self, address: &str) -> Result<Box<dyn Io>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let Credential::Certificate(config) = &self.credential else { return Ok(Box::new(stream)) };
        Ok(Box::new(TlsConnector::from(config.clone()).connect(ServerName::try_from("127.0.0.1")?, stream).await?))
    }

    /// Builds a request to the client port.
    pub(super) fn request(&self, method: &str, target: &str) -> request::Builder {
        let request = Request::builder().method(method).uri(target).header("host", &self.ports.client);
        let request = FORGED_HEADERS.into_iter().fold(request, |request, name| request.header(name, FORGED));
        self.token()
            .into_iter()
            .fold(request, |request, token| request.header("authorization", format!("Bearer {token}")))
    }

    /// Builds a request to the admin port, as a signed-in browser would.
    pub(super) fn browse(&self, method: &str, path: &str) -> request::Builder {
        let scheme = if matches!(self.credential, Credential::Certificate(_)) { "https" } else { "http" };
        let request = Request::builder().method(method).uri(path).header("host", &self.ports.admin);
        let request = request.header("origin", format!("{scheme}://{}", self.ports.admin));
        let port = self.ports.admin.rsplit(':').next().unwrap_or_default();
        request.header("cookie", format!("weft-token-{port}={}", self.token().unwrap_or_default()))
    }

    pub(super) async fn http(&self, address: &str) -> Result<Http> {
        let (send, connection) = http1::handshake(TokioIo::new(self.connect(address).await?)).await?;
        tokio::spawn(connection.with_upgrades());
        Ok(Http(send))
    }

    pub(super) async fn grpc(&self) -> Result<Grpc> {
        let (send, connection) = h2::client::handshake(self.connect(&self.ports.client).await?).await?;
        tokio::spawn(connection);
        Ok(Grpc { send, probe: self.clone() })
    }

    pub(super) async fn thrift(&self) -> Result<Thrift> {
        let mut info = vec![("weft-timeout-ms".into(), "600000".into())];
        info.extend(FORGED_HEADERS.map(|name| (name.into(), FORGED.into())));
        info.extend(self.token().map(|token| ("weft-token".into(), token.to_owned().into())));
        Ok(Thrift { io: self.connect(&self.ports.thrift).await?, header: Header { info, ..Header::default() } })
    }
}

/// Fails with the rejection that a text names, if any.
pub(super) fn check_text(text: &[u8]) -> Result<()> {
    let text = String::from_utf8_lossy(text);
    match REFUSALS.iter().find(|(code, ..)| text.contains(reason(*code))) {
        Some((code, ..)) => bail!(Outcome::Refused(*code)),
        None => Ok(()),
    }
}

/// Fails with the gRPC status in these headers, unless it is absent or OK.
pub(super) fn check_status(headers: &HeaderMap) -> Result<()> {
    let Some(status) = headers.get("grpc-status").filter(|status| *status != "0") else { return Ok(()) };
    match REFUSALS.iter().find(|(.., grpc)| status == grpc) {
        Some((code, ..)) => bail!(Outcome::Refused(*code)),
        None => bail!("{headers:?}"),
    }
}

/// An HTTP/1.1 connection.
pub(super) struct Http(http1::SendRequest<Full<Bytes>>);

impl Http {
    /// Sends a request and returns the response with its body unread. Fails on an error status.
    pub(super) async fn begin(&mut self, request: request::Builder, body: &'static str) -> Result<Response<Incoming>> {
        self.0.ready().await?;
        let response = self.0.send_request(request.body(body.into())?).await?;
        let status = response.status();
        if let Some((code, ..)) = REFUSALS.iter().find(|(_, http, _)| status == *http) {
            bail!(Outcome::Refused(*code));
        }
        if status >= StatusCode::BAD_REQUEST {
            bail!("{status}: {:?}", response.collect().await?.to_bytes());
        }
        Ok(response)
    }

    /// Like `begin`, but also reads the whole body.
    pub(super) async fn complete(&mut self, request: request::Builder, body: &'static str) -> Result<()> {
        self.begin(request, body).await?.collect().await?;
        Ok(())
    }
}

/// A gRPC connection.
pub(super) struct Grpc {
    send: h2::client::SendRequest<Bytes>,
    probe: Probe,
}

/// A gRPC call in progress.
pub(super) struct Call {
    send: h2::SendStream<Bytes>,
    response: h2::RecvStream,
    read: BytesMut,
}

impl Grpc {
    /// Sends a call's first messages and waits for the response headers. `is_all` ends the request stream.
    pub(super) async fn begin(&self, method: &str, first: &[impl prost::Message], is_all: bool) -> Result<Call> {
        let (response, mut send) = self.open(method).await?;
        // If the call is already rejected, the send fails and the response has the reason.
        let _ = send.send_data(first.iter().flat_map(framed).collect(), is_all);
        let (head, response) = response.await?.into_parts();
        check_status(&head.headers)?;
        Ok(Call { send, response, read: BytesMut::new() })
    }

    /// Makes a call that has trailers and no message.
    pub(super) async fn send_trailers(&self, method: &str, trailers: HeaderMap) -> Result<()> {
        let (response, mut send) = self.open(method).await?;
        // If the call is already rejected, the response has the reason.
        let _ = send.send_trailers(trailers);
        check_status(response.await?.headers())
    }

    async fn open(&self, method: &str) -> Result<(h2::client::ResponseFuture, h2::SendStream<Bytes>)> {
        let request = self.probe.request("POST", &format!("http://{}/{method}", self.probe.ports.client));
        let request = request.header("content-type", "application/grpc").header("te", "trailers").body(())?;
        Ok(self.send.clone().ready().await?.send_request(request, false)?)
    }

    pub(super) async fn unary<A: prost::Message + Default>(
        &self,
        method: &str,
        request: impl prost::Message,
    ) -> Result<A> {
        let mut call = self.begin(method, &[request], true).await?;
        let response = call.next().await?.context("no response")?;
        call.next::<A>().await?;
        Ok(response)
    }
}

impl Call {
    /// Sends a message. A failure shows in the response.
    pub(super) fn send(&mut self, message: &impl prost::Message) {
        let _ = self.send.send_data(framed(message).into(), false);
    }

    /// Returns the next response message, or `None` at the end.
    pub(super) async fn next<A: prost::Message + Default>(&mut self) -> Result<Option<A>> {
        loop {
            let length = self.read.get(1..5).map(|mut length| length.get_u32() as usize);
            if let Some(length) = length.filter(|length| self.read.len() >= 5 + length) {
                return Ok(Some(A::decode(&self.read.split_to(5 + length)[5..])?));
            }
            let Some(data) = self.response.data().await.transpose()? else {
                return check_status(&self.response.trailers().await?.unwrap_or_default()).map(|()| None);
            };
            self.response.flow_control().release_capacity(data.len())?;
            self.read.extend_from_slice(&data);
        }
    }
}

fn framed(message: &impl prost::Message) -> Vec<u8> {
    [&[0], &(message.encoded_len() as u32).to_be_bytes()[..], &message.encode_to_vec()].concat()
}

/// A Thrift connection that uses THeader.
pub(super) struct Thrift {
    io: Box<dyn Io>,
    header: Header,
}

impl Thrift {
    /// Calls `SERVICE:METHOD`, and fails unless the result is a success.
    pub(super) async fn call(&mut self, name: &str, arguments: Vec<(i16, Tree)>) -> Result<()> {
        let head = MessageHeader { protocol: Protocol::Binary, kind: MessageType::Call, name, seqid: 0 };
        self.send(head.join(&Tree::Struct(arguments).write(head.protocol))).await
    }

    /// Like `call`, for a call that is already encoded in the binary protocol.
    pub(super) async fn send(&mut self, call: Vec<u8>) -> Result<()> {
        let protocol = Protocol::Binary;
        let limits = Limits::default();
        self.io.write_all(&Envelope::Header(self.header.clone()).wrap(call)).await?;
        self.io.flush().await?;
        let mut messages = MessageDecoder::new(Transport::Header, limits);
        let mut read = BytesMut::new();
        let response = loop {
            match messages.next(&mut read) {
                Err(wire::Error::Incomplete) if self.io.read_buf(&mut read).await? == 0 => bail!(Outcome::Ended),
                Err(wire::Error::Incomplete) => {}
                response => break response?.payload,
            }
        };
        let (head, result) = MessageHeader::split(&response)?;
        if head.kind == MessageType::Exception {
            let message = Exception::read(protocol, &result)?.message;
            let code = message.split(':').next().and_then(code_of);
            bail!(code.map_or(Outcome::Failed(message), Outcome::Refused));
        }
        // Weft's own methods return their exception in field 1, and its field 1 is the error code.
        match wire::field(protocol, &result, &[1, 1], limits)? {
            Some(code) => {
                bail!(Outcome::Refused(ErrorCode::try_from(i64::from_be_bytes(code[..].try_into()?) as i32)?))
            }
            None => Ok(()),
        }
    }
}
