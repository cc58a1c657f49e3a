//! `weft controller`: applies the ObjectSets of a Kubernetes cluster, and reports the results in their status.
//!
//! It is a client of the cluster, so nodes need no permission to write to Kubernetes. It keeps no state: each pass reads
//! the sets of one namespace afresh, and their statuses record which set owns which object.

mod object_sets;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};
use tracing::Instrument;
use weft_cli_base::failure::Failure;
use weft_cli_base::server::Target;
use weft_cli_client::apply::{ObjectSet, OwnedObject};
use weft_kubernetes_base::api::{ApiError, Event};
use weft_sdk::Client;
use weft_telemetry::{LogConfig, start_log};

use self::object_sets::set_status;
use self::status::Outcome;

/// Keeps a deleted set until its objects are deleted.
const FINALIZER: &str = "weft.dev/objects";
/// The interval at which a namespace is applied again, to revert changes that were made by other means.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The same, while one of its sets waits for the cluster or for consumers.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Changes of a namespace are collected for this long, so that a pass sees all sets of one deployment.
const BATCH_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs until SIGTERM. If `namespaces` is not empty, the sets of all others are rejected.
pub async fn run(namespaces: &[String], target: &Target) -> Result<(), Failure> {
    start_log(&LogConfig::default()).map_err(Failure::invalid)?;
    let controller = Controller { client: target.lazy_client(REQUEST_TIMEOUT)?, namespaces };
    let mut terminate = signal(SignalKind::terminate())?;
    // A pass may be dropped at any point, because a set claims its objects before it changes them.
    tokio::select! {
        () = Box::pin(controller.follow()) => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

struct Controller<'a> {
    client: Client,
    namespaces: &'a [String],
}

impl Controller<'_> {
    async fn follow(&self) {
        let mut changes = object_sets::changed_namespaces();
        // The time of the next pass of each namespace that has sets.
        let mut schedule = BTreeMap::<String, Instant>::new();
        loop {
            let next = schedule.iter().min_by_key(|(_, due)| **due).map(|(namespace, due)| (namespace.clone(), *due));
            let due = next.as_ref().map_or_else(|| Instant::now() + RESYNC_INTERVAL, |(_, due)| *due);
            tokio::select! {
                Some(change) = changes.next() => for namespace in affected_namespaces(change) {
                    let soon = Instant::now() + BATCH_INTERVAL;
                    schedule.entry(namespace).and_modify(|due| *due = soon.min(*due)).or_insert(soon);
                },
                () = sleep_until(due) => if let Some((namespace, _)) = next {
                    match self.reconcile_namespace(&namespace).await {
                        Some(interval) => schedule.insert(namespace, Instant::now() + interval),
                        None => schedule.remove(&namespace),
                    };
                },
            }
        }
    }

    /// Returns the time until the next pass, or `None` if the namespace has no sets.
    async fn reconcile_namespace(&self, namespace: &str) -> Option<Duration> {
        let mut sets = match object_sets::list(namespace).await {
            Ok(sets) => sets,
            Err(error) => {
                tracing::warn!(namespace, "cannot list ObjectSets: {error}");
                return Some(RETRY_INTERVAL);
            }
        };
        let mut interval = None;
        for index in 0..sets.len() {
            let others = sets.iter().enumerate().filter(|(other, _)| *other != index).map(|(_, set)| set);
            let remaining = others.clone().filter(|set| set["metadata"]["deletionTimestamp"].is_null());
            let foreign_specs: Vec<Value> = remaining.map(|set| set["spec"].clone()).collect();
            let foreign: Vec<_> =
                others.flat_map(|set| status::owned(set).into_iter().map(|it| (name_of(set), it))).collect();
            let span = tracing::error_span!("apply", namespace, set = name_of(&sets[index]));
            match self.reconcile(namespace, &mut sets[index], &foreign, &foreign_specs).instrument(span).await {
                Ok(wait) => interval = Some(wait.min(interval.unwrap_or(wait))),
                // The write may have claimed objects, so the remaining sets wait for a new list.
                Err(error) => {
                    tracing::warn!(namespace, set = name_of(&sets[index]), "cannot update an ObjectSet: {error}");
                    return Some(RETRY_INTERVAL);
                }
            }
        }
        interval
    }

    /// Applies one set, and returns the time until it needs another pass.
    async fn reconcile(
        &self,
        namespace: &str,
        set: &mut Value,
        foreign: &[(String, OwnedObject)],
        foreign_specs: &[Value],
    ) -> Result<Duration, ApiError> {
        let is_deleted = !set["metadata"]["deletionTimestamp"].is_null();
        let mut owned = status::owned(set);
        if is_deleted && owned.is_empty() {
            return set_finalizer(set, false).await.map(|()| RESYNC_INTERVAL);
        }
        let is_applied = status::is_applied(set);
        let declared =
            ObjectSet { namespace, spec: &set["spec"], is_deleted, is_applied, owned: &owned, foreign, foreign_specs };
        let planned = match self.namespaces.is_empty() || self.namespaces.iter().any(|it| it.trim() == namespace) {
            true => declared.plan(&self.client).await,
            false => {
                Err(Failure::invalid("Weft does not serve this namespace; add it to config.kubernetes.namespaces"))
            }
        };

        let outcome = match planned {
            Err(failure) => Outcome::NotPlanned(failure),
            Ok(plan) => {
                if !is_deleted {
                    set_finalizer(set, true).await?;
                }
                set_status(set, status::with_objects(set, &plan.claimed)).await?;
                match plan.execute(&self.client).await {
                    Ok(()) => {
                        let warnings = plan.warnings().to_vec();
                        owned = plan.owned;
                        if is_deleted { Outcome::Deleting(warnings) } else { Outcome::Applied(warnings) }
                    }
                    Err(failure) => {
                        owned = plan.claimed;
                        Outcome::Interrupted(failure)
                    }
                }
            }
        };
        let status = status::after(set, &outcome, &owned, &status::now());
        if status != set["status"] && matches!(outcome, Outcome::NotPlanned(_) | Outcome::Interrupted(_)) {
            tracing::warn!("{}", status["conditions"][0]["message"].as_str().unwrap_or_default());
        }
        set_status(set, status).await?;
        Ok(if outcome.is_temporary() { RETRY_INTERVAL } else { RESYNC_INTERVAL })
    }
}

fn affected_namespaces(change: Event<String>) -> Vec<String> {
    match change {
        Event::Listed(namespaces) => namespaces,
        Event::Applied(namespace) | Event::Deleted(namespace) => vec![namespace],
        Event::Failed(error) => {
            tracing::warn!("cannot watch ObjectSets: {error}");
            Vec::new()
        }
    }
}

async fn set_finalizer(set: &mut Value, is_wanted: bool) -> Result<(), ApiError> {
    let mut finalizers = set["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    if finalizers.iter().any(|finalizer| finalizer == FINALIZER) == is_wanted {
        return Ok(());
    }
    finalizers.retain(|finalizer| finalizer != FINALIZER);
    finalizers.extend(is_wanted.then(|| FINALIZER.into()));
    object_sets::set_finalizers(set, finalizers).await
}

fn name_of(set: &Value) -> String {
    set["metadata"]["name"].as_str().unwrap_or_default().to_owned()
}
