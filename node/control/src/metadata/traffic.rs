//! The admin API for call statistics, taps and suggested roles.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::time::{Instant, sleep};
use weft_api::{checks, error};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::{self, Resource};
use weft_cluster_registry::registry::{State, names};
use weft_cluster_routing::call_stats::{self, TAP_LEASE_MS, WINDOW_MS_DEFAULT, WINDOW_MS_MAX};
use weft_host::BoxFuture;
use weft_mesh::{CallStats, TapSession};
use weft_proto::internal::v1::StatsQuery;
use weft_proto::v1::{self, ErrorCode, Permission};

use super::MetadataStore;

const TAP_POLL_EVERY: Duration = Duration::from_millis(250);
const INSTANCES_EXPLAINED_MAX: usize = 20;
/// The longest `method` filter of a tap, and the longest `subset_key`.
const FILTER_BYTES_MAX: usize = 256;

/// Reports and taps the calls of the whole cluster. Cheap to clone.
#[derive(Clone)]
pub struct TrafficAdmin {
    store: MetadataStore,
    stats: CallStats,
}

impl TrafficAdmin {
    /// Creates the API over this node's statistics.
    pub fn new(store: MetadataStore, stats: CallStats) -> TrafficAdmin {
        TrafficAdmin { store, stats }
    }

    /// Returns the statistics of all nodes that respond within 2 seconds, and names the others. The namespace `*` stands for those
    /// that the caller may see.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT`, `UNKNOWN_SERVICE`, or `NOT_READY` if this node has not caught up with its cluster.
    pub fn report<'a>(
        &'a self,
        caller: &'a Caller,
        request: &'a v1::GetTrafficRequest,
    ) -> BoxFuture<'a, Result<v1::TrafficReport, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            check_length("subset_key", &request.subset_key)?;
            if request.window_ms > WINDOW_MS_MAX {
                let message = format!("window_ms is {}: use at most {WINDOW_MS_MAX}", request.window_ms);
                return Err(error(ErrorCode::InvalidArgument, message));
            }
            let namespace = names::namespace_or_default(&request.namespace);
            if namespace != names::ALL_NAMESPACES {
                self.store.check_namespace(caller, namespace)?;
            }
            let mut query = StatsQuery {
                namespace: namespace.to_owned(),
                service: String::new(),
                window_ms: if request.window_ms == 0 { WINDOW_MS_DEFAULT } else { request.window_ms },
                details: request.details,
            };
            if !request.service.is_empty() {
                query.service = self.registered_name(namespace, &request.service).await?;
                query.details = true;
            } else if namespace != names::ALL_NAMESPACES {
                checks::name("namespace", namespace)?;
            }
            let merged = self.stats.gather(query.clone()).await;
            let view = self.store.view();
            let mut report = call_stats::report(&view.registry, &query, &request.subset_key, merged);
            report.services.retain(|service| access::may_see_namespace(&view, caller, &service.namespace));
            report.bypasses.retain(|bypass| access::may_see_namespace(&view, caller, &bypass.namespace));
            Ok(report)
        })
    }

    /// Returns least-privilege roles for the requests that the nodes have permitted.
    ///
    /// # Errors
    /// An authorization error, or `FAILED_PRECONDITION` without access control.
    pub fn suggest_roles<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::SuggestRolesRequest,
    ) -> BoxFuture<'a, Result<v1::SuggestedRoles, v1::Error>> {
        Box::pin(async move {
            self.check_observation(caller)?;
            Ok(self.stats.suggest_roles(request).await)
        })
    }

    /// Returns the permitted requests that their callers' trial roles would deny.
    ///
    /// # Errors
    /// As for [`TrafficAdmin::suggest_roles`].
    pub fn trial_denials<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ListTrialDenialsRequest,
    ) -> BoxFuture<'a, Result<v1::TrialDenials, v1::Error>> {
        Box::pin(async move {
            self.check_observation(caller)?;
            Ok(self.stats.trial_denials(request).await)
        })
    }

    /// Checks that the nodes record which permissions their clients use, and that `caller` may read that.
    fn check_observation(&self, caller: &Caller) -> Result<(), v1::Error> {
        self.store.settled()?;
        self.store.check(caller, Permission::Admin, Resource::Cluster)?;
        if !self.store.view().enforces_access {
            let message = "access.mode is off, so clients have no identities to observe: set it to \"enforce\", give each \
                           application a token with a broad role, and let them run";
            return Err(error(ErrorCode::FailedPrecondition, message));
        }
        Ok(())
    }

    /// Describes the problems of a service's calls and of each of its instances.
    pub(super) async fn states(&self, caller: &Caller, namespace: String, service: String) -> Vec<String> {
        let request = v1::GetTrafficRequest { namespace, service, ..v1::GetTrafficRequest::default() };
        let Some(traffic) = self.report(caller, &request).await.unwrap_or_default().services.pop() else {
            return Vec::new();
        };
        let instances = traffic.instances.iter().filter_map(|instance| {
            call_stats::instance_state(instance).map(|state| format!("{} is {state}", instance.address))
        });
        instances.take(INSTANCES_EXPLAINED_MAX).chain(call_stats::service_state(&traffic)).collect()
    }

    /// Streams summaries of the calls to a service. The stream ends with an error when `caller` loses the permission.
    ///
    /// # Errors
    /// As for `report`, an authorization error, or `FAILED_PRECONDITION` if too many taps are active.
    pub fn tap(
        &self,
        caller: Caller,
        mut filter: v1::TapServiceRequest,
    ) -> BoxFuture<'_, Result<BoxStream<'static, Result<v1::TapBatch, v1::Error>>, v1::Error>> {
        Box::pin(async move {
            self.store.settled()?;
            check_length("method", &filter.method)?;
            filter.namespace = names::namespace_or_default(&filter.namespace).to_owned();
            filter.service = self.registered_name(&filter.namespace, &filter.service).await?;
            self.check_tap(&caller, &filter.namespace, &filter.service)?;
            let target = Resource::Service(&filter.namespace, &filter.service);

            let session = self.stats.tap(filter.clone());
            let first = session.poll().await?;
            self.store.audit.record(&caller, "tap", || target.to_string(), None);
            let missing_nodes = first.missing_nodes;
            let batch =
                v1::TapBatch { calls: first.calls, dropped: first.dropped, missing_nodes: missing_nodes.clone() };
            let tap =
                ActiveTap { store: self.store.clone(), caller, filter, session, missing_nodes, polled: Instant::now() };
            let later = stream::try_unfold(tap, |mut tap| async move { Ok(Some((tap.next_batch().await?, tap))) });
            Ok(stream::iter([Ok(batch)]).chain(later).boxed())
        })
    }

    /// Checks that `caller` may tap the service with this registered name.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn check_tap(&self, caller: &Caller, namespace: &str, service: &str) -> Result<(), v1::Error> {
        self.store.check(caller, Permission::Tap, Resource::Service(names::namespace_or_default(namespace), service))
    }

    /// Resolves a service's name or one of its gRPC service names.
    async fn registered_name(&self, namespace: &str, service: &str) -> Result<String, v1::Error> {
        checks::service(namespace, service)?;
        let find = |registry: &State| {
            let found = registry.service(namespace, service).or_else(|| registry.service_of_grpc(namespace, service));
            found.map(|found| found.record().name.clone())
        };
        let registry = self.store.with(|registry| find(registry).is_some()).await?;
        find(&registry).ok_or_else(|| {
            let service = names::shown(service);
            let message =
                format!("no service {service} is registered in namespace {namespace}: see `weft service list`");
            error(ErrorCode::UnknownService, message)
        })
    }
}

