//! The connector that hyper's client uses for webhooks.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use tokio::sync::OnceCell;
use tokio::time::timeout;
use weft_cluster_registry::registry::Webhook;
use weft_common::address::is_loopback_or_link_local;
use weft_host::{BoxFuture, Connection, Host, LocalAddresses};
use weft_net::endpoint::{AppProtocol, Dialer, InstanceEndpoint, OpenConnection};

use crate::handlers::HandlersConfig;

/// Timeout for opening a connection, including DNS, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens connections. Cheap to clone.
#[derive(Clone)]
pub(super) struct Connector {
    host: Arc<dyn Host>,
    tls_ca: PathBuf,
    /// `handlers.webhook_local`.
    local: bool,
    /// The rule for the binding, whatever `local` is.
    local_addresses: LocalAddresses,
    /// The TLS dialer. Created for the first HTTPS webhook, because it loads the trust store of about 150 certificates.
    secure: Arc<OnceCell<Dialer>>,
}

impl Connector {
    pub(super) fn new(host: Arc<dyn Host>, config: &HandlersConfig) -> Connector {
        let tls_ca = config.webhook_tls_ca.clone();
        let local = config.webhook_local;
        Connector { host, tls_ca, local, local_addresses: LocalAddresses::Allowed, secure: Arc::default() }
    }

    /// Returns a connector for the webhooks of remote tenants.
    pub(super) fn without_local_addresses(&self) -> Connector {
        Connector { local_addresses: LocalAddresses::Denied, ..self.clone() }
    }

    async fn open(&self, url: &str) -> Result<TokioIo<OpenConnection>, String> {
        let Webhook { tls, address } = Webhook::read(url)?;
        let Connection { io, remote } =
            self.host.connect_restricted(&address, self.local_addresses).await.map_err(|error| error.to_string())?;
        // Check the connected address instead of the name, because a name can resolve differently each time.
        if !self.local && is_loopback_or_link_local(remote.ip()) {
            return Err(format!("{remote} is a loopback or link-local address, but handlers.webhook_local is false"));
        }
        if !tls {
            return Ok(TokioIo::new(OpenConnection::new(io, ())));
        }
        let endpoint = InstanceEndpoint { address, tls, ..InstanceEndpoint::default() };
        let io = self.dialer().await?.secure(io, &endpoint, AppProtocol::Http1).await?;
        Ok(TokioIo::new(OpenConnection::new(io, ())))
    }

    async fn dialer(&self) -> Result<&Dialer, String> {
        let make = || async {
            let host = self.host.clone();
            let tls_ca = self.tls_ca.clone();
            let roots = self.host.run_blocking(move || roots(&*host, &tls_ca)).await?;
            Ok(Dialer::with_roots(self.host.clone(), roots))
        };
        self.secure.get_or_try_init(make).await
    }
}

/// Loads the CAs trusted for webhooks from the PEM file `tls_ca`, or from the system's trust store if the path is empty.
///
/// # Errors
/// Returns a message that names `handlers.webhook_tls_ca` if they cannot be loaded.
pub fn roots(host: &dyn Host, tls_ca: &Path) -> Result<RootCertStore, String> {
    let roots = match tls_ca.as_os_str().is_empty() {
        true => weft_tls::system_roots().map_err(|error| error.to_string()),
        false => weft_tls::roots(&*host.disk(), tls_ca).map_err(|error| error.to_string()),
    };
    roots.map_err(|error| format!("handlers.webhook_tls_ca: {error}"))
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<OpenConnection>;
    type Error = String;
    type Future = BoxFuture<'static, Result<TokioIo<OpenConnection>, String>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let opened = timeout(CONNECT_TIMEOUT, connector.open(&uri.to_string())).await;
            opened.map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
        })
    }
}
