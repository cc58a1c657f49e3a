//! The client, which keeps a connection to one node and fails over to the others.

mod builder;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weft_common::Backoff;
use weft_common::rng::SeededRng;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_result::Result as PublishOutcome;
use weft_proto::v1::{Ack, Compression, ErrorCode, Event, PublishRequest, Receipt};

pub use self::builder::Builder;
use crate::access::Access;
use crate::cluster::Cluster;
use crate::connection_state::ConnectionState;
use crate::error::{ConnectFailureKind, Error, Retry};
use crate::groups::Groups;
use crate::handlers::Handlers;
use crate::manager::{Connection, Link};
use crate::producer::{ProducerBuilder, ProducerPool};
use crate::schedules::Schedules;
use crate::schemas::Schemas;
use crate::services::Services;
use crate::subscriber::SubscriberBuilder;
use crate::telemetry::{self, Metrics};
use crate::token::Channel;
use crate::topics::Topics;

/// Maximum size of a message from a node. It must exceed the largest batch.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The limit for responses that grow with the cluster's contents. It is above what the cluster's own limits allow.
pub(crate) const LIST_BYTES_MAX: usize = 1 << 30;
/// The delay between attempts of one request.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(1));

/// A wall clock that returns Unix time in milliseconds.
pub(crate) type Clock = Arc<dyn Fn() -> i64 + Send + Sync>;

/// A connection to a Weft cluster. Cheap to clone; all clones share one connection.
///
/// If its node fails, the client reconnects to another, and its producers and subscribers resume automatically.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    namespace: String,
    timeout: Duration,
    clock: Clock,
    link: watch::Receiver<Link>,
    state: watch::Receiver<ConnectionState>,
    metrics: Arc<Metrics>,
    /// Whether the client authenticates with files that it reads again.
    has_renewable_credentials: bool,
    failed: mpsc::Sender<u64>,
    rng: Mutex<SeededRng>,
    pending: Mutex<PendingRequests>,
    refused_at_once: bool,
    ignores_redirects: bool,
    compression: Compression,
    producers: ProducerPool,
}

/// The requests in flight, for [`Client::waits_for`].
#[derive(Default)]
struct PendingRequests {
    requests: usize,
    /// The most recent error that caused a retry.
    last_error: Option<Error>,
}

/// Counts one request as pending until it is dropped.
struct PendingGuard<'a>(&'a Inner);

impl<'a> PendingGuard<'a> {
    fn new(inner: &'a Inner) -> PendingGuard<'a> {
        inner.pending().requests += 1;
        PendingGuard(inner)
    }

    fn record_retry(&self, why: &Error) {
        self.0.pending().last_error = Some(why.clone());
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut waits = self.0.pending();
        waits.requests -= 1;
        if waits.requests == 0 {
            waits.last_error = None;
        }
    }
}

impl Inner {
    fn pending(&self) -> MutexGuard<'_, PendingRequests> {
        self.pending.lock()
    }
}

