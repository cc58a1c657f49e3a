//! Allocations and copies of the nodes, counted by a small library that is preloaded into them.
//!
//! It sees what they ask of the C library. It does not see the kernel's copies, those within `realloc`, nor the small ones of a known
//! size, which the compiler makes by itself.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::command;
use weft_e2e::machine::run;

use crate::figure::Figure;
use crate::parts::waits_for;
use crate::race::{Asks, race};
use crate::table;

/// Headings and measures, in the order of the library's counters.
const COLUMNS: [(&str, &str); 3] =
    [("allocations", "allocations"), ("bytes allocated", "allocated_bytes"), ("bytes copied", "copied_bytes")];
/// What the names of the figures end with.
pub(super) const ENDING: &str = ": memory";

/// The library, and the file that it counts in.
pub(super) struct Counters {
    folder: TempDir,
    library: String,
}

impl Counters {
    /// Compiles the library, and tries it.
    ///
    /// # Errors
    /// There is no C compiler, or the node's binary takes no libraries.
    pub(super) fn build() -> Result<Counters> {
        let folder = TempDir::with_prefix("weft-bench-memory-").context("make a folder for the counters")?;
        let [source, library, file] =
            ["memory.c", "memory.so", "counters"].map(|name| folder.path().join(name).display().to_string());
        fs::write(&source, include_str!("memory.c"))?;
        fs::write(&file, [0; COLUMNS.len() * size_of::<u64>()])?;
        let flags = ["-O2", "-shared", "-fPIC", "-fno-builtin", &format!("-DCOUNTERS={file:?}")];
        run(Command::new("cc").args(flags).args(["-o", &library, &source, "-ldl"]))?;
        let counters = Counters { folder, library };
        run(command()?.arg("--version").envs([counters.variable()]))?;
        ensure!(counters.read()?[0] > 0, "the node's binary is static, or has an allocator of its own");
        Ok(counters)
    }

    /// Processes that are started with it count.
    pub(super) fn variable(&self) -> (&str, &str) {
        ("LD_PRELOAD", &self.library)
    }

    /// Has clients ask as fast as they are answered, and divides what the nodes have counted by the number of answers.
    pub(super) async fn cost<A: Asks>(
        &self,
        name: &str,
        clients: impl AsyncFn() -> Result<Vec<A>>,
        time: Duration,
    ) -> Result<Figure> {
        waits_for("answers");
        race(clients().await?, time / 5).await?;
        let ready = clients().await?;
        let before = self.read()?;
        let answers = race(ready, time).await?.len().max(1) as f64;
        let mut figure = Figure::new(format!("{name}{ENDING}"));
        for ((_, measure), (after, before)) in COLUMNS.iter().zip(self.read()?.into_iter().zip(before)) {
            figure.set(measure, after.saturating_sub(before) as f64 / answers);
        }
        Ok(figure)
    }

    fn read(&self) -> Result<Vec<u64>> {
        let bytes = fs::read(self.folder.path().join("counters")).context("read the counters")?;
        Ok(bytes.as_chunks().0.iter().map(|counter| u64::from_ne_bytes(*counter)).collect())
    }
}

pub(super) fn print(figures: &[Figure]) {
    table::print(figures, &COLUMNS);
}
