//! Service discovery: registering instances, and listing and configuring services.
//!
//! Calling a service does not require the SDK: any gRPC client can call it through any node, under the service's own
//! name. [`channel`](crate::channel) opens a suitable connection with TLS and a token.

mod policies;

use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::metadata::AsciiMetadataValue;
use weft_proto::v1::services_client::ServicesClient;
use weft_proto::v1::{
    Balance, ConfigureServiceRequest, DeregisterInstanceRequest, DescribeServiceRequest, ErrorCode, HealthCheck,
    ListServicesRequest, RegisterInstanceRequest, RegisterInstanceResponse, RenewInstanceRequest, Service,
    ServiceDescription, ThriftInstance,
};

use crate::client::{Client, LIST_BYTES_MAX};
use crate::error::Error;

/// The default lease duration of an instance.
const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// The number of renewals per lease duration.
const RENEWALS_PER_TTL: u32 = 3;
/// The metadata that tells apart the registrations of one address.
const HOLDER: &str = "weft-holder";

/// Manages the services in the client's namespace. Created by [`Client::services`].
#[derive(Clone)]
pub struct Services {
    pub(crate) client: Client,
}

impl Services {
    pub(crate) fn new(client: Client) -> Services {
        Services { client }
    }

    /// Returns a builder for registering an instance of a service.
    ///
    /// `service` is a full gRPC service name (`shop.Cart`), an alias (see [`InstanceBuilder::grpc_services`]),
    /// `thrift:NAME` for a Thrift service, or `http:NAME` for an HTTP service. `address` is the instance's `host:port`,
    /// as reachable from the nodes.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// let registration = client.services().instance("shop.Cart", "10.0.0.7:50051").weight(200).register().await?;
    ///
    /// // Serve calls here. The lease is renewed in the background.
    ///
    /// registration.close().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn instance(&self, service: &str, address: &str) -> InstanceBuilder {
        let request = RegisterInstanceRequest {
            service: service.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            address: address.to_owned(),
            ttl_ms: millis(TTL_DEFAULT),
            ..Default::default()
        };
        InstanceBuilder { client: self.client.clone(), request, holder: None }
    }

    /// Lists all services, sorted by name.
    ///
    /// # Errors
    ///
    /// Only the [common errors](crate#common-errors).
    pub async fn list(&self) -> Result<Vec<Service>, Error> {
        let request =
            ListServicesRequest { namespace: self.client.configured_namespace().to_owned(), ..Default::default() };
        let response = self
            .client
            .rpc("list services", request, |channel, request| async move {
                ServicesClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list_services(request).await
            })
            .await?;
        Ok(response.services)
    }

    /// Returns a service with its instances. `service` is its name or one of its gRPC service names.
    ///
    /// # Errors
    ///
    /// `UnknownService` if the service does not exist.
    pub async fn describe(&self, service: &str) -> Result<ServiceDescription, Error> {
        self.describe_with(service, false).await
    }

    /// Returns the `google.protobuf.FileDescriptorSet` registered for a gRPC service, or empty bytes if there is none.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist.
    /// - `PermissionDenied` if the client may not call the service.
    pub async fn descriptors(&self, service: &str) -> Result<bytes::Bytes, Error> {
        Ok(self.describe_with(service, true).await?.descriptors)
    }

    async fn describe_with(&self, service: &str, with_descriptors: bool) -> Result<ServiceDescription, Error> {
        let service = service.to_owned();
        let namespace = self.client.configured_namespace().to_owned();
        let request = DescribeServiceRequest { service, namespace, with_descriptors };
        self.client
            .rpc("describe a service", request, |channel, request| async move {
                ServicesClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).describe_service(request).await
            })
            .await
    }

    /// Deletes a service by resetting its settings and deregistering all of its instances.
    ///
    /// # Errors
    ///
    /// `UnknownService` if the service does not exist. Deletion is not atomic: after any other error, call this method
    /// again to finish it.
    pub async fn delete(&self, service: &str) -> Result<(), Error> {
        let ServiceDescription { service: known, instances, .. } = self.describe(service).await?;
        let name = known.map_or_else(|| service.to_owned(), |known| known.name);
        let gone = |error: &Error| matches!(error.code(), ErrorCode::NotFound | ErrorCode::UnknownService);
        // A service without settings disappears with its last instance, so reset all settings.
        let reset = ConfigureServiceRequest {
            service: name,
            namespace: self.client.configured_namespace().to_owned(),
            balance: Balance::LeastRequest.into(),
            set_idempotent_methods: true,
            set_call_keys: true,
            set_descriptors: true,
            timeout_ms: Some(0),
            set_oneway_methods: true,
            set_policies: true,
            allow_empty_subsets: true,
            ..Default::default()
        };
        self.send_settings(reset.clone()).await?;
        for instance in instances {
            let request = DeregisterInstanceRequest { instance: instance.id, ..Default::default() };
            match deregister(&self.client, request, None).await {
                Err(error) if !gone(&error) => return Err(error),
                _ => {}
            }
        }
        // A Thrift service that balances each call outlasts its instances, until another reset.
        if reset.service.starts_with("thrift:")
            && let Err(error) = self.send_settings(reset).await
            && !gone(&error)
        {
            return Err(error);
        }
        Ok(())
    }

    /// Changes a service's settings, and returns the updated service.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist.
    /// - `InvalidArgument` if a setting is invalid, such as a method that does not belong to the service.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use std::time::Duration;
    ///
    /// use weft_sdk::{Balance, ServiceSettings};
    ///
    /// let settings = ServiceSettings {
    ///     balance: Some(Balance::RoundRobin),
    ///     idempotent_methods: Some(vec!["shop.Cart/Get".into()]),
    ///     timeout: Some(Duration::from_secs(2)),
    ///     ..ServiceSettings::default()
    /// };
    /// client.services().configure("shop.Cart", settings).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn configure(&self, service: &str, settings: ServiceSettings) -> Result<Service, Error> {
        let ServiceSettings { balance, idempotent_methods, call_keys, routes, descriptors, timeout } = settings;
        let request = ConfigureServiceRequest {
            service: service.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            balance: balance.unwrap_or_default().into(),
            set_idempotent_methods: idempotent_methods.is_some(),
            idempotent_methods: idempotent_methods.unwrap_or_default(),
            set_call_keys: call_keys.is_some(),
            call_keys: call_keys.unwrap_or_default(),
            set_routes: routes.is_some(),
            routes: routes.unwrap_or_default(),
            set_descriptors: descriptors.is_some(),
            descriptors: descriptors.unwrap_or_default(),
            timeout_ms: timeout.map(|timeout| timeout.as_micros().div_ceil(1_000).try_into().unwrap_or(u32::MAX)),
            ..Default::default()
        };
        self.send_settings(request).await
    }

    /// Replaces the list of a Thrift service's oneway methods, and returns the updated service.
    ///
    /// Go clients send oneway calls with message type `CALL`, so Weft waits for a response unless the method is listed.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist.
    /// - `InvalidArgument` if an entry is not a method of the service.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// client.services().set_oneway_methods("thrift:Cart", vec!["thrift:Cart/note".into()]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_oneway_methods(&self, service: &str, methods: Vec<String>) -> Result<Service, Error> {
        let request = ConfigureServiceRequest {
            service: service.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            oneway_methods: methods,
            set_oneway_methods: true,
            ..Default::default()
        };
        self.send_settings(request).await
    }

    async fn send_settings(&self, request: ConfigureServiceRequest) -> Result<Service, Error> {
        self.client
            .rpc("configure a service", request, |channel, request| async move {
                ServicesClient::new(channel).configure_service(request).await
            })
            .await
    }

    /// Deregisters the instance at `address`. It receives no new calls.
    ///
    /// # Errors
    ///
    /// `NotFound` if the instance does not exist.
    pub async fn deregister(&self, service: &str, address: &str) -> Result<(), Error> {
        let request = DeregisterInstanceRequest {
            service: service.to_owned(),
            namespace: self.client.configured_namespace().to_owned(),
            address: address.to_owned(),
            ..Default::default()
        };
        deregister(&self.client, request, None).await
    }
}

