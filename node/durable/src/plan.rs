//! Finds the settings that apply to a call.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weft_cluster_base::errors::error;
use weft_cluster_registry::policy::CallTarget;
use weft_cluster_registry::registry::names;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_mesh::CallSpec;
use weft_proto::v1::{self, Error, ErrorCode};

use crate::DurableCalls;
use crate::request::BufferedCall;

/// The timeout of a call for which neither its client nor its service sets one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// The longest timeout of a call.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How long a node may take to catch up with the registry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings of a call whose method has durable calls.
#[derive(Clone, Debug)]
pub struct CallPlan {
    pub(crate) namespace: String,
    /// The service's registered name, which can differ from the name that the client called.
    pub(crate) service: String,
    pub(crate) settings: v1::DurableCalls,
    allows_retries: bool,
    /// Whether the service marks the method as idempotent.
    is_idempotent: bool,
    /// The timeout of the method or service.
    pub(crate) service_timeout: Duration,
    /// The time that was left until the client's deadline.
    pub(crate) client_timeout: Option<Duration>,
}

impl CallPlan {
    /// Returns whether the call can be queued.
    pub fn has_queue(&self) -> bool {
        !self.settings.queue_disabled
    }

    /// Returns whether the call may run again after an attempt whose outcome is unknown.
    pub(crate) fn may_repeat(&self, call: &BufferedCall) -> bool {
        self.allows_retries && (self.is_idempotent || call.options.idempotent) && !call.options.once
    }

    pub(crate) fn new(view: &ClusterView, call: &CallSpec<'_>, path: &str) -> Result<Option<CallPlan>, Error> {
        let service = route::service(view, call.namespace, call.service)?;
        let record = service.record();
        let path = if record.name.starts_with(names::HTTP) { path } else { "" };
        let policy = service.call_policy(&CallTarget { service: call.service, method: call.method, path });
        Ok(policy.durable().map(|settings| CallPlan {
            namespace: record.namespace.clone(),
            service: record.name.clone(),
            settings: settings.clone(),
            allows_retries: policy.retry().is_none_or(|retry| retry.attempts_max != 1),
            is_idempotent: service.is_idempotent(call.service, call.method),
            service_timeout: match policy.timeout_ms().unwrap_or(record.timeout_ms) {
                0 => TIMEOUT_DEFAULT,
                timeout_ms => Duration::from_millis(timeout_ms.into()),
            },
            client_timeout: call.deadline.map(|at| at.saturating_duration_since(Instant::now()).min(TIMEOUT_MAX)),
        }))
    }
}

impl DurableCalls {
    /// Returns the settings of a call, or `None` if it is an ordinary call. `path` has no query.
    ///
    /// # Errors
    /// `NOT_READY` if this node cannot tell. Making the call anyway could run it twice.
    pub async fn plan(&self, call: &CallSpec<'_>, path: &str) -> Result<Option<CallPlan>, Error> {
        match CallPlan::new(&self.view(), call, path) {
            Ok(Some(plan)) => Ok(Some(plan)),
            Ok(None) if self.0.parts.registry.check_caught_up().is_ok() => Ok(None),
            // The mesh reports an unknown service, once it has authorized the caller.
            _ => Ok(CallPlan::new(&*self.newest_view().await?, call, path).unwrap_or_default()),
        }
    }

    /// Returns whether a gRPC or Thrift method has a queue, as far as this node knows.
    pub fn has_queue(&self, namespace: &str, service: &str, method: &str) -> bool {
        let view = self.view();
        let target = CallTarget { service, method, path: "" };
        let settings = route::service(&view, namespace, service).ok().and_then(|it| it.call_policy(&target).durable());
        settings.is_some_and(|settings| !settings.queue_disabled)
    }

    /// Returns a view that contains all changes of the registry before this call.
    pub(crate) async fn newest_view(&self) -> Result<Arc<ClusterView>, Error> {
        let catching_up = async {
            let applied = self.0.parts.registry.read(CATCH_UP_TIMEOUT).await.ok()?.applied().map(|at| at.index);
            let mut views = self.0.view.clone();
            let view = views.wait_for(|view| view.registry.applied().map(|at| at.index) >= applied).await.ok()?;
            Some(Arc::clone(&view))
        };
        timeout(CATCH_UP_TIMEOUT, catching_up).await.ok().flatten().ok_or_else(|| {
            let message =
                "this node cannot read the service's settings, because the registry's leader is not responding";
            error(ErrorCode::NotReady, message)
        })
    }
}
