//! The watch channel that openraft uses.
//!
//! openraft updates several watch channels in every step of a replication round, and nothing waits on most of them. tokio's channel is built
//! for many receivers, and locks eight wait lists on every update. This one has a single list, which it skips while it is empty.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};

use openraft::rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::task::coop;

/// In `Shared::state`: the wait list may have entries.
const AWAITED: u64 = 1;
/// In `Shared::state`: all senders have been dropped.
const CLOSED: u64 = 2;
/// The remaining bits of `Shared::state` count updates.
const VERSION_STEP: u64 = 4;

pub(crate) struct WatchChannel;

struct Shared<T> {
    value: RwLock<T>,
    /// One word, so that a receiver that starts to wait either sees a concurrent update or is seen by it.
    state: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    waiters: Mutex<WaitList>,
}

#[derive(Default)]
struct WaitList {
    wakers: Vec<(u64, Waker)>,
    last_key: u64,
}

impl<T> Shared<T> {
    fn version(&self) -> u64 {
        self.state.load(Ordering::Acquire) / VERSION_STEP
    }

    fn receiver(self: &Arc<Self>, seen: u64) -> Receiver<T> {
        self.receivers.fetch_add(1, Ordering::Relaxed);
        Receiver { shared: self.clone(), seen }
    }

    /// `state` is the value that the caller's update replaced.
    fn wake(&self, state: u64) {
        if state & AWAITED != 0 {
            wake_all(&self.state, &self.waiters);
        }
    }
}

fn wake_all(state: &AtomicU64, waiters: &Mutex<WaitList>) {
    let wakers = {
        let mut waiters = waiters.lock();
        state.fetch_and(!AWAITED, Ordering::AcqRel);
        std::mem::take(&mut waiters.wakers)
    };
    wakers.into_iter().for_each(|(_, waker)| waker.wake());
}

impl Watch for WatchChannel {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(initial: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(initial),
            state: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            waiters: Mutex::default(),
        });
        let receiver = shared.receiver(0);
        (Sender(shared), receiver)
    }
}

pub(crate) struct Sender<T>(Arc<Shared<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake(self.0.state.fetch_or(CLOSED, Ordering::AcqRel));
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<WatchChannel, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Relaxed) == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        // Under the lock, so that a reader sees the version of the value that it reads.
        let state = self.0.state.fetch_add(VERSION_STEP, Ordering::AcqRel);
        drop(value);
        self.0.wake(state);
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.receiver(self.0.version())
    }
}

pub(crate) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen: u64,
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.receiver(self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<WatchChannel, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        Changed { state: &self.shared.state, waiters: &self.shared.waiters, seen: &mut self.seen, key: None }
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.version();
        value
    }
}

/// Resolves when the channel has an unseen value or no sender.
struct Changed<'a> {
    state: &'a AtomicU64,
    waiters: &'a Mutex<WaitList>,
    seen: &'a mut u64,
    /// Identifies this future in the wait list.
    key: Option<u64>,
}

impl Changed<'_> {
    fn outcome(&mut self, state: u64) -> Poll<Result<(), RecvError>> {
        let version = state / VERSION_STEP;
        if std::mem::replace(self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if state & CLOSED != 0 { Poll::Ready(Err(RecvError(()))) } else { Poll::Pending }
    }

    /// Joins the wait list, and returns the channel's state at that moment.
    fn register(&mut self, waker: &Waker) -> u64 {
        let mut waiters = self.waiters.lock();
        match waiters.wakers.iter_mut().find(|(key, _)| Some(*key) == self.key) {
            Some((_, registered)) => registered.clone_from(waker),
            None => {
                waiters.last_key += 1;
                let key = *self.key.insert(waiters.last_key);
                waiters.wakers.push((key, waker.clone()));
            }
        }
        self.state.fetch_or(AWAITED, Ordering::AcqRel)
    }
}

impl Future for Changed<'_> {
    type Output = Result<(), RecvError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        // Without a budget, a loop over a closed channel would block the Raft thread.
        let budget = ready!(coop::poll_proceed(cx));
        let mut outcome = this.outcome(this.state.load(Ordering::Acquire));
        if outcome.is_pending() {
            let state = this.register(cx.waker());
            outcome = this.outcome(state);
        }
        if outcome.is_ready() {
            budget.made_progress();
        }
        outcome
    }
}

impl Drop for Changed<'_> {
    fn drop(&mut self) {
        if let Some(own) = self.key {
            self.waiters.lock().wakers.retain(|(key, _)| *key != own);
        }
    }
}

#[cfg(test)]
mod tests;