/// Changes to a service's settings, for [`Services::configure`]. Fields that are `None` are left unchanged.
#[derive(Clone, Debug, Default)]
pub struct ServiceSettings {
    /// The load-balancing policy.
    pub balance: Option<Balance>,
    /// Methods that are safe to run more than once per call, such as `shop.Cart/Get`, or `shop.Cart/*` for all.
    pub idempotent_methods: Option<Vec<String>>,
    /// Where to find the routing key of a call. `thrift:Cart/get=1` selects a Thrift argument by its field ID, and
    /// `http:shop=header:x-user` selects an HTTP header.
    pub call_keys: Option<Vec<String>>,
    /// The routes of an HTTP service, such as `http://shop.example/cart` or `http://*/cart`. An empty list selects
    /// `http://*/NAME`.
    pub routes: Option<Vec<String>>,
    /// A `google.protobuf.FileDescriptorSet` with all imports, for gRPC instances that do not support reflection. At
    /// most 128 KiB, not counting comments. If empty, descriptors are fetched from the instances.
    pub descriptors: Option<bytes::Bytes>,
    /// The timeout for calls whose client sets no deadline: at most 49 days. Zero removes the timeout.
    pub timeout: Option<Duration>,
}

/// Settings of an instance to register. Created by [`Services::instance`].
#[derive(Clone)]
pub struct InstanceBuilder {
    client: Client,
    request: RegisterInstanceRequest,
    /// Identifies a [`Registration`].
    holder: Option<u64>,
}

