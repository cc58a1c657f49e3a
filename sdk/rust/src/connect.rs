//! Opens connections. The connector is pluggable, so that a simulation can supply its own network.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Endpoint, Uri};

use crate::error::{ConnectFailure, ConnectFailureKind, Error, ErrorCode, chain, root_cause};
use crate::tls::{self, Tls, TlsDialer};
use crate::token::{Channel, Token};
use crate::transport::{AddressRotation, Liveness, WatchedIo};

/// The flow-control window of one gRPC stream. With tonic's default, bulk transfers use twice the CPU.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The connection's flow-control window, at the HTTP/2 maximum. With a smaller one, an unread subscription could block
/// the client's other streams.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The ping interval of a connection from [`channel`].
const CHANNEL_KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The maximum HTTP/2 frame size, which fits a default-sized batch.
const FRAME_BYTES: u32 = 128 << 10;

/// A bidirectional byte stream to a node.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

/// Opens byte streams to nodes. Pass one to [`Builder::connector`](crate::Builder::connector) to use a custom
/// transport.
#[derive(Clone)]
pub struct Connector {
    connect: Arc<dyn Fn(String) -> Connecting + Send + Sync>,
    /// The URI scheme of requests: `http` or `https`.
    scheme: &'static str,
}

impl Connector {
    /// Creates a connector from an async function that takes `host:port` and returns a stream.
    pub fn new<F, R, S>(connect: F) -> Connector
    where
        F: Fn(String) -> R + Send + Sync + 'static,
        R: Future<Output = io::Result<S>> + Send + 'static,
        S: Io,
    {
        let connect = move |address| -> Connecting {
            let connecting = connect(address);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Io>) })
        };
        Connector { connect: Arc::new(connect), scheme: "http" }
    }

    /// Returns the default connector, which uses TCP with `TCP_NODELAY`. It tries a name's addresses in rotation.
    pub fn tcp() -> Connector {
        let rotation = Arc::new(AddressRotation::default());
        Connector::new(move |name: String| {
            let rotation = rotation.clone();
            async move { rotation.connect(&name).await }
        })
    }

    /// Opens a byte stream to `host:port`.
    ///
    /// # Errors
    ///
    /// The transport's error.
    pub async fn open(&self, address: &str) -> io::Result<Box<dyn Io>> {
        (self.connect)(address.to_owned()).await
    }

    /// Wraps this connector's streams in TLS.
    pub(crate) fn with_tls(self, tls: TlsDialer) -> Connector {
        let connect = move |address: String| -> Connecting {
            let connecting = (self.connect)(address.clone());
            let tls = tls.clone();
            Box::pin(async move { tls.connect(&address, connecting.await?).await })
        };
        Connector { connect: Arc::new(connect), scheme: "https" }
    }
}

/// The timeouts of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// The timeout for connecting, including handshakes.
    pub(crate) connect: Duration,
    /// The interval between HTTP/2 pings, even when idle.
    pub(crate) keep_alive: Duration,
}

/// Validates and normalizes a node address: `host:port`, optionally prefixed with `https://` or `http://`.
///
/// Surrounding whitespace and trailing slashes are removed.
///
/// # Errors
///
/// `Invalid` if the address is malformed.
///
/// # Examples
///
/// ```
/// use weft_sdk::server_address;
///
/// assert_eq!(server_address("https://weft.example:7400/").ok().as_deref(), Some("https://weft.example:7400"));
/// assert!(server_address("weft.example").is_err());
/// ```
pub fn server_address(text: &str) -> Result<String, Error> {
    let wrong = |why: &str| Error::invalid(format!("`{text}` {why}: write host:port, for example 127.0.0.1:7400"));
    let server = text.trim().trim_end_matches('/');
    let (_, address) = split_scheme(server);
    if weft_common::address::host_and_port(address).is_some() {
        return Ok(server.to_owned());
    }
    // Substitute a valid host to find out whether the host or the port is invalid.
    let Some((_, port)) = address.rsplit_once(':') else { return Err(wrong("has no port")) };
    match weft_common::address::host_and_port(&format!("host:{port}")) {
        Some(_) => Err(wrong("is not host:port")),
        None => Err(wrong("has no port from 1 to 65535")),
    }
}

/// Splits an address into its scheme (`Some(true)` for TLS, `None` if absent) and its `host:port`.
fn split_scheme(server: &str) -> (Option<bool>, &str) {
    let schemes = [("https://", true), ("http://", false)];
    let explicit = schemes.iter().find_map(|(scheme, tls)| Some((Some(*tls), server.strip_prefix(scheme)?)));
    explicit.unwrap_or((None, server))
}

