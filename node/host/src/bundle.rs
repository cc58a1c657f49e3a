//! Small pieces of work that share the task of whoever begins them: what wakes many of them at once wakes one task, what they hand to
//! that task wakes nobody, and it leaves together.

use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{FutureExt, StreamExt};
use tokio::task::coop::unconstrained;

use super::{BoxFuture, Subtask, Tasks, Unordered};

/// Work beside a main future, in its task.
///
/// The pieces run one after the other, so none may take long at a time. How many there are is up to the caller, as it is with
/// tasks.
#[derive(Default)]
pub struct Bundle {
    added: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl Bundle {
    /// Adds work. Only the main future calls this; the work begins when that waits next.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.added.lock().push(Box::pin(work));
    }

    /// Runs `main` and what it adds. What is left when it ends goes on in one of `tasks`.
    pub async fn beside<T>(&self, mut main: Pin<&mut impl Future<Output = T>>, tasks: &Tasks) -> T {
        let mut all = Subtask::default();
        let mut of_main = Subtask::default();
        let mut running = Unordered::default();
        let mut round = |cx: &mut Context<'_>| {
            // First, so that `main` finds all that they have for it. What a task may do in one turn is too little for all of them.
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
    async fn work_and_who_began_it_wake_each_other_within_their_task() {
        let tasks = Tasks::new(TestHost::new(MemoryDisk::default(), 1));
        let bundle = Bundle::default();
        let (from_outside, outside) = oneshot::channel();
        let main = pin!(async {
            let (answer, answered) = oneshot::channel();
            bundle.spawn(async move { answer.send(outside.await).expect("it waits") });
            answered.await
        });
        let task = Arc::new(Task::default());
        let mut all = pin!(bundle.beside(main, &tasks));
        assert_eq!((task.poll(|cx| all.as_mut().poll(cx)), task.woken()), (Poll::Pending, 0));
        from_outside.send(7).expect("it waits");
        assert_eq!(task.woken(), 1);
        assert_eq!(task.poll(|cx| all.as_mut().poll(cx)), Poll::Ready(Ok(Ok(7))));
        assert_eq!((task.woken(), tasks.count()), (0, 0));
    }

    #[tokio::test]
    async fn work_outlives_who_began_it() {
        let tasks = Tasks::new(TestHost::new(MemoryDisk::default(), 1));
        let bundle = Bundle::default();
        let (go, gone) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let main = pin!(async { bundle.spawn(async move { end.send(gone.await).expect("it waits") }) });
        bundle.beside(main, &tasks).await;
        assert_eq!(tasks.count(), 1);
        go.send(7).expect("it waits");
        assert_eq!(ended.await, Ok(Ok(7)));
    }
}
