//! Answers that are kept for a while: a page that keeps itself up to date would else ask for them every two seconds.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Backend, Visitor};

/// Answers that are remembered; beyond that all are asked for again.
const ANSWERS_MAX: usize = 100;

/// What was said lately, by namespace and question, to whom: not everybody may ask everything.
pub(crate) struct Kept<T>(Mutex<BTreeMap<[String; 3], (Instant, T)>>);

impl<T> Default for Kept<T> {
    fn default() -> Kept<T> {
        Kept(Mutex::default())
    }
}

impl<T: Clone> Kept<T> {
    /// The answer that is younger than `kept_for`, or else that of `ask`.
    pub(crate) async fn or(
        &self,
        backend: &dyn Backend,
        (namespace, question): (&str, &str),
        kept_for: Duration,
        ask: impl Future<Output = T>,
    ) -> T {
        let who = if let Visitor::Known(name) = backend.visitor() { name.to_string() } else { String::new() };
        let key = [who, namespace.to_owned(), question.to_owned()];
        if let Some((at, told)) = self.0.lock().get(&key)
            && at.elapsed() < kept_for
        {
            return told.clone();
        }
        let told = ask.await;
        let mut kept = self.0.lock();
        if kept.len() >= ANSWERS_MAX {
            kept.clear();
        }
        kept.insert(key, (Instant::now(), told.clone()));
        told
    }
}
