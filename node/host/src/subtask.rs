//! Parts of a task that wake each other without the runtime.
//!
//! tokio treats a task that is woken while it runs as yielding: it moves the task to the end of the queue and wakes
//! another worker to take it. That costs a system call and a thread switch, for work that could continue immediately.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};

/// The maximum number of consecutive polls of a subtask that wakes itself, after which other tasks run.
const ROUNDS_MAX: usize = 8;

/// The subtask needs to be polled.
const DUE: u8 = 1;
/// The subtask is being polled. The poller checks `DUE` afterwards, so a wake-up need not wake the task.
const POLLED: u8 = 2;

/// A part of a task with its own waker. It is polled only if it was woken, and again immediately if that happens while
/// it runs. A future that calls `yield_now` still waits for the other tasks.
pub struct Subtask {
    state: Arc<State>,
    waker: Waker,
}

struct State {
    flags: AtomicU8,
    task: AtomicWaker,
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.flags.fetch_or(DUE, Ordering::AcqRel) == 0 {
            self.task.wake();
        }
    }
}

impl Default for Subtask {
    /// Creates a subtask that is due.
    fn default() -> Subtask {
        let state = Arc::new(State { flags: AtomicU8::new(DUE), task: AtomicWaker::new() });
        Subtask { waker: Waker::from(state.clone()), state }
    }
}

impl Subtask {
    /// Polls `work` if it is due: at first, after it was woken, and after it was ready.
    pub fn poll<T>(&mut self, cx: &mut Context<'_>, mut work: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.state.task.register(cx.waker());
        let flags = &self.state.flags;
        let mut own = Context::from_waker(&self.waker);
        let mut rounds = 0;
        while flags.fetch_and(DUE, Ordering::AcqRel) & DUE != 0 {
            if rounds == ROUNDS_MAX {
                cx.waker().wake_by_ref();
                break;
            }
            rounds += 1;
            flags.swap(POLLED, Ordering::AcqRel);
            if let Poll::Ready(done) = work(&mut own) {
                flags.swap(DUE, Ordering::AcqRel);
                return Poll::Ready(done);
            }
        }
        Poll::Pending
    }
}

/// A `FuturesUnordered` without spurious wake-ups. `FuturesUnordered` wakes its task whenever it has polled all its
/// futures, which is on every poll if it holds only one.
pub struct Unordered<F> {
    futures: FuturesUnordered<F>,
    subtask: Subtask,
}

impl<F> Default for Unordered<F> {
    fn default() -> Unordered<F> {
        Unordered { futures: FuturesUnordered::new(), subtask: Subtask::default() }
    }
}

impl<F> Unordered<F> {
    /// Adds a future without waking the task. Futures are first polled in the order added, on the next poll of this
    /// stream.
    pub fn push(&mut self, future: F) {
        self.futures.push(future);
        self.subtask.state.flags.fetch_or(DUE, Ordering::AcqRel);
    }

    /// Futures that have not ended.
    pub fn len(&self) -> usize {
        self.futures.len()
    }

    /// Whether all have ended.
    pub fn is_empty(&self) -> bool {
        self.futures.is_empty()
    }
}

impl<F: Future> Stream for Unordered<F> {
    type Item = F::Output;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let Unordered { futures, subtask } = self.get_mut();
        subtask.poll(cx, |cx| futures.poll_next_unpin(cx))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    /// A task that counts how often it is woken.
    #[derive(Default)]
    pub(crate) struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl Task {
        pub(crate) fn poll<T>(self: &Arc<Self>, work: impl FnOnce(&mut Context<'_>) -> T) -> T {
            work(&mut Context::from_waker(&Waker::from(self.clone())))
        }

        /// Returns the number of wake-ups since the last call.
        pub(crate) fn woken(&self) -> usize {
            self.0.swap(0, Ordering::Relaxed)
        }
    }

    #[test]
    fn repolls_immediately_after_self_wake() {
        let task = Arc::new(Task::default());
        let mut subtask = Subtask::default();
        let mut waker = None;
        let mut polls = |wakes_itself: usize| {
            let mut polls = 0;
            let work = |cx: &mut Context<'_>| {
                polls += 1;
                waker = Some(cx.waker().clone());
                if polls <= wakes_itself {
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            };
            assert!(task.poll(|cx| subtask.poll(cx, work)).is_pending());
            (polls, waker.clone().expect("it is due at first"))
        };
        let (first, waker) = polls(2);
        assert_eq!((first, task.woken()), (3, 0));
        assert_eq!(polls(0).0, 0, "nothing has happened");
        waker.wake_by_ref();
        waker.wake_by_ref();
        assert_eq!((task.woken(), polls(0).0), (1, 1));
        waker.wake();
        assert_eq!((task.woken(), polls(usize::MAX).0, task.woken()), (1, ROUNDS_MAX, 1), "others have a turn");
        assert_eq!(polls(0).0, 1, "it continues on the next poll");
    }

    #[test]
    fn futures_that_wait_do_not_wake_their_task() {
        let task = Arc::new(Task::default());
        let mut futures = Unordered::default();
        let next = |futures: &mut Unordered<oneshot::Receiver<u8>>| task.poll(|cx| futures.poll_next_unpin(cx));
        let mut senders = Vec::new();
        for _ in 0..2 {
            let (sender, receiver) = oneshot::channel();
            senders.push(sender);
            futures.push(receiver);
            assert_eq!((next(&mut futures), task.woken()), (Poll::Pending, 0));
        }
        senders.into_iter().zip(1..).for_each(|(sender, number)| sender.send(number).expect("it waits"));
        assert_eq!(task.woken(), 1);
        let all = [(); 3].map(|()| next(&mut futures));
        assert_eq!(all, [Some(Ok(1)), Some(Ok(2)), None].map(Poll::Ready));
    }
}
