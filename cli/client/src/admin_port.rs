//! A client for a node's admin port, used by commands that read its pages.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use weft_cli_base::server::Target;
use weft_sdk::Io;

/// Time limit for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response. A metrics page typically has a few hundred KiB.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The path of the cluster view, which includes the ID of the node's cluster.
pub const VIEW: &str = "/debug/view";

/// The address of a node's admin port, and how to connect to it.
pub struct AdminPort {
    address: SocketAddr,
    /// The TLS connector, and the name that the port's certificate must contain.
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl AdminPort {
    /// Returns a plaintext client, which suffices for health probes. A wildcard listen address is replaced by loopback.
    pub(super) fn plain(listen: SocketAddr) -> AdminPort {
        let ip = match listen.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        AdminPort { address: SocketAddr::new(ip, listen.port()), tls: None }
    }

    /// Returns a client that can read all pages. It uses the TLS settings of `target` if the port requires TLS.
    ///
    /// `cluster_id` is the expected cluster, if known, because a node of another cluster may run on the same machine.
    ///
    /// # Errors
    /// Fails as [`AdminPort::page`] does, or if the node belongs to another cluster.
    pub async fn open(listen: SocketAddr, target: &Target, cluster_id: Option<u64>) -> Result<AdminPort, String> {
        let mut port = AdminPort::plain(listen);
        let view = match port.request(VIEW).await? {
            // The request is valid, so only a port that requires TLS rejects it with this status.
            (StatusCode::BAD_REQUEST, _) => port.secure(target).await?,
            response => port.page_of(response)?,
        };
        let view: Value = serde_json::from_str(&view).unwrap_or_default();
        // A cluster ID of 0 means that the node has not joined a cluster yet.
        let is_of = |id: u64| view["cluster"] == format!("{id:016x}");
        if cluster_id.is_none_or(is_of) || is_of(0) {
            Ok(port)
        } else {
            Err(format!("the node on {} belongs to a different cluster", port.address))
        }
    }

    /// Switches to TLS, and returns the cluster view. The certificate may name the port's address or the host of any of
    /// the target's servers.
    async fn secure(&mut self, target: &Target) -> Result<String, String> {
        let tls = target.tls().map_err(|failure| failure.message)?;
        let connector = TlsConnector::from(tls.config(&[]).map_err(|error| error.to_string())?);
        self.tls = Some((connector.clone(), self.address.ip().into()));
        let by_address = self.page(VIEW).await;
        if by_address.is_err() {
            for name in target.servers.iter().filter_map(|server| host(server)) {
                self.tls = Some((connector.clone(), name));
                if let Ok(view) = self.page(VIEW).await {
                    return Ok(view);
                }
            }
        }
        by_address
    }

    /// Fetches the page at `path`.
    ///
    /// # Errors
    /// Returns the node's error message, or the reason why it did not respond.
    pub async fn page(&self, path: &str) -> Result<String, String> {
        self.page_of(self.request(path).await?)
    }

    fn page_of(&self, response: (StatusCode, String)) -> Result<String, String> {
        match response {
            (StatusCode::OK, page) => Ok(page),
            (StatusCode::NOT_FOUND, _) => {
                Err(format!("{} is not a Weft admin port; check --admin-listen", self.address))
            }
            (_, why) => Err(why),
        }
    }

    async fn request(&self, path: &str) -> Result<(StatusCode, String), String> {
        let address = self.address;
        match tokio::time::timeout(REQUEST_TIMEOUT, self.get(path)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) if self.tls.is_some() => {
                Err(format!("TLS connection to {address} failed: {error}; check --tls-ca and --tls-cert"))
            }
            Ok(Err(error)) => Err(format!("cannot reach the admin port at {address}: {error}")),
            Err(_) => Err(format!("the admin port at {address} did not respond within {REQUEST_TIMEOUT:?}")),
        }
    }

    async fn get(&self, path: &str) -> Result<(StatusCode, String), Box<dyn std::error::Error + Send + Sync>> {
        let stream = TcpStream::connect(self.address).await?;
        let stream: Box<dyn Io> = match &self.tls {
            Some((connector, name)) => Box::new(connector.connect(name.clone(), stream).await?),
            None => Box::new(stream),
        };
        let request = Request::get(path).header(header::HOST, self.address.to_string()).body(Empty::<Bytes>::new())?;
        let (status, body) = weft_net::one_request::send(stream, request, |response| async {
            (response.status(), Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await)
        })
        .await?;
        Ok((status, String::from_utf8_lossy(&body?.to_bytes()).trim().to_owned()))
    }
}

/// The host of `host:port` or `https://host:port`.
fn host(server: &str) -> Option<ServerName<'static>> {
    let uri: http::Uri = server.parse().ok()?;
    uri.host()?.trim_matches(['[', ']']).to_owned().try_into().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use weft_cli_base::args::TargetFlags;

    use super::*;

    /// Starts a server that returns `response` to every request.
    pub(crate) async fn stub_server(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 256];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        address
    }

    #[tokio::test]
    async fn rejects_node_of_another_cluster() {
        let target = Target::new(TargetFlags::default());
        let open = async |node, cluster_id| AdminPort::open(node, &target, cluster_id).await.map(drop);
        let node = stub_server("HTTP/1.1 200 OK\r\ncontent-length: 30\r\n\r\n{\"cluster\":\"0000000000c0ffee\"}").await;
        assert_eq!((open(node, Some(0x00c0_ffee)).await, open(node, None).await), (Ok(()), Ok(())));
        assert_eq!(open(node, Some(7)).await, Err(format!("the node on {node} belongs to a different cluster")));
        let empty =
            stub_server("HTTP/1.1 200 OK\r\ncontent-length: 30\r\n\r\n{\"cluster\":\"0000000000000000\"}").await;
        assert_eq!(open(empty, Some(7)).await, Ok(()));
    }

    #[tokio::test]
    async fn switches_to_tls_whatever_the_wording_of_the_rejection() {
        let node = stub_server("HTTP/1.1 400 Bad Request\r\ncontent-length: 9\r\n\r\nuse https").await;
        let error = AdminPort::open(node, &Target::new(TargetFlags::default()), None).await.map(drop).unwrap_err();
        assert_ne!(error, "use https", "the request is not repeated with TLS");
    }

    #[test]
    fn extracts_host_from_server_address() {
        for (server, name) in [("n1:7400", "n1"), ("https://localhost:7400", "localhost"), ("[::1]:7400", "::1")] {
            assert_eq!(host(server), ServerName::try_from(name).ok(), "{server}");
        }
    }
}
