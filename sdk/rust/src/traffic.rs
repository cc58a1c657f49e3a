//! Call statistics and live call summaries, from all nodes of the cluster.

use tonic::Streaming;
use weft_proto::v1::traffic_client::TrafficClient;
pub use weft_proto::v1::{
    Bypass, CallResult, CallSummary, Encryption, GetTrafficRequest, InstanceTraffic, ListTrialDenialsRequest,
    MissingNode, NamedTraffic, OpenCircuit, ServiceTraffic, SubsetTraffic, SuggestRolesRequest, SuggestedRole,
    SuggestedRoles, TapBatch, TapServiceRequest, TrafficReport, TrafficStats, TrialDenial, TrialDenials,
};

use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::Error;

/// Reports and taps the calls to services. Returned by [`Client::traffic`].
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
/// let report = client.traffic().service("shop.Cart").await?;
/// for subset in report.services.iter().flat_map(|service| &service.subsets) {
///     let stats = subset.stats.unwrap_or_default();
///     println!("{}: {:.1} calls/s, {} failed", subset.subset, stats.calls_per_second, stats.failures);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Traffic {
    client: Client,
}

impl Client {
    /// Returns the operations that report and tap calls.
    pub fn traffic(&self) -> Traffic {
        Traffic { client: self.clone() }
    }
}

impl Traffic {
    /// Returns the last 10 seconds of calls to a service, with its subsets and instances.
    ///
    /// # Errors
    ///
    /// `UnknownService` if the service does not exist.
    pub async fn service(&self, name: &str) -> Result<TrafficReport, Error> {
        self.report(GetTrafficRequest { service: name.to_owned(), ..GetTrafficRequest::default() }).await
    }

    /// Returns the statistics that `request` selects. An empty namespace selects the client's.
    ///
    /// Nodes that do not respond are not an error: [`TrafficReport::missing_nodes`] lists them.
    ///
    /// # Errors
    ///
    /// `UnknownService`, or `InvalidArgument` if the window is longer than a minute.
    pub async fn report(&self, mut request: GetTrafficRequest) -> Result<TrafficReport, Error> {
        self.fill_namespace(&mut request.namespace);
        let report = self.client.rpc("get call statistics", request, |channel, request| async move {
            TrafficClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).get_traffic(request).await
        });
        report.await
    }

    /// Starts a tap, which receives a summary of each call that ends from now on. An empty namespace selects the
    /// client's.
    ///
    /// # Errors
    ///
    /// - `UnknownService` if the service does not exist.
    /// - `PermissionDenied` without the tap permission for the service.
    /// - `FailedPrecondition` if 16 taps are already active in the cluster.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: weft_sdk::Client) -> Result<(), weft_sdk::Error> {
    /// use weft_sdk::traffic::TapServiceRequest;
    ///
    /// let errors = TapServiceRequest { service: "shop.Cart".into(), errors_only: true, ..Default::default() };
    /// let mut tap = client.traffic().tap(errors).await?;
    /// for call in tap.next_batch().await?.calls {
    ///     println!("{} failed at {} with {}", call.method, call.instance, call.code);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn tap(&self, mut request: TapServiceRequest) -> Result<Tap, Error> {
        self.fill_namespace(&mut request.namespace);
        let batches = self.client.rpc("tap a service", request, |channel, request| async move {
            TrafficClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).tap_service(request).await
        });
        Ok(Tap { batches: batches.await?, _client: self.client.clone() })
    }

    /// Returns least-privilege roles for the requests that the nodes have permitted, in all namespaces. Changes nothing.
    ///
    /// # Errors
    ///
    /// `PermissionDenied` unless the caller administers the cluster, or `FailedPrecondition` without access control.
    pub async fn suggest_roles(&self, request: SuggestRolesRequest) -> Result<SuggestedRoles, Error> {
        let roles = self.client.rpc("suggest roles", request, |channel, request| async move {
            TrafficClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).suggest_roles(request).await
        });
        roles.await
    }

    /// Returns the permitted requests that their callers' trial roles would deny, in all namespaces.
    ///
    /// # Errors
    ///
    /// `PermissionDenied` unless the caller administers the cluster, or `FailedPrecondition` without access control.
    pub async fn trial_denials(&self, request: ListTrialDenialsRequest) -> Result<TrialDenials, Error> {
        let denials = self.client.rpc("list trial denials", request, |channel, request| async move {
            TrafficClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).list_trial_denials(request).await
        });
        denials.await
    }

    fn fill_namespace(&self, namespace: &mut String) {
        if namespace.is_empty() {
            self.client.configured_namespace().clone_into(namespace);
        }
    }
}

/// A stream of call summaries, returned by [`Traffic::tap`]. Dropping it ends the tap.
pub struct Tap {
    batches: Streaming<TapBatch>,
    /// Keeps the connection open.
    _client: Client,
}

impl Tap {
    /// Waits for the next batch. The first one arrives at once, and lists the nodes whose calls are missing.
    ///
    /// # Errors
    ///
    /// Every error ends the tap, which does not reconnect. `PermissionDenied` or `Unauthenticated` means that the
    /// permission was revoked.
    pub async fn next_batch(&mut self) -> Result<TapBatch, Error> {
        self.batches.message().await?.ok_or_else(|| Error::Lost("the node ended the tap because it is stopping".into()))
    }
}
