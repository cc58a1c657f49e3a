//! The parts of a benchmark. One that fails, or does not end in time, says why, and the next begins.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::figure::Figure;

/// How much longer than it measures a part may take, to store events or to start processes.
const BESIDE_MAX: Duration = Duration::from_secs(90);

/// What the present part waits for: there is one at a time.
static WAITS_FOR: Mutex<&str> = Mutex::new("");

fn waiting() -> MutexGuard<'static, &'static str> {
    WAITS_FOR.lock().expect("nothing panics while it holds a name")
}

/// Notes what comes next, to be told if it does not come in time.
pub(crate) fn waits_for(what: &'static str) {
    *waiting() = what;
}

/// The result of `work`.
///
/// # Errors
/// That of `work`; or it has not ended after `limit`, and what it waited for.
pub(crate) async fn in_time<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(limit, work).await {
        Ok(ended) => ended,
        Err(_) => bail!("after {limit:?} it still waited for {}", *waiting()),
    }
}

/// What the parts gave, and which gave nothing.
pub(crate) struct Parts {
    only: String,
    figures: Vec<Figure>,
    failed: Vec<String>,
    /// Names of the parts that were not wanted.
    others: Mutex<Vec<String>>,
}

impl Parts {
    /// `only`: the beginning of the names of the figures that are wanted.
    pub(crate) fn new(only: &str) -> Parts {
        Parts { only: only.to_owned(), figures: Vec::new(), failed: Vec::new(), others: Mutex::default() }
    }

    /// Whether figures are wanted whose names begin so.
    pub(crate) fn wants(&self, name: &str) -> bool {
        let is_wanted = name.starts_with(&self.only) || self.only.starts_with(name);
        let mut others = self.others.lock().expect("nothing panics while it holds the names");
        if !is_wanted && !others.iter().any(|other| other == name) {
            others.push(name.to_owned());
        }
        is_wanted
    }

    /// Runs a part, if it is wanted, and prints a line of JSON for each of its figures. Their names begin with `name`.
    /// `time`: how long it measures.
    pub(crate) async fn run<W, T>(&mut self, name: &str, time: Duration, part: impl FnOnce() -> W)
    where
        W: Future<Output = Result<T>>,
        T: Into<Vec<Figure>>,
    {
        if !self.wants(name) {
            return;
        }
        waits_for("its beginning");
        match in_time(time + BESIDE_MAX, Box::pin(part())).await {
            Ok(figures) => {
                let figures: Vec<Figure> = figures.into();
                for figure in figures.into_iter().filter(|figure| figure.name.starts_with(&self.only)) {
                    println!("{}", figure.to_json());
                    self.figures.push(figure);
                }
            }
            Err(error) => {
                eprintln!("{name} is left out: {error:#}");
                self.failed.push(name.to_owned());
            }
        }
    }

    /// Has the table of all figures printed.
    ///
    /// # Errors
    /// Parts have failed, or `--only` has left none.
    pub(crate) fn end(self, print: impl FnOnce(&[Figure])) -> Result<()> {
        print(&self.figures);
        ensure!(self.failed.is_empty(), "without figures: {}", self.failed.join("; "));
        let only = self.only;
        let others = self.others.into_inner().unwrap_or_default().join("; ");
        ensure!(only.is_empty() || !self.figures.is_empty(), "--only `{only}` leaves no figure; there are: {others}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn parts_end_whatever_happens_to_them() {
        let hangs = async {
            waits_for("a receipt");
            pending::<Result<Figure>>().await
        };
        let error = in_time(Duration::from_secs(1), hangs).await.err().expect("it is given up");
        assert_eq!(error.to_string(), "after 1s it still waited for a receipt");

        let mut parts = Parts::new("");
        parts.run("first", Duration::ZERO, pending::<Result<Figure>>).await;
        parts.run("second", Duration::ZERO, || ready(Ok(Figure::new("second")))).await;
        let mut names = Vec::new();
        let ended = parts.end(|figures| names.extend(figures.iter().map(|figure| figure.name.clone())));
        assert_eq!(names, ["second"]);
        assert_eq!(ended.err().map(|error| error.to_string()).as_deref(), Some("without figures: first"));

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
        assert_eq!(error.to_string(), "--only `nothing` leaves no figure; there are: consume");
    }
}
