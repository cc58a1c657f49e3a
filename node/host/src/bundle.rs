//! Runs small futures on the task that starts them. An event that wakes many of them wakes one task, passing results to
//! that task needs no further wake-up, and their output leaves in one write.

use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;

use super::{BoxFuture, Subtask, Tasks, Unordered};

/// Futures that run alongside a main future, on its task.
///
/// They are polled in turn, so none may take long per poll. As with tasks, the caller must limit their number.
#[derive(Default)]
pub struct Bundle {
    added: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl Bundle {
    /// Adds a future, which starts when the main future next yields. Only the main future may call this.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.added.lock().push(Box::pin(work));
    }

    /// Runs `main` and the futures that it adds. Those still running when `main` ends continue in a task of `tasks`.
    pub async fn run<T>(&self, mut main: Pin<&mut impl Future<Output = T>>, tasks: &Tasks) -> T {
        let mut all = Subtask::default();
        let mut of_main = Subtask::default();
        let mut running = Unordered::default();
        let mut round = |cx: &mut Context<'_>| {
            // Poll these first, so that `main` sees all their results. They are unconstrained, because tokio's budget
            // per poll is too small for all of them.
            while let Poll::Ready(Some(())) = unconstrained(running.next()).poll_unpin(cx) {}
            let polled = of_main.poll(cx, |cx| main.as_mut().poll(cx));
            let mut added = self.added.lock();
            if !added.is_empty() {
                added.drain(..).for_each(|work| running.push(work));
                cx.waker().wake_by_ref();
            }
            polled
        };
        let done = poll_fn(|cx| all.poll(cx, &mut round)).await;
        if !running.is_empty() {
            tasks.spawn("rest of a bundle", unconstrained(running.collect::<()>()));
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use tokio::sync::oneshot;

    use super::*;
    use crate::subtask::tests::Task;
    use crate::testing::{MemoryDisk, TestHost};

    #[tokio::test]
    async fn futures_and_main_wake_each_other_without_waking_task() {
        let tasks = Tasks::new(TestHost::new(MemoryDisk::default(), 1));
        let bundle = Bundle::default();
        let (from_outside, outside) = oneshot::channel();
        let main = pin!(async {
            let (answer, answered) = oneshot::channel();
            bundle.spawn(async move { answer.send(outside.await).expect("it waits") });
            answered.await
        });
        let task = Arc::new(Task::default());
        let mut all = pin!(bundle.run(main, &tasks));
        assert_eq!((task.poll(|cx| all.as_mut().poll(cx)), task.woken()), (Poll::Pending, 0));
        from_outside.send(7).expect("it waits");
        assert_eq!(task.woken(), 1);
        assert_eq!(task.poll(|cx| all.as_mut().poll(cx)), Poll::Ready(Ok(Ok(7))));
        assert_eq!((task.woken(), tasks.count()), (0, 0));
    }

    #[tokio::test]
    async fn futures_outlive_main() {
        let tasks = Tasks::new(TestHost::new(MemoryDisk::default(), 1));
        let bundle = Bundle::default();
        let (go, gone) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let main = pin!(async { bundle.spawn(async move { end.send(gone.await).expect("it waits") }) });
        bundle.run(main, &tasks).await;
        assert_eq!(tasks.count(), 1);
        go.send(7).expect("it waits");
        assert_eq!(ended.await, Ok(Ok(7)));
    }
}