fn check_length(field: &str, value: &str) -> Result<(), v1::Error> {
    if value.len() <= FILTER_BYTES_MAX {
        return Ok(());
    }
    let message = format!("{field} has {} bytes: use at most {FILTER_BYTES_MAX}", value.len());
    Err(error(ErrorCode::InvalidArgument, message))
}

/// A tap whose client is connected to this node. It polls the nodes only as fast as the client reads.
struct ActiveTap {
    store: MetadataStore,
    caller: Caller,
    filter: v1::TapServiceRequest,
    session: TapSession,
    /// As of the previous batch.
    missing_nodes: Vec<v1::MissingNode>,
    polled: Instant,
}

impl ActiveTap {
    /// Waits until there is something to report.
    async fn next_batch(&mut self) -> Result<v1::TapBatch, v1::Error> {
        loop {
            // The nodes have ended the tap by now, and have not counted the calls since.
            if self.polled.elapsed() >= Duration::from_millis(TAP_LEASE_MS) {
                let message = "the tap ended because its client stopped reading: start it again";
                return Err(error(ErrorCode::FailedPrecondition, message));
            }
            let poll = async {
                sleep(TAP_POLL_EVERY).await;
                self.session.poll().await
            };
            let response = tokio::select! {
                biased;
                denial = self.denied() => return Err(denial),
                response = poll => response?,
            };
            self.polled = Instant::now();
            if !response.calls.is_empty() || response.dropped > 0 || response.missing_nodes != self.missing_nodes {
                self.missing_nodes.clone_from(&response.missing_nodes);
                let missing_nodes = response.missing_nodes;
                return Ok(v1::TapBatch { calls: response.calls, dropped: response.dropped, missing_nodes });
            }
        }
    }

    /// Resolves when the caller may no longer tap the service.
    async fn denied(&self) -> v1::Error {
        let target = Resource::Service(&self.filter.namespace, &self.filter.service);
        let mut views = self.store.views();
        loop {
            let view = views.borrow_and_update().clone();
            if let Err(denial) = access::check(&view, &self.caller, Permission::Tap, target) {
                self.store.audit.record(&self.caller, "tap", || target.to_string(), Some(&denial));
                return denial;
            }
            if views.changed().await.is_err() {
                return error(ErrorCode::NotReady, "the node is stopping");
            }
        }
    }
}
