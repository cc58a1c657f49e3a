//! Fetches the registry's commit index.
//!
//! A service may just have been registered through another node. This node can report it as unknown only after applying
//! everything committed.

use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::Shared;
use weft_host::BoxFuture;
use weft_proto::v1::Error;

type Index = Result<u64, Error>;

/// Requests the commit index from the registry's leader.
pub type CommitIndexSource = Arc<dyn Fn() -> BoxFuture<'static, Index> + Send + Sync>;

/// Questions to the leader: one at a time, however many calls wait for an answer.
pub(super) struct News {
    newest: CommitIndexSource,
    last: Mutex<Question>,
}

#[derive(Default)]
struct Question {
    number: u64,
    answer: Option<Shared<BoxFuture<'static, Index>>>,
}

impl News {
    pub(super) fn new(newest: CommitIndexSource) -> News {
        News { newest, last: Mutex::default() }
    }

    /// An index not older than this call: the answer to a question that was put after it.
    pub(super) async fn index(&self) -> Index {
        let before = self.lock().number;
        loop {
            let (number, answer) = self.question(before);
            let index = answer.await;
            if number > before {
                return index;
            }
        }
    }

    /// The last question, if it came after number `before` or is still under way; else a new one.
    fn question(&self, before: u64) -> (u64, Shared<BoxFuture<'static, Index>>) {
        let mut last = self.lock();
        match &last.answer {
            Some(answer) if last.number > before || answer.peek().is_none() => (last.number, answer.clone()),
            _ => {
                let answer = (self.newest)().shared();
                *last = Question { number: last.number + 1, answer: Some(answer.clone()) };
                (last.number, answer)
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Question> {
        self.last.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::join_all;
    use futures::poll;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn many_calls_ask_together_and_none_takes_an_older_answer() {
        let asked = Arc::new(AtomicU64::new(0));
        let answers = Arc::new(Semaphore::new(0));
        let count = asked.clone();
        let permits = answers.clone();
        let news = News::new(Arc::new(move || {
            let number = count.fetch_add(1, Ordering::Relaxed) + 1;
            let permits = permits.clone();
            Box::pin(async move {
                permits.acquire().await.expect("it stays open").forget();
                Ok(number)
            })
        }));
        let mut first = pin!(news.index());
        assert!(poll!(&mut first).is_pending());
        // The question is out already: its answer may be older than these calls.
        let mut later = pin!(join_all((0..1_000).map(|_| news.index())));
        assert!(poll!(&mut later).is_pending());
        answers.add_permits(1_000);
        assert_eq!(first.await, Ok(1));
        assert!(later.await.iter().all(|index| index.as_ref().is_ok_and(|index| *index > 1)));
        let count = asked.load(Ordering::Relaxed);
        assert!(count < 10, "{count} questions for 1,001 calls");
        assert_eq!(news.index().await, Ok(count + 1));
    }
}
