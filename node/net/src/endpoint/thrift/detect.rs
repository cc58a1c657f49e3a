//! Detects a Thrift server's protocol, transport and multiplexing by calling a method that does not exist.
//!
//! A Node.js server without an `error` listener exits when it cannot parse a message, and no message is valid in every
//! protocol. Probes therefore start with the format that a client uses, which is the server's own if that client could also
//! call the server directly.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use weft_proto::v1::ThriftInstance;
use weft_proto::v1::ThriftProtocol::{self, Binary, Compact, Json};
use weft_proto::v1::ThriftTransport::{
    self, Framed, FramedZlib, Header, HeaderHttp, HeaderZlib, Http, Unframed, Zlib, ZlibInFrames,
};
use weft_thrift_wire::Transport;

use super::probe;
use crate::endpoint::{AppProtocol, Dialer, InstanceEndpoint};

const UNKNOWN_METHOD: &str = "weftDetect";
/// After this long without a response, a probe closes its sending side. A server that misread the probe and is waiting for
/// more bytes then closes the connection, whereas a server that is only busy still responds.
const HALF_CLOSE_AFTER: Duration = Duration::from_millis(150);
/// The delay for HTTP, whose servers may treat a half-close as a cancellation.
const HTTP_HALF_CLOSE_AFTER: Duration = Duration::from_millis(500);
/// The time limit for connecting, and for the response to one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The default order. Node.js servers that use the binary protocol survive every probe up to their own format.
const FORMATS: [(ThriftTransport, ThriftProtocol); 24] = [
    (Framed, Binary),
    (Unframed, Binary),
    (Header, Binary),
    (Framed, Compact),
    (Unframed, Compact),
    (Http, Binary),
    (Http, Compact),
    (HeaderHttp, Binary),
    (Framed, Json),
    (Unframed, Json),
    (Http, Json),
    (Header, Compact),
    (HeaderHttp, Compact),
    (Zlib, Binary),
    (Zlib, Compact),
    (Zlib, Json),
    (FramedZlib, Binary),
    (FramedZlib, Compact),
    (FramedZlib, Json),
    (ZlibInFrames, Binary),
    (ZlibInFrames, Compact),
    (ZlibInFrames, Json),
    (HeaderZlib, Binary),
    (HeaderZlib, Compact),
];

/// The reason why a format was not detected. No call has been sent, so a retry is safe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DetectError {
    /// No connection could be opened.
    Unreachable(String),
    /// The server did not respond to any probe.
    NoResponse,
}

impl fmt::Display for DetectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DetectError::Unreachable(reason) => f.write_str(reason),
            DetectError::NoResponse => f.write_str(
                "it does not respond in any Thrift format; specify the format with `weft service register --thrift`",
            ),
        }
    }
}

impl std::error::Error for DetectError {}

enum Outcome {
    /// The server responded, with this method name.
    Response(String),
    /// The server closed the connection or sent something else.
    Rejected,
    TimedOut,
}

/// Probes one instance.
pub struct Detector<'a> {
    /// Opens a connection for each probe.
    pub dialer: &'a Dialer,
    /// The instance.
    pub endpoint: &'a InstanceEndpoint,
    /// The service's name in the IDL.
    pub service: &'a str,
    /// The parts of the format that the registration specifies.
    pub registered: &'a ThriftInstance,
}

