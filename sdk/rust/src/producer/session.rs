//! A producer session: one ID, one stream and one set of batches, for one or more producers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use weft_common::rng::SeededRng;
use weft_proto::v1::{Ack, Topic};

use super::account::AccountId;
use super::partition_queue::Identity;
use super::state::{Finished, ProducerState};
use super::{Settings, sender};
use crate::client::{Client, Clock};
use crate::telemetry::Metrics;

pub(crate) struct Session {
    state: Mutex<ProducerState>,
    /// Wakes the sender task.
    pub(super) work: Notify,
    /// Notified when batches complete, and when the session ends.
    pub(super) progress: Notify,
    pub(super) clock: Clock,
    metrics: Arc<Metrics>,
    /// The topic, as it was when the session opened.
    pub(super) topic: Topic,
    pub(super) settings: Settings,
    /// The ID that the session was opened with.
    pub(super) id: u64,
    /// The settings that govern packing have changed since `topic` was read.
    pub(super) is_outdated: AtomicBool,
}

/// A producer's place in a session. Dropping it closes the producer, whose buffered events are still sent.
pub(super) struct Membership {
    pub(super) session: Arc<Session>,
    pub(super) account: AccountId,
}

/// What a new session needs from the cluster.
pub(super) struct SessionSpec {
    pub(super) topic: Topic,
    pub(super) settings: Settings,
    pub(super) identity: Identity,
}

/// The sessions that further producers of a client may join, by topic ID.
#[derive(Default)]
pub(super) struct SharedSessions(Mutex<BTreeMap<u32, Vec<Arc<Session>>>>);

impl Session {
    pub(super) fn lock(&self) -> MutexGuard<'_, ProducerState> {
        self.state.lock()
    }

    /// Resolves the receipt futures of finished batches, and wakes waiting callers.
    pub(super) fn complete(&self, finished: Finished) {
        for (batch, result) in finished {
            self.metrics.sent(&self.topic.name, batch.count().into(), result.as_ref().err());
            self.metrics.send_took(&self.topic.name, batch.sealed, result.as_ref().err());
            batch.complete(result);
        }
        self.progress.notify_waiters();
    }

    /// Returns whether batches are packed as the topic's settings in `topic` require.
    pub(super) fn packs_for(&self, topic: &Topic) -> bool {
        topic.event_bytes_max == self.topic.event_bytes_max && topic.dedup_window_ms == self.topic.dedup_window_ms
    }

    /// Returns whether the session is running, and knows of no change to its topic's settings.
    pub(super) fn is_current(&self) -> bool {
        !self.is_outdated.load(Ordering::Relaxed) && self.lock().ended.is_none()
    }
}

impl SessionSpec {
    /// Joins a session of `client` with the same topic and settings, or starts one.
    pub(super) fn join_or_start(self, client: &Client) -> Membership {
        // With HANDLED, events that wait for a slow consumer would fill the send window of all producers.
        if !self.settings.name.is_empty() || self.settings.first_session || self.settings.ack == Ack::Handled {
            return self.start(client);
        }
        let mut shared = client.producers().shared_sessions.0.lock();
        let sessions = shared.entry(self.topic.id).or_default();
        let matches = |session: &&Arc<Session>| session.settings == self.settings && session.packs_for(&self.topic);
        for session in sessions.iter().filter(matches) {
            let mut state = session.lock();
            if let Some(account) = state.join() {
                state.grow(self.topic.partitions);
                return Membership { session: session.clone(), account };
            }
        }
        let membership = self.create(client);
        sessions.push(membership.session.clone());
        // A runtime that is shutting down drops the task at once, which takes this lock.
        drop(shared);
        sender::spawn(client.clone(), membership.session.clone());
        membership
    }

    /// Starts a session that no other producer joins.
    pub(super) fn start(self, client: &Client) -> Membership {
        let membership = self.create(client);
        sender::spawn(client.clone(), membership.session.clone());
        membership
    }

    fn create(self, client: &Client) -> Membership {
        let SessionSpec { topic, settings, identity } = self;
        let rng = SeededRng::new(client.roll());
        let state = ProducerState::new(&topic, identity, client.roll(), rng, settings.clone());
        let session = Session {
            state: Mutex::new(state),
            work: Notify::new(),
            progress: Notify::new(),
            clock: client.clock(),
            metrics: client.metrics().clone(),
            topic,
            settings,
            id: identity.id,
            is_outdated: AtomicBool::new(false),
        };
        Membership { session: Arc::new(session), account: AccountId::default() }
    }
}

impl SharedSessions {
    pub(super) fn remove(&self, session: &Arc<Session>) {
        let mut shared = self.0.lock();
        let Some(sessions) = shared.get_mut(&session.topic.id) else { return };
        sessions.retain(|other| !Arc::ptr_eq(other, session));
        if sessions.is_empty() {
            shared.remove(&session.topic.id);
        }
    }
}

impl Membership {
    /// Stops accepting events.
    pub(super) fn close(&self) {
        self.session.lock().close(self.account);
        self.session.work.notify_one();
    }

    /// Waits until `check` returns a value. It runs at once, and whenever the session makes progress.
    pub(super) async fn wait_for<T>(&self, mut check: impl FnMut(&mut ProducerState) -> Option<T>) -> T {
        loop {
            // This receives every notification from its creation on, so none is lost after the check.
            let progress = self.session.progress.notified();
            let checked = check(&mut self.session.lock());
            match checked {
                Some(value) => return value,
                None => progress.await,
            }
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.session.lock().leave(self.account);
        self.session.work.notify_one();
    }
}
