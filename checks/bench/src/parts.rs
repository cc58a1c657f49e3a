//! Runs the parts of a benchmark in sequence. If a part fails or times out, the error is printed and the next part
//! runs.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::figure::Figure;

/// The time that a part gets on top of its measured time, for setup such as storing events or starting processes.
const SETUP_TIMEOUT: Duration = Duration::from_secs(90);

/// What the current part is waiting for. A global suffices because only one part runs at a time.
static WAITS_FOR: Mutex<&str> = Mutex::new("");

fn waiting() -> MutexGuard<'static, &'static str> {
    WAITS_FOR.lock().expect("nothing panics while it holds a name")
}

/// Records what the current part is about to wait for, so that a timeout error can name it.
pub(crate) fn waits_for(what: &'static str) {
    *waiting() = what;
}

/// Runs `work` with a time limit.
///
/// # Errors
/// Returns the error from `work`, or a timeout error that names what it was waiting for.
pub(crate) async fn with_timeout<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(limit, work).await {
        Ok(ended) => ended,
        Err(_) => bail!("timed out after {limit:?} waiting for {}", *waiting()),
    }
}

/// Collects the figures of a benchmark's parts, and the names of the parts that failed.
pub(crate) struct Parts {
    only: String,
    figures: Vec<Figure>,
    failed: Vec<String>,
    /// The names of the parts that `--only` excluded.
    others: Mutex<Vec<String>>,
}

impl Parts {
    /// `only` is the name prefix of the figures to measure.
    pub(crate) fn new(only: &str) -> Parts {
        Parts { only: only.to_owned(), figures: Vec::new(), failed: Vec::new(), others: Mutex::default() }
    }

    /// Returns whether `--only` can select a figure whose name starts with `name`.
    pub(crate) fn wants(&self, name: &str) -> bool {
        let is_wanted = name.starts_with(&self.only) || self.only.starts_with(name);
        let mut others = self.others.lock().expect("nothing panics while it holds the names");
        if !is_wanted && !others.iter().any(|other| other == name) {
            others.push(name.to_owned());
        }
        is_wanted
    }

    /// Runs a part if `--only` selects it, and prints a JSON line for each of its figures. Their names must start with
    /// `name`. `time` is how long the part measures.
    pub(crate) async fn run<W, T>(&mut self, name: &str, time: Duration, part: impl FnOnce() -> W)
    where
        W: Future<Output = Result<T>>,
        T: Into<Vec<Figure>>,
    {
        if !self.wants(name) {
            return;
        }
        waits_for("the part to start");
        match with_timeout(time + SETUP_TIMEOUT, Box::pin(part())).await {
            Ok(figures) => {
                let figures: Vec<Figure> = figures.into();
                for figure in figures.into_iter().filter(|figure| figure.name.starts_with(&self.only)) {
                    println!("{}", figure.to_json());
                    self.figures.push(figure);
                }
            }
            Err(error) => {
                eprintln!("{name} failed: {error:#}");
                self.failed.push(name.to_owned());
            }
        }
    }

    /// Passes all figures to `print`.
    ///
    /// # Errors
    /// Fails if any part failed, or if `--only` matched no figure.
    pub(crate) fn end(self, print: impl FnOnce(&[Figure])) -> Result<()> {
        print(&self.figures);
        ensure!(self.failed.is_empty(), "failed parts: {}", self.failed.join("; "));
        let only = self.only;
        let others = self.others.into_inner().unwrap_or_default().join("; ");
        ensure!(
            only.is_empty() || !self.figures.is_empty(),
            "--only `{only}` matches no figure; choose from: {others}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_timeouts_and_filters_parts() {
        let hangs = async {
            waits_for("a receipt");
            pending::<Result<Figure>>().await
        };
        let error = with_timeout(Duration::from_secs(1), hangs).await.err().expect("the work times out");
        assert_eq!(error.to_string(), "timed out after 1s waiting for a receipt");

        let mut parts = Parts::new("");
        parts.run("first", Duration::ZERO, pending::<Result<Figure>>).await;
        parts.run("second", Duration::ZERO, || ready(Ok(Figure::new("second")))).await;
        let mut names = Vec::new();
        let ended = parts.end(|figures| names.extend(figures.iter().map(|figure| figure.name.clone())));
        assert_eq!(names, ["second"]);
        assert_eq!(ended.err().map(|error| error.to_string()).as_deref(), Some("failed parts: first"));

        let mut parts = Parts::new("consume, bulk");
        assert!(parts.wants("consume") && !parts.wants("bulk") && !parts.wants("consume, ack"));
        let figures = || ready(Ok(vec![Figure::new("consume, bulk"), Figure::new("consume, ack")]));
        parts.run("consume", Duration::ZERO, figures).await;
        let mut count = 0;
        parts.end(|figures| count = figures.len()).expect("none has failed");
        assert_eq!(count, 1);

        let mut parts = Parts::new("nothing");
        parts.run("consume", Duration::ZERO, figures).await;
        let error = parts.end(|_| {}).expect_err("there is no such figure");
        assert_eq!(error.to_string(), "--only `nothing` matches no figure; choose from: consume");
    }
}