impl Detector<'_> {
    /// Completes the registered format. `transport` and `protocol` are those of a client, or unspecified.
    ///
    /// # Errors
    /// Fails if the server is unreachable or responds to no probe.
    pub async fn detect(
        &self,
        transport: ThriftTransport,
        protocol: ThriftProtocol,
    ) -> Result<ThriftInstance, DetectError> {
        let mut rejected = Vec::new();
        for multiplexed in self.candidates(transport, protocol) {
            let plain = ThriftInstance { multiplexed: false, ..multiplexed.clone() };
            match self.probe(&multiplexed, &[]).await? {
                // Only a multiplexed processor removes the prefix. It may also have a default processor, which would
                // respond to calls without a prefix in place of this service.
                Outcome::Response(name) if name == UNKNOWN_METHOD || self.registered.multiplexed => {
                    return Ok(multiplexed);
                }
                Outcome::Response(_) => match self.probe(&plain, &[]).await? {
                    Outcome::Response(_) => return Ok(plain),
                    Outcome::Rejected => return Ok(multiplexed),
                    Outcome::TimedOut => return Err(DetectError::NoResponse),
                },
                Outcome::Rejected if !self.registered.multiplexed => rejected.push(plain),
                Outcome::Rejected | Outcome::TimedOut => {}
            }
        }

        // A multiplexed server rejects the prefix of a service that is only its default processor.
        for plain in rejected {
            if let Outcome::Response(_) = self.probe(&plain, &[]).await? {
                return Ok(plain);
            }
        }
        Err(DetectError::NoResponse)
    }

    /// Returns `format` with THeader if the server accepts that too. Many THeader servers also accept plain messages, so a
    /// format that was detected for another client may lack it.
    ///
    /// # Errors
    /// Fails if the server is unreachable.
    pub async fn add_theader(&self, format: &ThriftInstance) -> Result<ThriftInstance, DetectError> {
        let transport = match (format.transport(), format.protocol()) {
            _ if self.registered.transport() != ThriftTransport::Unspecified => None,
            (Http, Binary | Compact) => Some(HeaderHttp),
            (Framed | Unframed, Binary) => Some(Header),
            (FramedZlib | Zlib, Binary | Compact) => Some(HeaderZlib),
            // A THeader frame would stop a compact Node.js server. That skips an empty frame, which THeader servers reject.
            (Framed, Compact) => matches!(self.probe(format, &[0; 4]).await?, Outcome::Rejected).then_some(Header),
            _ => None,
        };
        let Some(transport) = transport else { return Ok(format.clone()) };
        let with_theader = ThriftInstance { transport: transport.into(), ..format.clone() };
        let is_accepted = matches!(self.probe(&with_theader, &[]).await?, Outcome::Response(_));
        Ok(if is_accepted { with_theader } else { format.clone() })
    }

    /// Returns the formats that the registration allows, multiplexed, in the order in which to probe them.
    fn candidates(&self, transport: ThriftTransport, protocol: ThriftProtocol) -> Vec<ThriftInstance> {
        let first = match (transport, protocol) {
            // The default order reaches these without stopping a server that has the client's format. Starting with them
            // would stop a framed binary Node.js server.
            (Unframed, Binary) | (Http | HeaderHttp, _) => None,
            // Node.js has no zlib transport, and stops at the first byte of one.
            _ if super::zlib_layer(transport).is_some() => None,
            client => Some(client),
        };
        let mut formats = FORMATS;
        formats.sort_by_key(|format| (Some(*format) != first, protocol == Json && format.1 != Json));

        let registered = self.registered;
        let is_allowed = |(transport, protocol): &(ThriftTransport, ThriftProtocol)| {
            [ThriftTransport::Unspecified, *transport].contains(&registered.transport())
                && [ThriftProtocol::Unspecified, *protocol].contains(&registered.protocol())
        };
        let candidate = |(transport, protocol): (ThriftTransport, ThriftProtocol)| ThriftInstance {
            transport: transport.into(),
            protocol: protocol.into(),
            multiplexed: true,
            http_path: registered.http_path.clone(),
        };
        formats.into_iter().filter(is_allowed).map(candidate).collect()
    }

    /// Sends `preamble` and one call on a new connection.
    async fn probe(&self, format: &ThriftInstance, preamble: &[u8]) -> Result<Outcome, DetectError> {
        let opened = timeout(PROBE_TIMEOUT, self.dialer.open(self.endpoint, AppProtocol::Other)).await;
        let opened = opened.map(|dialed| dialed.map_err(String::from));
        let opened = opened.unwrap_or_else(|_| Err(format!("no connection within {PROBE_TIMEOUT:?}")));
        let io = super::with_compression(opened.map_err(DetectError::Unreachable)?.io, format);
        let (mut reader, mut writer) = tokio::io::split(io);
        let request = probe::request(format, &self.endpoint.address, self.service, UNKNOWN_METHOD);

        let exchange = async {
            probe::send(&mut writer, &[preamble, &request].concat()).await?;
            let mut response = pin!(probe::receive(&mut reader, format));
            let is_http = super::transport(format) == Transport::Http;
            let half_close_after = if is_http { HTTP_HALF_CLOSE_AFTER } else { HALF_CLOSE_AFTER };
            if let Ok(response) = timeout(half_close_after, &mut response).await {
                return response;
            }
            // If this fails the server has closed the connection, which the read reports.
            let _ = writer.shutdown().await;
            response.await
        };
        Ok(match timeout(PROBE_TIMEOUT, exchange).await {
            Ok(Ok(response)) => Outcome::Response(response.name),
            Ok(Err(_)) => Outcome::Rejected,
            Err(_) => Outcome::TimedOut,
        })
    }
}
