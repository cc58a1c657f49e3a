//! The settings of a client.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use weft_common::rng::SeededRng;
use weft_proto::v1::Compression;
use weft_proto::v1::OnRedirect;

use super::{Client, Clock, Inner};
use crate::connect::{Connector, Timing, resolve_transport};
use crate::connection_state::{ConnectionState, StateCallback, StateReporter};
use crate::error::Error;
use crate::manager;
use crate::producer::ProducerPool;
use crate::release::ReleaseCheck;
use crate::telemetry::Metrics;
use crate::tls::Tls;
use crate::token::Token;
use crate::transport::Nodes;

/// Connection settings for a [`Client`]. Created by [`Client::builder`].
#[derive(Clone)]
pub struct Builder {
    servers: Vec<String>,
    seeds_only: bool,
    on_redirect: OnRedirect,
    shuffle: bool,
    zone: String,
    namespace: String,
    connector: Connector,
    tls: Tls,
    token: Option<Token>,
    seed: Option<u64>,
    clock: Clock,
    connect_timeout: Duration,
    timeout: Duration,
    keep_alive: Duration,
    refused_at_once: bool,
    release_check: ReleaseCheck,
    compression: Compression,
    on_state_change: Option<StateCallback>,
}

impl Builder {
    pub(super) fn new() -> Builder {
        Builder {
            servers: Vec::new(),
            seeds_only: false,
            on_redirect: OnRedirect::Follow,
            shuffle: false,
            zone: String::new(),
            namespace: String::new(),
            connector: Connector::tcp(),
            tls: Tls::default(),
            token: None,
            seed: None,
            clock: Arc::new(system_clock),
            connect_timeout: Duration::from_secs(1),
            timeout: Duration::from_secs(10),
            keep_alive: Duration::from_secs(2),
            refused_at_once: false,
            release_check: ReleaseCheck::Enforced,
            compression: Compression::None,
            on_state_change: None,
        }
    }

    /// Adds node addresses, as `host:port`, or as `https://host:port` for TLS.
    ///
    /// The client tries them in order, unless [`Builder::shuffle`] is set, and uses the first that responds. It fails over to the
    /// others, and to the nodes it discovers.
    pub fn servers<S: Into<String>>(mut self, servers: impl IntoIterator<Item = S>) -> Self {
        self.servers.extend(servers.into_iter().map(Into::into));
        self
    }

    /// Tries the servers, and the discovered nodes, in random order. This spreads clients that share a list over the nodes.
    pub fn shuffle(mut self) -> Self {
        self.shuffle = true;
        self
    }

    /// Connects only to the given servers, never to discovered nodes. Use it behind a load balancer or port forwarding.
    pub fn seeds_only(mut self) -> Self {
        self.seeds_only = true;
        self
    }

    /// Stays with this cluster after a switch to its standby, as a tool that administers it must. By default, the client moves to
    /// the standby.
    pub fn ignore_redirects(mut self) -> Self {
        self.on_redirect = OnRedirect::Stay;
        self
    }