impl InstanceBuilder {
    /// Adds the full gRPC service names that the instance serves, which makes the registered name an alias.
    pub fn grpc_services<S: Into<String>>(mut self, names: impl IntoIterator<Item = S>) -> Self {
        self.request.grpc_services.extend(names.into_iter().map(Into::into));
        self
    }

    /// Sets the instance's relative share of calls: 1 to 10,000. Defaults to 100.
    pub fn weight(mut self, weight: u32) -> Self {
        self.request.weight = weight;
        self
    }

    /// Sets the instance's zone. Defaults to the zone of its home node, which health-checks it and proxies calls to it.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.request.zone = zone.into();
        self
    }

    /// Adds a metadata entry, which selects the instance for subsets. At most 64 entries and 16 KiB in total.
    pub fn metadata(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.request.metadata.insert(name.into(), value.into());
        self
    }

    /// Sets the health check. Defaults to a TCP connection every 2 seconds.
    pub fn check(mut self, check: HealthCheck) -> Self {
        self.request.check = Some(check);
        self
    }

    /// Makes nodes connect to the instance with TLS.
    ///
    /// `ca_pem` holds the CA certificates that may sign the instance's certificate; if empty, the node's `calls.tls_ca`
    /// applies. `name` is the name expected in the certificate; if empty, it is the host of the instance's address.
    pub fn tls(mut self, ca_pem: impl Into<String>, name: impl Into<String>) -> Self {
        self.request.tls = true;
        self.request.tls_ca_pem = ca_pem.into();
        self.request.tls_name = name.into();
        self
    }

    /// Sets the protocol and transport of a Thrift instance. By default, the home node detects them on the first call.
    pub fn thrift(mut self, speaks: ThriftInstance) -> Self {
        self.request.thrift = Some(speaks);
        self
    }

    /// Sets the lease duration, from 1 second to 1 hour. Defaults to 10 seconds.
    ///
    /// If the process dies, the instance is deregistered when the lease expires. With zero, it has no lease: it stays
    /// until it is deregistered, and only its health check determines whether it receives calls.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl_ms = millis(ttl);
        self
    }

    /// Registers the instance, or updates an existing registration, without renewing its lease afterwards.
    ///
    /// # Errors
    ///
    /// `InvalidArgument` or `FailedPrecondition` if the registration is rejected. The message explains how to correct
    /// it.
    pub async fn register_once(&self) -> Result<RegisterInstanceResponse, Error> {
        self.client
            .rpc("register an instance", self.request.clone(), |channel, request| async move {
                ServicesClient::new(channel).register_instance(held_by(self.holder, request)).await
            })
            .await
    }

    /// Registers the instance, and renews its lease through any node until the [`Registration`] is closed or dropped.
    ///
    /// # Errors
    ///
    /// See [`InstanceBuilder::register_once`].
    pub async fn register(mut self) -> Result<Registration, Error> {
        self.holder = Some(self.client.roll());
        let connection = self.client.connection_id();
        let first = self.register_once().await?;
        let (id, instance) = watch::channel(first.instance);
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(maintain_lease(self, first, connection, id, stopped));
        Ok(Registration { instance, stop: Some(stop), task: Some(task) })
    }
}

