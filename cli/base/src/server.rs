//! Connects commands to a cluster.

use std::time::Duration;

use tokio::time::Instant;
use weft_sdk::{Builder, Channel, Client, ConnectFailureKind, Error, Tls, Token};

use super::args::{TargetFlags, TlsFlags, TokenFlags};
use super::failure::Failure;

/// The node to connect to if none is specified.
const DEFAULT_SERVER: &str = "127.0.0.1:7400";
/// The namespace to use if none is specified.
const DEFAULT_NAMESPACE: &str = "default";
/// Timeout for the first connection and for each request, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout per node for opening a channel for service calls.
const CHANNEL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long refused connections are retried, so that a script can run a command right after it starts a node.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// Lower bound on the request timeout of `lazy_client`.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How long a request must be blocked before the reason is printed.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Interval between connection attempts, and between checks for blocked requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The cluster, credentials and namespace that a command uses.
pub struct Target {
    /// Nodes, as host:port or https://host:port.
    pub servers: Vec<String>,
    /// The trusted CAs and the client certificate.
    pub tls: TlsFlags,
    /// The bearer token.
    pub token: TokenFlags,
    /// The namespace of the names on the command line.
    pub namespace: String,
}

impl Target {
    /// Builds a target from the flags, with defaults for those that are not set.
    pub fn new(flags: TargetFlags) -> Target {
        let TargetFlags { server, tls, token, namespace } = flags;
        let servers = if server.is_empty() { vec![DEFAULT_SERVER.to_owned()] } else { server };
        Target { servers, tls, token, namespace: namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned()) }
    }

    /// Connects to the first node that responds.
    pub async fn connect(&self) -> Result<Client, Failure> {
        self.connect_within(TIMEOUT).await
    }

    /// Like `connect`, but limits the connection and each request to `timeout`.
    pub async fn connect_within(&self, timeout: Duration) -> Result<Client, Failure> {
        self.connect_with(self.client()?, timeout, !crate::output::wants_json()).await
    }

    /// Like `connect`, but writes nothing to stderr. For full-screen commands.
    pub async fn connect_silently(&self) -> Result<Client, Failure> {
        self.connect_with(self.client()?, TIMEOUT, false).await
    }

    /// Like `connect`, but also to a cluster that is too old for the other commands. For the commands that prepare an upgrade.
    pub async fn connect_to_any_release(&self) -> Result<Client, Failure> {
        self.connect_with(self.client()?.any_release(), TIMEOUT, !crate::output::wants_json()).await
    }

    async fn connect_with(&self, builder: Builder, timeout: Duration, reports_waits: bool) -> Result<Client, Failure> {
        let client = builder.timeout(timeout.min(TIMEOUT)).refused_at_once().start()?;
        if reports_waits {
            tokio::spawn(report_waits(client.clone()));
        }
        let mut connected = client.connected().await;
        let grace = timeout.min(STARTUP_GRACE);
        let deadline = Instant::now() + grace;
        if reports_waits && is_not_listening(&connected) {
            eprintln!("weft: waiting up to {grace:?} for a node to accept connections");
        }
        while is_not_listening(&connected) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            connected = client.connected().await;
        }
        connected?;
        Ok(client)
    }

    /// Returns a client without waiting for a connection. Each request retries for up to `timeout`, even if the nodes
    /// are not listening yet.
    pub fn lazy_client(&self, timeout: Duration) -> Result<Client, Failure> {
        Ok(self.client()?.timeout(timeout.clamp(TIMEOUT_MIN, TIMEOUT)).start()?)
    }

    /// Like `lazy_client`, but also for a cluster that is too old for the other commands.
    pub fn lazy_client_of_any_release(&self, timeout: Duration) -> Result<Client, Failure> {
        Ok(self.client()?.any_release().timeout(timeout.clamp(TIMEOUT_MIN, TIMEOUT)).start()?)
    }

    /// Returns a client for one node that presents no token and no certificate. It uses TLS if the target does.
    pub fn anonymous_client(&self, address: &str, timeout: Duration) -> Result<Client, Failure> {
        let scheme = if self.servers.iter().any(|server| server.starts_with("https://")) { "https://" } else { "" };
        let tls = self.tls.clone().anonymous().tls().map_err(Failure::invalid)?;
        Ok(Client::builder()
            .servers([format!("{scheme}{address}")])
            .tls(tls)
            .timeout(timeout)
            .refused_at_once()
            .ignore_redirects()
            .start()?)
    }

    /// Like `connect`, but moves to the standby after a switch, as an application does.
    pub async fn connect_following_redirects(&self) -> Result<Client, Failure> {
        self.connect_with(self.following_redirects()?, TIMEOUT, !crate::output::wants_json()).await
    }

    fn client(&self) -> Result<Builder, Failure> {
        Ok(self.following_redirects()?.ignore_redirects())
    }

    /// Returns the builder of a client that moves to the standby after a switch.
    pub fn following_redirects(&self) -> Result<Builder, Failure> {
        let builder =
            Client::builder().servers(self.servers.iter().cloned()).namespace(&self.namespace).tls(self.tls()?);
        Ok(match self.token()? {
            Some(token) => builder.token(token),
            None => builder,
        })
    }

    /// Loads the token that the flags specify.
    pub fn token(&self) -> Result<Option<Token>, Failure> {
        Ok(self.token.token()?)
    }

    /// Loads the TLS settings that the flags specify.
    pub fn tls(&self) -> Result<Tls, Failure> {
        self.tls.tls().map_err(Failure::invalid)
    }

    /// Opens a channel for service calls to the first node that responds.
    pub async fn channel(&self) -> Result<Channel, Failure> {
        let tls = self.tls()?;
        let token = self.token()?;
        let mut failures = Vec::new();
        for server in &self.servers {
            let opening = async {
                let channel = weft_sdk::channel(server, &tls, token.clone(), CHANNEL_TIMEOUT).await?;
                // A slow node is left to the timeout of the call.
                tokio::time::timeout(CHANNEL_TIMEOUT, channel.accepted()).await.unwrap_or(Ok(()))?;
                Ok::<_, Error>(channel)
            };
            match opening.await {
                Ok(channel) => return Ok(channel),
                Err(Error::Unreachable(reason)) => failures.push(reason.to_string()),
                Err(error) => return Err(error.into()),
            }
        }
        Err(Failure::unreachable(failures.join("; ")))
    }
}

/// Whether a server refused the TCP connection. Unlike a TLS error, that may resolve by itself.
fn is_not_listening(connected: &Result<(), Error>) -> bool {
    matches!(connected, Err(Error::Unreachable(failure)) if failure.kind() == ConnectFailureKind::NotListening)
}

/// Prints to stderr why a request is blocked, after `REPORT_AFTER` and whenever the reason changes. Never returns.
async fn report_waits(client: Client) {
    let mut since: Option<Instant> = None;
    let mut reported = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(reason) = client.waits_for() else {
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() >= REPORT_AFTER && reason != reported {
            eprintln!("weft: waiting: {reason}");
            reported = reason;
        }
    }
}