impl Client {
    /// Connects with default settings to the first of `servers` (`host:port`) that responds.
    ///
    /// # Errors
    ///
    /// See [`Builder::connect`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), weft_sdk::Error> {
    /// let client = weft_sdk::Client::connect(["10.0.0.1:7400", "10.0.0.2:7400"]).await?;
    /// println!("connected to {:?}", client.connected_to());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<S: Into<String>>(servers: impl IntoIterator<Item = S>) -> Result<Client, Error> {
        Client::builder().servers(servers).connect().await
    }

    /// Returns a builder for setting TLS, a token, the namespace and timeouts.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), weft_sdk::Error> {
    /// use std::time::Duration;
    ///
    /// use weft_sdk::{Client, Tls, Token};
    ///
    /// let client = Client::builder()
    ///     .servers(["weft.example:7400"])
    ///     .tls(Tls::default().ca_file("ca.pem"))
    ///     .token(Token::follow("token.txt")?)
    ///     .namespace("shop")
    ///     .timeout(Duration::from_secs(5))
    ///     .connect()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Returns a client for another namespace that shares this client's connection.
    pub fn in_namespace(&self, namespace: &str) -> Client {
        let Inner { timeout, clock, link, state, metrics, failed, refused_at_once, .. } = &*self.inner;
        let inner = Inner {
            namespace: namespace.to_owned(),
            timeout: *timeout,
            clock: clock.clone(),
            link: link.clone(),
            state: state.clone(),
            metrics: metrics.clone(),
            has_renewable_credentials: self.inner.has_renewable_credentials,
            failed: failed.clone(),
            rng: Mutex::new(SeededRng::new(self.roll())),
            pending: Mutex::default(),
            refused_at_once: *refused_at_once,
            ignores_redirects: self.inner.ignores_redirects,
            compression: self.inner.compression,
            producers: ProducerPool::default(),
        };
        Client { inner: Arc::new(inner) }
    }

    /// Returns the API for managing topics in this client's namespace.
    pub fn topics(&self) -> Topics {
        Topics::new(self.clone())
    }

    /// Returns the API for managing roles, tokens and quotas.
    pub fn access(&self) -> Access {
        Access::new(self.clone())
    }

    /// Returns the API for managing consumer groups in this client's namespace.
    pub fn groups(&self) -> Groups {
        Groups::new(self.clone())
    }

    /// Returns the API for managing topic schemas in this client's namespace.
    pub fn schemas(&self) -> Schemas {
        Schemas::new(self.clone())
    }

    /// Returns the API for managing schedules and delayed events in this client's namespace.
    pub fn schedules(&self) -> Schedules {
        Schedules::new(self.clone())
    }

    /// Returns the API for managing handlers (push subscriptions) in this client's namespace.
    pub fn handlers(&self) -> Handlers {
        Handlers::new(self.clone())
    }

    /// Returns the API for inspecting and managing the cluster's nodes and shards.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.clone())
    }

    /// Returns the API for registering and configuring services in this client's namespace.
    pub fn services(&self) -> Services {
        Services::new(self.clone())
    }

    /// Returns a builder for an idempotent, batching [`Producer`](crate::Producer) for `topic`.
    pub fn producer(&self, topic: &str) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), topic).compression(self.inner.compression)
    }

    /// Returns a builder for a [`Consumer`](crate::Consumer) or an [`Observer`](crate::Observer) of `topic`.
    pub fn subscriber(&self, topic: &str) -> SubscriberBuilder {
        SubscriberBuilder::new(self.clone(), topic)
    }

    /// Publishes 1 to 1,000 events in one request, and returns a receipt or an error for each, in order.
    ///
    /// The request is retried only if no event can have been stored. For higher throughput, and for retries without
    /// duplicates, use [`Client::producer`].
    ///
    /// # Errors
    ///
    /// The outer error applies to the whole request, such as one of the [common errors](crate#common-errors). Check the
    /// inner results too: some events can fail while others are stored.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::{Ack, event};
    ///
    /// let events = vec![event("customer-7", "one espresso"), event("customer-9", "two teas")];
    /// for result in client.publish("orders", events, Ack::Committed).await? {
    ///     let receipt = result?;
    ///     println!("partition {} offset {:?}", receipt.partition, receipt.offset);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn publish(
        &self,
        topic: &str,
        mut events: Vec<Event>,
        ack: Ack,
    ) -> Result<Vec<Result<Receipt, Error>>, Error> {
        events.iter_mut().for_each(|event| telemetry::inject(event, None));
        let count = events.len() as u64;
        let began = Instant::now();
        let namespace = self.configured_namespace().to_owned();
        let request =
            PublishRequest { topic: topic.to_owned(), namespace, ack: ack.into(), events, ..PublishRequest::default() };
        let response = self
            .rpc_once("publish", request, |channel, request| async move {
                EventsClient::new(channel).publish(request).await
            })
            .await;
        self.metrics().send_took(topic, began, response.as_ref().err());
        let response = response.inspect_err(|error| self.metrics().sent(topic, count, Some(error)))?;
        let results = response.results.into_iter().map(|result| match result.result {
            Some(PublishOutcome::Receipt(receipt)) => Ok(receipt),
            Some(PublishOutcome::Error(error)) => Err(error.into()),
            None => Err(Error::unknown("the node sent an empty response")),
        });
        Ok(results.inspect(|result| self.metrics().sent(topic, 1, result.as_ref().err())).collect())
    }

    /// Returns the state of the connection, for example for a readiness probe. See also [`Builder::on_state_change`].
    pub fn state(&self) -> ConnectionState {
        *self.inner.state.borrow()
    }

    /// Returns the address of the connected node, or `None` while the client is connecting.
    pub fn connected_to(&self) -> Option<String> {
        match &*self.inner.link.borrow() {
            Link::Up(connection) => Some(connection.address.to_string()),
            Link::Down(_) | Link::Refused(_) | Link::Revoked(_) => None,
        }
    }

    /// Waits until the client is connected.
    ///
    /// # Errors
    ///
    /// - `Unreachable` if no node responds within [`Builder::timeout`].
    /// - `FeatureLevel` if the cluster is too old.
    pub async fn connected(&self) -> Result<(), Error> {
        let waiting = PendingGuard::new(&self.inner);
        let mut link = self.inner.link.clone();
        let refused = async {
            // Clone the error, so that the watch's lock is not held across an await.
            let refusal = |link: &Link| match link {
                Link::Refused(error) if self.inner.refused_at_once || error.code() == ErrorCode::FeatureLevel => {
                    Some(error.clone())
                }
                _ => None,
            };
            let refused = link.wait_for(|link| refusal(link).is_some()).await.ok().and_then(|link| refusal(&link));
            match refused {
                Some(error) => error,
                None => std::future::pending().await,
            }
        };
        let connection = tokio::select! {
            biased;
            connection = self.connection(Instant::now() + self.inner.timeout) => connection.map(drop),
            error = refused => Err(error),
        };
        drop(waiting);
        connection
    }

    /// Returns a human-readable reason why requests are still pending, or `None` if there are none.
    ///
    /// Streams are not covered.
    pub fn waits_for(&self) -> Option<String> {
        let (requests, why) = {
            let waits = self.inner.pending();
            (waits.requests, waits.last_error.clone())
        };
        if requests == 0 {
            return None;
        }
        let text = match (&*self.inner.link.borrow(), why) {
            (_, Some(why)) => why.to_string(),
            (Link::Down(Some(why)) | Link::Refused(why) | Link::Revoked(why), None) => why.to_string(),
            (Link::Down(None), None) => "no connection yet".to_owned(),
            (Link::Up(connection), None) => format!("{} has not responded yet", connection.address),
        };
        Some(text)
    }

    /// Returns the configured namespace, or `default`. Through an agent, a client without one uses the agent's.
    pub fn namespace(&self) -> &str {
        if self.inner.namespace.is_empty() { "default" } else { &self.inner.namespace }
    }

    /// Returns the namespace that requests name. If it is empty, the node chooses.
    pub(crate) fn configured_namespace(&self) -> &str {
        &self.inner.namespace
    }

    /// Runs an idempotent request, retrying on any node until the client's timeout.
    pub(crate) async fn rpc<Q, A, F, R>(&self, operation: &str, request: Q, call: F) -> Result<A, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> R,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        self.run(operation, request, call, true, Instant::now() + self.inner.timeout).await
    }

    /// Runs a request that is not idempotent. It is retried only if it cannot have taken effect.
    pub(crate) async fn rpc_once<Q, A, F, R>(&self, operation: &str, request: Q, call: F) -> Result<A, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> R,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        self.run(operation, request, call, false, Instant::now() + self.inner.timeout).await
    }

    pub(crate) async fn run<Q, A, F, R>(
        &self,
        operation: &str,
        request: Q,
        call: F,
        idempotent: bool,
        deadline: Instant,
    ) -> Result<A, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> R,
        R: Future<Output = Result<tonic::Response<A>, tonic::Status>>,
    {
        let mut tries = 0;
        let mut last: Option<Error> = None;
        // The first attempt with an unknown outcome. A later rejection does not prove that this one had no effect.
        let mut unsure: Option<Error> = None;
        let waiting = PendingGuard::new(&self.inner);
        loop {
            // An earlier error from a node is more informative than the failure to connect.
            let connection = match self.connection(deadline).await {
                Ok(connection) => connection,
                Err(error) => return Err(last.unwrap_or(error).after(unsure)),
            };
            let calling = call(connection.channel.clone(), request.clone());
            let error = match tokio::time::timeout_at(deadline, calling).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => connection.channel.classify(status.into()),
                // Report the previous error as context. This attempt may still have taken effect.
                Err(_) => {
                    let before = last.map_or_else(String::new, |why| format!("; previous error: {why}"));
                    return Err(Error::Deadline(format!("{operation} at {}{before}", connection.address).into()));
                }
            };
            self.fail_over_on(&connection, &error);
            let again = match error.retry() {
                Retry::Same => true,
                Retry::IfIdempotent => idempotent,
                _ => false,
            };
            let pause = self.backoff(tries);
            if !again || Instant::now() + pause >= deadline {
                return Err(error.after(unsure));
            }
            waiting.record_retry(&error);
            if error.retry() == Retry::IfIdempotent {
                unsure.get_or_insert_with(|| error.clone());
            }
            last = Some(error);
            tokio::time::sleep(pause).await;
            tries += 1;
        }
    }

    /// Returns the current connection, or waits for the next one until `deadline`.
    pub(crate) async fn connection(&self, deadline: Instant) -> Result<Connection, Error> {
        let mut link = self.inner.link.clone();
        let up = link.wait_for(|link| matches!(link, Link::Up(_) | Link::Revoked(_)));
        if let Ok(up) = tokio::time::timeout_at(deadline, up).await {
            return match &*up.map_err(|_| Error::Closed)? {
                Link::Up(connection) => Ok(connection.for_call()),
                Link::Revoked(error) => Err(error.clone()),
                Link::Down(_) | Link::Refused(_) => Err(Error::Closed),
            };
        }
        match &*self.inner.link.borrow() {
            Link::Up(connection) => Ok(connection.for_call()),
            Link::Down(Some(error)) | Link::Refused(error) | Link::Revoked(error) => Err(error.clone()),
            Link::Down(None) => Err(Error::Unreachable("timed out".into())),
        }
    }

    /// Makes the connection manager switch nodes if `error` shows that the connection or its node is unusable.
    pub(crate) fn fail_over_on(&self, connection: &Connection, error: &Error) {
        let lost = matches!(error, Error::Lost(_) | Error::Unreachable(_));
        if lost || matches!(error.code(), ErrorCode::NotReady | ErrorCode::NoOwner) {
            // If the channel is full, the manager already has failures to process.
            let _ = self.inner.failed.try_send(connection.id);
        }
    }

    /// Returns the sequence number of the current connection, or 0 if there is none.
    pub(crate) fn connection_id(&self) -> u64 {
        match &*self.inner.link.borrow() {
            Link::Up(connection) => connection.id,
            _ => 0,
        }
    }

    /// Waits for a connection whose sequence number is not `id`.
    pub(crate) async fn reconnected_since(&self, id: u64) {
        let mut link = self.inner.link.clone();
        if link.wait_for(|link| matches!(link, Link::Up(connection) if connection.id != id)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns whether `error` is a credential problem that can be corrected while the client runs, so that an open producer or
    /// subscriber should wait instead of ending.
    pub(crate) fn awaits_credentials(&self, error: &Error) -> bool {
        let is_correctable = match error {
            Error::Unreachable(failure) => failure.kind() == ConnectFailureKind::Tls,
            _ => error.code() == ErrorCode::Unauthenticated && self.inner.has_renewable_credentials,
        };
        is_correctable && !self.is_interactive()
    }

    pub(crate) fn is_interactive(&self) -> bool {
        self.inner.refused_at_once
    }

    pub(crate) fn ignores_redirects(&self) -> bool {
        self.inner.ignores_redirects
    }

    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        &self.inner.metrics
    }

    /// Returns the delay before the next attempt. It doubles from 20 ms to 1 s, with 50% jitter.
    pub(crate) fn backoff(&self, tries: u32) -> Duration {
        BACKOFF.pause(tries, self.inner.rng.lock().roll())
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.inner.timeout
    }

    pub(crate) fn producers(&self) -> &ProducerPool {
        &self.inner.producers
    }

    /// The wall clock.
    pub(crate) fn clock(&self) -> Clock {
        self.inner.clock.clone()
    }

    /// A random number.
    pub(crate) fn roll(&self) -> u64 {
        self.inner.rng.lock().draw()
    }
}