/// Returns each server's `host:port` and the connector to use. TLS is enabled if an address starts with `https://`, or
/// if `tls` is set and no address starts with `http://`.
///
/// # Errors
/// `Invalid` if an address is malformed, the schemes conflict, or a TLS file is unusable.
pub(crate) fn resolve_transport(
    servers: &[String],
    connector: Connector,
    tls: &Tls,
) -> Result<(Vec<String>, Connector), Error> {
    let servers = servers.iter().map(|server| server_address(server)).collect::<Result<Vec<_>, _>>()?;
    let wants = |wanted: bool| servers.iter().any(|server| split_scheme(server).0 == Some(wanted));
    if wants(true) && wants(false) {
        return Err(Error::invalid("some servers use https:// and others http://: use TLS for all or for none"));
    }
    let is_encrypted = wants(true) || tls.is_set() && !wants(false);
    let connector = if is_encrypted { connector.with_tls(TlsDialer::new(tls.clone())?) } else { connector };
    Ok((servers.iter().map(|server| split_scheme(server).1.to_owned()).collect(), connector))
}

/// Connects to one node, for calling services through Weft with a generated gRPC client.
///
/// `tls` and `token` work as they do for a [`Client`](crate::Client). Unlike
/// [`Client::channel`](crate::Client::channel), it does not fail over to other nodes.
///
/// # Errors
///
/// - `Invalid` if the address is malformed or a TLS file is unusable.
/// - `Unreachable` if the connection fails or is not established within `timeout`.
///
/// # Examples
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// // Generated by tonic from the service's own .proto file.
/// use weft_proto::demo::v1::{GreetRequest, greeter_client::GreeterClient};
/// use weft_sdk::Tls;
///
/// let channel = weft_sdk::channel("127.0.0.1:7400", &Tls::default(), None, Duration::from_secs(1)).await?;
/// let mut greeter = GreeterClient::new(channel);
/// let response = greeter.greet(GreetRequest { name: "world".into() }).await?;
/// println!("{}", response.into_inner().greeting);
/// # Ok(())
/// # }
/// ```
pub async fn channel(server: &str, tls: &Tls, token: Option<Token>, timeout: Duration) -> Result<Channel, Error> {
    let (servers, connector) = resolve_transport(&[server.to_owned()], Connector::tcp(), tls)?;
    let timing = Timing { connect: timeout, keep_alive: CHANNEL_KEEP_ALIVE };
    Ok(open(&connector, &servers[0], token, timing).await?.following_token())
}

/// Returns whether waiting is unlikely to fix a connection error: the port is closed, TLS failed, the credentials
/// were rejected, or the node is too old.
pub(crate) fn is_refusal(error: &Error) -> bool {
    match error {
        Error::Unreachable(failure) => failure.kind() != ConnectFailureKind::Other,
        _ => is_forbidden(error) || error.code() == ErrorCode::FeatureLevel,
    }
}

/// Returns whether a node rejected the client's credentials or permissions.
pub(crate) fn is_forbidden(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unauthenticated | ErrorCode::PermissionDenied)
}

/// Returns a human-readable explanation of why connecting to `address` failed with `error`.
pub fn explain(address: &str, error: &(dyn std::error::Error + 'static)) -> String {
    diagnose(address, error).to_string()
}

/// Classifies and explains the failure of a connection to `address`.
pub(crate) fn diagnose(address: &str, error: &(dyn std::error::Error + 'static)) -> ConnectFailure {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let tls = error.downcast_ref().or_else(|| inner.and_then(|inner| inner.downcast_ref()));
        if let Some(message) = tls.and_then(|error| tls::explain(address, error)) {
            return ConnectFailure::new(ConnectFailureKind::Tls, message);
        }
        if error.downcast_ref().and_then(h2::Error::reason) == Some(h2::Reason::INADEQUATE_SECURITY) {
            return ConnectFailure::new(ConnectFailureKind::Tls, tls::wants_tls(address));
        }
        match error.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => {
                let message = format!(
                    "nothing listens on {address}: is a node running there? `weft dev` starts a development cluster"
                );
                return ConnectFailure::new(ConnectFailureKind::NotListening, message);
            }
            Some(io::ErrorKind::TimedOut) => return format!("{address} is not responding").into(),
            Some(io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof) => {
                return format!(
                    "{address} closed the connection: it is not a node's client port, or the node is stopping"
                )
                .into();
            }
            _ => cause = error.source(),
        }
    }
    let text = chain(error);
    let inmost = root_cause(error);
    if text.contains("lookup") || text.contains("resolve") {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        return format!("the name {host} does not resolve").into();
    }
    // The HTTP/2 layer keeps only the text of a TLS error, not its type.
    if text.contains("CertificateRequired") {
        return ConnectFailure::new(ConnectFailureKind::Tls, tls::wants_certificate(address));
    }
    if text.contains("http2") || text.contains("h2 protocol") || text.contains("frame") {
        return format!("{address} responds, but is not a node's client port (gRPC)").into();
    }
    format!("{address}: {inmost}").into()
}

