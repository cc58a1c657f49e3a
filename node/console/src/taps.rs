//! The taps behind the tap page. Each collects calls between two renderings, and ends when its page is no longer open.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use weft_proto::v1::{CallSummary, MissingNode, TapBatch, TapServiceRequest};

use crate::{Backend, PageError, TapStream, Viewer};

/// Maximum number of taps of one console. The rest of the cluster's limit stays available to the CLI.
const TAPS_MAX: usize = 8;
/// Number of latest calls that a tap keeps.
pub(crate) const CALLS_MAX: usize = 50;
/// A tap ends if its page is not rendered for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of paused pages whose calls are kept.
const PAUSED_MAX: usize = 32;

/// The calls that a tap has collected.
#[derive(Clone, Debug, Default)]
pub(crate) struct TappedCalls {
    /// Newest first.
    pub(crate) latest: VecDeque<CallSummary>,
    /// Number of attempts since the tap started, including those that the nodes dropped.
    pub(crate) total: u64,
    pub(crate) missing_nodes: Vec<MissingNode>,
}

impl TappedCalls {
    fn add(&mut self, batch: TapBatch) {
        self.total += batch.calls.len() as u64 + batch.dropped;
        self.missing_nodes = batch.missing_nodes;
        for call in batch.calls {
            self.latest.push_front(call);
        }
        self.latest.truncate(CALLS_MAX);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TapKey {
    /// Principals do not share taps, so that the audit log names each of them.
    principal: Option<Arc<str>>,
    namespace: String,
    service: String,
    method: String,
    errors_only: bool,
}

impl TapKey {
    /// Two tokens of one principal can have different roles, so the check at the tap's start is not enough.
    async fn authorized(backend: &dyn Backend, filter: &TapServiceRequest) -> Result<TapKey, PageError> {
        backend.check_tap(&filter.namespace, &filter.service).await?;
        let principal = if let Viewer::SignedIn(name) = backend.viewer() { Some(name) } else { None };
        let TapServiceRequest { namespace, service, method, errors_only } = filter.clone();
        Ok(TapKey { principal, namespace, service, method, errors_only })
    }
}

struct OpenTap {
    calls: TappedCalls,
    /// The calls as they were last rendered, which are those that a pause keeps.
    shown: TappedCalls,
    viewed: Instant,
}

/// The taps of a console. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct OpenTaps {
    open: Arc<Mutex<BTreeMap<TapKey, OpenTap>>>,
    /// The calls of paused pages, each with the ID of its pause, oldest first.
    paused: Arc<Mutex<VecDeque<(TapKey, String, TappedCalls)>>>,
}

/// Removes a tap's entry when dropped, also if the request that starts the tap is cancelled.
struct TapEntry {
    taps: OpenTaps,
    key: TapKey,
}

impl Drop for TapEntry {
    fn drop(&mut self) {
        self.taps.open.lock().remove(&self.key);
    }
}

impl OpenTaps {
    /// Returns the calls that match `filter`, and starts its tap if necessary.
    ///
    /// # Errors
    /// The viewer may not tap the service, or too many taps are open.
    pub(crate) async fn view(
        &self,
        backend: &dyn Backend,
        filter: TapServiceRequest,
    ) -> Result<TappedCalls, PageError> {
        let key = TapKey::authorized(backend, &filter).await?;
        {
            let mut taps = self.open.lock();
            if let Some(tap) = taps.get_mut(&key) {
                tap.viewed = Instant::now();
                tap.shown = tap.calls.clone();
                return Ok(tap.calls.clone());
            }
            if taps.len() >= TAPS_MAX {
                let message =
                    format!("This console has {TAPS_MAX} open taps, which is the maximum. Close one and wait");
                return Err(PageError::new(StatusCode::SERVICE_UNAVAILABLE, message));
            }
            let calls = TappedCalls::default();
            taps.insert(key.clone(), OpenTap { shown: calls.clone(), calls, viewed: Instant::now() });
        }

        let entry = TapEntry { taps: self.clone(), key };
        let batches = backend.tap(filter).await?;
        backend.spawn(Box::pin(entry.collect(batches)));
        Ok(TappedCalls::default())
    }

    /// Returns the calls that were shown when the pause with this ID began.
    ///
    /// # Errors
    /// The viewer may not tap the service, or the calls are no longer kept.
    pub(crate) async fn view_paused(
        &self,
        backend: &dyn Backend,
        filter: &TapServiceRequest,
        id: &str,
    ) -> Result<TappedCalls, PageError> {
        let key = TapKey::authorized(backend, filter).await?;
        let mut paused = self.paused.lock();
        if let Some((.., calls)) = paused.iter().find(|(known, known_id, _)| *known == key && known_id == id) {
            return Ok(calls.clone());
        }

        let gone =
            || PageError::new(StatusCode::GONE, "The calls of this pause are no longer kept. Select Show to tap again");
        let calls = self.open.lock().get(&key).ok_or_else(gone)?.shown.clone();
        if paused.len() == PAUSED_MAX {
            paused.pop_front();
        }
        paused.push_back((key, id.to_owned(), calls.clone()));
        Ok(calls)
    }
}

impl TapEntry {
    /// Runs until the tap fails or is idle. After a failure, the next rendering starts another tap or reports why it cannot.
    async fn collect(self, mut batches: TapStream) {
        let deadline = || self.taps.open.lock().get(&self.key).map(|tap| tap.viewed + IDLE_TIMEOUT);
        while let Some(until) = deadline().filter(|until| *until > Instant::now()) {
            match timeout_at(until, batches.next()).await {
                Ok(Some(Ok(batch))) => {
                    if let Some(tap) = self.taps.open.lock().get_mut(&self.key) {
                        tap.calls.add(batch);
                    }
                }
                Ok(_) => return,
                Err(_) => {}
            }
        }
    }
}
