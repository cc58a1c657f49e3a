//! Counts the nodes' allocations and copies with a small preloaded library.
//!
//! The library sees only calls into the C library. It misses copies in the kernel, copies inside `realloc`, and small
//! fixed-size copies that the compiler inlines.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::command;
use weft_e2e::machine::run;

use crate::closed_loop::{LoadClient, run_closed_loop};
use crate::figure::Figure;
use crate::parts::waits_for;
use crate::table;

/// The table's columns, as (heading, measure), in the order of the library's counters.
const COLUMNS: [(&str, &str); 3] =
    [("allocations", "allocations"), ("bytes allocated", "allocated_bytes"), ("bytes copied", "copied_bytes")];
/// The suffix of these figures' names.
pub(super) const SUFFIX: &str = ": memory";

/// The compiled library, and the directory that holds its counter file.
pub(super) struct Counters {
    directory: TempDir,
    library: String,
}

impl Counters {
    /// Compiles the library and checks that it works.
    ///
    /// # Errors
    /// Fails if there is no C compiler, or if preloading has no effect on the node's binary.
    pub(super) fn build() -> Result<Counters> {
        let directory = TempDir::with_prefix("weft-bench-memory-").context("create a directory for the counters")?;
        let [source, library, file] =
            ["memory.c", "memory.so", "counters"].map(|name| directory.path().join(name).display().to_string());
        fs::write(&source, include_str!("memory.c"))?;
        fs::write(&file, [0; COLUMNS.len() * size_of::<u64>()])?;
        let flags = ["-O2", "-shared", "-fPIC", "-fno-builtin", &format!("-DCOUNTERS={file:?}")];
        run(Command::new("cc").args(flags).args(["-o", &library, &source, "-ldl"]))?;
        let counters = Counters { directory, library };
        run(command()?.arg("--version").envs([counters.variable()]))?;
        ensure!(counters.read()?[0] > 0, "the node's binary is static, or has an allocator of its own");
        Ok(counters)
    }

    /// Returns the environment variable that preloads the library into a process.
    pub(super) fn variable(&self) -> (&str, &str) {
        ("LD_PRELOAD", &self.library)
    }

    /// Runs the clients in a closed loop, and divides the nodes' counters by the number of responses.
    pub(super) async fn cost<A: LoadClient>(
        &self,
        name: &str,
        clients: impl AsyncFn() -> Result<Vec<A>>,
        time: Duration,
    ) -> Result<Figure> {
        waits_for("responses");
        run_closed_loop(clients().await?, time / 5).await?;
        let ready = clients().await?;
        let before = self.read()?;
        let responses = run_closed_loop(ready, time).await?.len().max(1) as f64;
        let mut figure = Figure::new(format!("{name}{SUFFIX}"));
        for ((_, measure), (after, before)) in COLUMNS.iter().zip(self.read()?.into_iter().zip(before)) {
            figure.set(measure, after.saturating_sub(before) as f64 / responses);
        }
        Ok(figure)
    }

    fn read(&self) -> Result<Vec<u64>> {
        let bytes = fs::read(self.directory.path().join("counters")).context("read the counters")?;
        Ok(bytes.as_chunks().0.iter().map(|counter| u64::from_ne_bytes(*counter)).collect())
    }
}

pub(super) fn print(figures: &[Figure]) {
    table::print(figures, &COLUMNS);
}