    /// Prefers the nodes in this zone, so that reads do not cross zones. It has no effect with [`Builder::seeds_only`].
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = zone.into();
        self
    }

    /// Sets the namespace of the topics, services and other resources that this client uses. Defaults to that of the
    /// client's agent, or else to `default`.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Sets how connections are opened. Defaults to [`Connector::tcp`].
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = connector;
        self
    }

    /// Sets the trusted CAs and the client certificate.
    ///
    /// Setting either enables TLS, unless the server addresses start with `http://`.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = tls;
        self
    }

    /// Sets the authentication token, for clusters that enforce access control.
    ///
    /// Without a token, the client is anonymous unless it has a client certificate.
    pub fn token(mut self, token: Token) -> Self {
        self.token = Some(token);
        self
    }

    /// Sets the compression for [`Client::send`], and the default of
    /// [`ProducerBuilder::compression`](crate::ProducerBuilder::compression). Defaults to none.
    pub fn compression(mut self, compression: Compression) -> Self {
        self.compression = compression;
        self
    }

    /// Seeds the client's random choices (retry jitter, partitions for events without a key) to make them repeatable.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Sets the clock that timestamps events without a time. Defaults to the system clock.
    ///
    /// The function must return Unix time in milliseconds.
    pub fn clock(mut self, clock: impl Fn() -> i64 + Send + Sync + 'static) -> Self {
        self.clock = Arc::new(clock);
        self
    }

    /// Sets the timeout of a single connection attempt. Defaults to 1 second.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets how long a request, or the initial connection, is retried before it fails. Defaults to 10 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the interval between HTTP/2 pings, which is also the timeout of each ping. Defaults to 2 seconds.
    ///
    /// If a ping times out, or the node's heartbeats stop for 1.25 intervals, the client drops the connection and
    /// reconnects.
    pub fn keep_alive(mut self, interval: Duration) -> Self {
        self.keep_alive = interval;
        self
    }

    /// Makes the initial connection fail immediately if every server refuses it or fails TLS verification.
    ///
    /// This suits interactive tools, which should report a wrong address without delay. By default, the client keeps
    /// trying until [`Builder::timeout`] expires. Producers and subscribers then also end when their credentials are rejected,
    /// instead of waiting for new ones.
    pub fn refused_at_once(mut self) -> Self {
        self.refused_at_once = true;
        self
    }

    /// Also connects to nodes before release 0.6.0, and to clusters below feature level 6. For tools that upgrade them.
    ///
    /// Use such a client only to read the cluster's state, remove nodes and finalize an upgrade. Old nodes ignore the settings
    /// that they do not know, and report success.
    pub fn any_release(mut self) -> Self {
        self.release_check = ReleaseCheck::Skipped;
        self
    }

    /// Calls `callback` for each change of [`Client::state`], in order. With `Reconnecting`, it also gets the cause.
    ///
    /// It runs on the task that maintains the connection, so it must not block.
    pub fn on_state_change(
        mut self,
        callback: impl Fn(ConnectionState, Option<&Error>) + Send + Sync + 'static,
    ) -> Self {
        self.on_state_change = Some(Arc::new(callback));
        self
    }

    /// Connects to the first node that responds.
    ///
    /// # Errors
    ///
    /// - `Invalid` if there is no server, an address is malformed, or a TLS file is unusable.
    /// - `Unreachable` if no node responds before the timeout.
    /// - `FeatureLevel` if the nodes run a release before 0.6.0, or the cluster runs below feature level 6.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.start()?;
        client.connected().await?;
        Ok(client)
    }

    /// Returns a client immediately and connects in the background. Requests wait for the connection.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no server, an address is malformed, or a TLS file is unusable.
    ///
    /// # Panics
    ///
    /// Panics if called outside a Tokio runtime.
    pub fn start(self) -> Result<Client, Error> {
        if self.servers.is_empty() {
            return Err(Error::invalid("no server given: name at least one node as host:port"));
        }
        let (servers, connector) = resolve_transport(&self.servers, self.connector, &self.tls)?;
        let seed = self.seed.unwrap_or_else(|| RandomState::new().hash_one(()));
        let timeout = Timing { connect: self.connect_timeout, keep_alive: self.keep_alive };
        let has_renewable_credentials = self.token.as_ref().map_or(self.tls.is_set(), Token::is_followed);
        let nodes = Nodes::new(servers, self.seeds_only, self.shuffle.then(|| SeededRng::new(seed.wrapping_add(2))));
        let metrics = Arc::new(Metrics::new());
        let reporter = StateReporter::new(self.on_state_change, metrics.clone());
        let state = reporter.subscribe();
        let rng = SeededRng::new(seed.wrapping_add(1));
        let nodes = (nodes.in_zone(self.zone), self.on_redirect, self.release_check);
        let (link, failed) = manager::spawn(nodes, (connector, self.token), timeout, rng, reporter);
        let inner = Inner {
            namespace: self.namespace,
            timeout: self.timeout,
            clock: self.clock,
            link,
            state,
            metrics,
            has_renewable_credentials,
            failed,
            rng: Mutex::new(SeededRng::new(seed)),
            pending: Mutex::default(),
            refused_at_once: self.refused_at_once,
            ignores_redirects: self.on_redirect == OnRedirect::Stay,
            compression: self.compression,
            producers: ProducerPool::default(),
        };
        Ok(Client { inner: Arc::new(inner) })
    }
}

fn system_clock() -> i64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
