//! Lets a call wait while its service has no instance that this node can reach.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use weft_cluster_base::errors::error;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::route;
use weft_host::capacity;
use weft_proto::v1::{Error, ErrorCode, Retry};

use crate::CallRouter;
use crate::call::CallSpec;
use crate::call::body::CallClient;
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::call::relay::while_connected;

/// The waiting state of one call.
#[derive(Default)]
pub(crate) struct InstanceWait {
    /// When the call stops waiting.
    until: Option<Instant>,
    /// Whether this node's view contains everything that the registry did when the call arrived.
    caught_up: bool,
}

impl CallRouter {
    /// Waits until it is worth routing a call again after `view` has rejected it.
    ///
    /// # Errors
    /// `rejection`, if the view is up to date or the wait takes too long.
    pub(crate) async fn wait_for_instance<P: Protocol>(
        &self,
        view: &Arc<ClusterView>,
        call: &CallSpec<'_>,
        wait: &mut InstanceWait,
        rejection: Error,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        // These come from the network's rules, which a newer view does not change.
        if matches!(rejection.code(), ErrorCode::PermissionDenied | ErrorCode::NotReady) {
            return Err(rejection.into());
        }
        if route::is_settling(view, call.namespace, call.service) {
            return self.wait_for_view(view, call, wait, as_temporary(rejection).into(), client).await;
        }
        if std::mem::replace(&mut wait.caught_up, true) {
            return Err(rejection.into());
        }
        match while_connected(client, pin!(self.catch_up(call.deadline))).await?? {
            true => Ok(()),
            false => Err(as_temporary(rejection).into()),
        }
    }

    /// Waits until `view` has been replaced.
    ///
    /// # Errors
    /// `failure` if that takes too long or too many calls are waiting; `Gone` if the client cancels.
    pub(crate) async fn wait_for_view<P: Protocol>(
        &self,
        view: &Arc<ClusterView>,
        call: &CallSpec<'_>,
        wait: &mut InstanceWait,
        failure: CallError,
        client: &mut impl CallClient<P>,
    ) -> Result<(), CallError> {
        let now = Instant::now();
        let until = *wait.until.get_or_insert_with(|| {
            let until = now + self.shared.config.instance_wait;
            call.deadline.map_or(until, |deadline| deadline.min(until))
        });
        let Some(_waiting) = self.enter_wait_queue().filter(|_| now < until) else { return Err(failure) };
        let mut views = self.view.clone();
        let changed = pin!(timeout_at(until, async { views.wait_for(|new| !Arc::ptr_eq(new, view)).await.is_ok() }));
        match while_connected(client, changed).await? {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(failure),
        }
    }

    /// Waits until this node's view contains everything that the registry does now. Returns false if that takes longer than
    /// `calls.instance_wait` or passes `deadline`.
    ///
    /// # Errors
    /// `OVERLOADED` if too many calls are waiting.
    pub(crate) async fn catch_up(&self, deadline: Option<Instant>) -> Result<bool, Error> {
        let config = &self.shared.config;
        let Some(_waiting) = self.enter_wait_queue() else {
            let max = config.waiting_max;
            let message = format!("the queue of calls waiting for an instance is full (calls.waiting_max is {max})");
            return Err(capacity::overloaded("calls.waiting_max", max as u64, message));
        };
        let until = Instant::now() + config.instance_wait;
        let mut views = self.view.clone();
        let caught_up = timeout_at(deadline.map_or(until, |deadline| deadline.min(until)), async {
            let index = self.commit_index.index().await.ok()?;
            let has = |view: &Arc<ClusterView>| view.registry.applied().map_or(0, |at| at.index) >= index;
            views.wait_for(has).await.ok().map(drop)
        });
        Ok(matches!(caught_up.await, Ok(Some(()))))
    }
}

/// Makes a rejection retryable, because it comes from a copy of the registry that may be out of date.
fn as_temporary(rejection: Error) -> Error {
    match rejection.retry() {
        Retry::Never => {
            let message =
                format!("{}, as far as this node knows: the registry's leader is not responding", rejection.message);
            error(ErrorCode::NotReady, message)
        }
        _ => rejection,
    }
}