/// A registered instance whose lease is renewed in the background.
///
/// Closing or dropping it deregisters the instance, unless other registrations of its address remain. If the process dies, the
/// lease expires.
pub struct Registration {
    instance: watch::Receiver<u64>,
    stop: Option<oneshot::Sender<()>>,
    task: Option<JoinHandle<Result<(), Error>>>,
}

impl Registration {
    /// Returns the instance ID. The ID changes if the lease expires and the instance is registered again.
    pub fn instance(&self) -> u64 {
        *self.instance.borrow()
    }

    /// Stops renewing the lease, and leaves the instance registered until it expires.
    pub fn abandon(mut self) {
        // This fails only if the runtime has ended the task.
        let _ = self.stop.take().map(|stop| stop.send(()));
    }

    /// Deregisters the instance, so that it receives no new calls. The server should finish the calls in flight.
    ///
    /// # Errors
    ///
    /// Fails if no node could process the request. The instance is then removed when its lease expires.
    pub async fn close(mut self) -> Result<(), Error> {
        drop(self.stop.take());
        match self.task.take() {
            Some(task) => task.await.unwrap_or(Err(Error::Closed)),
            None => Ok(()),
        }
    }
}

/// Renews the lease until `stopped`. Then deregisters, unless a message has arrived there.
async fn maintain_lease(
    instance: InstanceBuilder,
    first: RegisterInstanceResponse,
    mut connection: u64,
    id: watch::Sender<u64>,
    mut stopped: oneshot::Receiver<()>,
) -> Result<(), Error> {
    let every = Duration::from_millis(first.ttl_ms.into()) / RENEWALS_PER_TTL;
    let message = loop {
        let pause =
            async { if every.is_zero() { std::future::pending().await } else { tokio::time::sleep(every).await } };
        tokio::select! {
            biased;
            message = &mut stopped => break message,
            () = pause => {}
            // The new connection can lead to a standby that has taken over, and lacks the instance.
            () = instance.client.reconnected_since(connection) => {}
        }
        connection = instance.client.connection_id();
        tokio::select! {
            biased;
            message = &mut stopped => break message,
            () = renew(&instance, &id) => {}
        }
    };
    if message.is_ok() {
        return Ok(());
    }
    let request = DeregisterInstanceRequest { instance: *id.borrow(), ..Default::default() };
    match deregister(&instance.client, request, instance.holder).await {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Renews the lease, or registers the instance again if it has expired.
async fn renew(instance: &InstanceBuilder, id: &watch::Sender<u64>) {
    let request = RenewInstanceRequest { instance: *id.borrow() };
    let renewed = instance
        .client
        .rpc("renew an instance", request, |channel, request| async move {
            ServicesClient::new(channel).renew_instance(held_by(instance.holder, request)).await
        })
        .await;
    match renewed {
        Ok(_) => {}
        Err(error) if error.code() == ErrorCode::NotFound => match instance.register_once().await {
            Ok(again) => drop(id.send_replace(again.instance)),
            Err(error) => tracing::warn!(service = instance.request.service, %error, "register an instance again"),
        },
        Err(error) => tracing::warn!(service = instance.request.service, %error, "renew an instance"),
    }
}

async fn deregister(client: &Client, request: DeregisterInstanceRequest, holder: Option<u64>) -> Result<(), Error> {
    client
        .rpc("deregister an instance", request, |channel, request| async move {
            ServicesClient::new(channel).deregister_instance(held_by(holder, request)).await
        })
        .await?;
    Ok(())
}

fn held_by<T>(holder: Option<u64>, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(holder) = holder {
        request.metadata_mut().insert(HOLDER, AsciiMetadataValue::from(holder));
    }
    request
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
