//! The client of a command.

use std::time::Duration;

use tokio::time::Instant;
use weft_sdk::{Builder, Channel, Client, Error, Tls, Token};

use super::args::{TargetFlags, TlsFlags, TokenFlags};
use super::failure::Failure;

/// The node that is asked if nobody names one.
const SERVER: &str = "127.0.0.1:7400";
/// The namespace that names are of if nobody names one.
const NAMESPACE: &str = "default";
/// How long the first connection, or one question, is tried.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection for calls is tried at one node.
const CHANNEL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long refused connections are retried, so that a script can run a command right after it starts a node.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// A question is tried for so long in any case.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A person is told what a command waits for after this.
const TELL_AFTER: Duration = Duration::from_secs(2);
/// Between two looks at what it waits for.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Who is asked, and about which namespace.
pub(crate) struct Target {
    /// Nodes, as host:port or https://host:port.
    pub(crate) servers: Vec<String>,
    /// Whom to believe of them, and what to show.
    pub(crate) tls: TlsFlags,
    /// Who asks.
    pub(crate) token: TokenFlags,
    /// The namespace of the names on the command line.
    pub(crate) namespace: String,
}

impl Target {
    /// What the flags say; for what they leave open, the defaults.
    pub(crate) fn new(flags: TargetFlags) -> Target {
        let TargetFlags { server, tls, token, namespace } = flags;
        let servers = if server.is_empty() { vec![SERVER.to_owned()] } else { server };
        Target { servers, tls, token, namespace: namespace.unwrap_or_else(|| NAMESPACE.to_owned()) }
    }

    /// Connects to the first of the nodes that answers.
    pub(crate) async fn connect(&self) -> Result<Client, Failure> {
        self.connect_within(TIMEOUT).await
    }

    /// The same for a command that waits at most so long, for this and for each answer.
    pub(crate) async fn connect_within(&self, timeout: Duration) -> Result<Client, Failure> {
        self.connect_telling(timeout, !super::wants_json()).await
    }

    /// The same for a command that has the whole screen: nothing goes to stderr.
    pub(crate) async fn connect_silently(&self) -> Result<Client, Failure> {
        self.connect_telling(TIMEOUT, false).await
    }

    async fn connect_telling(&self, timeout: Duration, tells_waits: bool) -> Result<Client, Failure> {
        let client = self.client()?.timeout(timeout.min(TIMEOUT)).refused_at_once().start()?;
        if tells_waits {
            tokio::spawn(tell_waits(client.clone()));
        }
        let mut connected = client.connected().await;
        let grace = timeout.min(STARTUP_GRACE);
        let deadline = Instant::now() + grace;
        if tells_waits && self.is_not_listening(&connected) {
            eprintln!("weft: waiting up to {grace:?} for a node to accept connections");
        }
        while self.is_not_listening(&connected) && Instant::now() < deadline {
            tokio::time::sleep(LOOK_EVERY).await;
            connected = client.connected().await;
        }
        connected?;
        Ok(client)
    }

    /// Whether a server refused the TCP connection. Unlike a TLS error, that may resolve by itself.
    fn is_not_listening(&self, connected: &Result<(), Error>) -> bool {
        let Err(Error::Unreachable(reason)) = connected else { return false };
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let mut addresses = self.servers.iter().map(|server| server.trim_start_matches("https://"));
        addresses.any(|address| reason.contains(&weft_sdk::explain(address, &refused)))
    }

    /// A client of nodes that may not listen yet: its questions wait for them, each at most so long.
    pub(crate) fn patient(&self, timeout: Duration) -> Result<Client, Failure> {
        Ok(self.client()?.timeout(timeout.clamp(TIMEOUT_MIN, TIMEOUT)).start()?)
    }

    /// A client of one node that shows no token and no certificate. It speaks TLS as the command does.
    pub(crate) fn stranger(&self, address: &str, timeout: Duration) -> Result<Client, Failure> {
        let scheme = if self.servers.iter().any(|server| server.starts_with("https://")) { "https://" } else { "" };
        let tls = self.tls.clone().anonymous().tls().map_err(Failure::invalid)?;
        Ok(Client::builder()
            .servers([format!("{scheme}{address}")])
            .tls(tls)
            .timeout(timeout)
            .refused_at_once()
            .start()?)
    }

    fn client(&self) -> Result<Builder, Failure> {
        let builder =
            Client::builder().servers(self.servers.iter().cloned()).namespace(&self.namespace).tls(self.tls()?);
        Ok(match self.token()? {
            Some(token) => builder.token(token),
            None => builder,
        })
    }

    /// What the flags of the token say.
    pub(crate) fn token(&self) -> Result<Option<Token>, Failure> {
        Ok(self.token.token()?)
    }

    /// What the flags for TLS say.
    pub(crate) fn tls(&self) -> Result<Tls, Failure> {
        self.tls.tls().map_err(Failure::invalid)
    }

    /// A connection to the first of the nodes that answers, for calls of users' services.
    pub(crate) async fn channel(&self) -> Result<Channel, Failure> {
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
                Err(Error::Unreachable(why)) => failures.push(why.to_string()),
                Err(error) => return Err(error.into()),
            }
        }
        Err(Failure::unreachable(failures.join("; ")))
    }
}

/// Tells a person on stderr what a question waits for, once it has waited a while, and when that changes. Never ends.
async fn tell_waits(client: Client) {
    let mut since: Option<Instant> = None;
    let mut told = String::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(why) = client.waits_for() else {
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() >= TELL_AFTER && why != told {
            eprintln!("weft: waiting: {why}");
            told = why;
        }
    }
}