/// Opens an HTTP/2 connection to `host:port`.
pub(crate) async fn open(
    connector: &Connector,
    address: &str,
    token: Option<Token>,
    timeout: Timing,
) -> Result<Channel, Error> {
    let wrong = |error| Error::invalid(format!("`{address}` is not host:port: {}", chain(&error)));
    let origin = format!("{}://{address}", connector.scheme).parse::<Uri>();
    let origin = origin.map_err(|error| Error::invalid(format!("`{address}` is not host:port: {error}")))?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(wrong)?
        // The connector handles TLS. An `https` endpoint would make tonic attempt it too, so only the origin has that
        // scheme.
        .origin(origin)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keep_alive_interval(timeout.keep_alive)
        .keep_alive_timeout(timeout.keep_alive)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true);
    let connector = connector.clone();
    let target = address.to_owned();
    let liveness = Arc::new(Liveness::new(timeout.keep_alive));
    let watched = liveness.clone();
    let service = tower::service_fn(move |_| {
        let liveness = watched.clone();
        let connecting = (connector.connect)(target.clone());
        async move {
            liveness.check()?;
            let io = WatchedIo { io: connecting.await?, liveness };
            Ok::<_, io::Error>(TokioIo::new(io))
        }
    });
    let opening = endpoint.connect_with_connector(service);
    match tokio::time::timeout(timeout.connect, opening).await {
        Ok(Ok(channel)) => Ok(Channel::new(channel, token, liveness)),
        Ok(Err(error)) => Err(Error::Unreachable(diagnose(address, &error))),
        Err(_) => Err(Error::Unreachable(format!("{address}: no connection in {:?}", timeout.connect).into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_and_validates_addresses() {
        for (text, address) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("http://node-1.example:7400/", "http://node-1.example:7400"),
            ("https://node-1.example:7400/", "https://node-1.example:7400"),
            (" [::1]:7400", "[::1]:7400"),
        ] {
            assert_eq!(server_address(text).expect(text), address);
        }
        for (text, why) in [
            ("nonsense", "`nonsense` has no port"),
            ("a:b", "no port from 1 to 65535"),
            ("a:0", "no port from 1"),
            (":7400", "not host:port"),
            ("::1:7400", "not host:port"),
            ("[name]:7400", "not host:port"),
            ("a:+80", "no port from 1 to 65535"),
            ("http://a/b:7400", "not host:port"),
            ("", "has no port"),
        ] {
            let error = server_address(text).expect_err(text).to_string();
            assert!(error.contains(why) && error.contains("127.0.0.1:7400"), "{error}");
        }
    }

    #[test]
    fn scheme_and_settings_select_tls() {
        let scheme = |servers: &[&str], tls: &Tls| {
            let servers: Vec<String> = servers.iter().map(|server| (*server).to_owned()).collect();
            resolve_transport(&servers, Connector::tcp(), tls)
                .map(|(servers, connector)| (servers.join(","), connector.scheme))
        };
        let none = Tls::default();
        let named = Tls::default().ca_file("nowhere.pem");
        assert_eq!(scheme(&["a:1", "b:2"], &none).expect("good"), ("a:1,b:2".into(), "http"));
        assert_eq!(scheme(&["https://a:1", "b:2"], &none).expect("good"), ("a:1,b:2".into(), "https"));
        assert_eq!(scheme(&["http://a:1"], &named).expect("no file is read"), ("a:1".into(), "http"));
        assert!(scheme(&["a:1"], &named).expect_err("it is read").to_string().contains("nowhere.pem"));
        assert!(
            scheme(&["https://a:1", "http://b:2"], &none)
                .expect_err("both")
                .to_string()
                .contains("for all or for none")
        );
    }

    #[test]
    fn only_closed_ports_and_tls_failures_are_refusals() {
        let expired = io::Error::other(rustls::Error::from(rustls::CertificateError::Expired));
        for (error, kind) in [
            (io::ErrorKind::ConnectionRefused.into(), ConnectFailureKind::NotListening),
            (expired, ConnectFailureKind::Tls),
            (io::ErrorKind::TimedOut.into(), ConnectFailureKind::Other),
        ] {
            let failure = diagnose("a:1", &error);
            assert_eq!(failure.kind(), kind);
            assert_eq!(is_refusal(&Error::Unreachable(failure)), kind != ConnectFailureKind::Other);
        }
        assert!(!is_refusal(&Error::Unreachable("nothing listens on a:1".into())), "the text decides nothing");
    }

    #[test]
    fn wrong_addresses_are_explained() {
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert!(explain("a:1", &refused).starts_with("nothing listens on a:1"));
        assert_eq!(
            explain("a:1", &io::Error::other("http2 error")),
            "a:1 responds, but is not a node's client port (gRPC)"
        );
        assert_eq!(
            explain("a:1", &io::Error::other("failed to lookup address information")),
            "the name a does not resolve"
        );
        let closed = io::Error::from(io::ErrorKind::BrokenPipe);
        assert!(explain("a:1", &closed).starts_with("a:1 closed the connection"));
        assert_eq!(explain("a:1", &io::Error::other("odd")), "a:1: odd");
    }
}
