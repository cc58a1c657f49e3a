//! Slows the nodes' clocks, so that timers fire no more often per operation under Callgrind than at full speed.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::time::{ClockId, clock_gettime};
use weft_e2e::machine::run;

/// The library's file name, by which profiles identify its code.
pub(super) const LIBRARY: &str = "weft-slow-clock.so";
/// The slowdown while nodes start, which needs their timers.
const STARTUP_DIVISOR: i64 = 8;
/// The slowdown while operations are counted.
const COUNTING_DIVISOR: i64 = 1_000;
/// How long before it takes effect the second slowdown is announced, so that no node sees its clock step back.
const NOTICE: Duration = Duration::from_secs(2);
/// The position of `counting.begin_ns` in the schedule.
const COUNTING_BEGIN_OFFSET: u64 = 16;

/// The compiled library of `clock.c`, and its schedule.
pub(super) struct SlowClock {
    library: String,
    schedule: PathBuf,
}

impl SlowClock {
    /// Compiles the library into `directory`.
    pub(super) fn build(directory: &Path) -> Result<SlowClock> {
        let [source, library, schedule] =
            ["clock.c", LIBRARY, "schedule"].map(|name| directory.join(name).display().to_string());
        fs::write(&source, include_str!("clock.c"))?;
        let phases = [now_ns(), STARTUP_DIVISOR, i64::MAX, COUNTING_DIVISOR];
        fs::write(&schedule, phases.map(i64::to_ne_bytes).concat())?;
        let flags = ["-O2", "-shared", "-fPIC", &format!("-DSCHEDULE={schedule:?}")];
        run(Command::new("cc").args(flags).args(["-o", &library, &source])).context("compile the slow clock")?;
        Ok(SlowClock { library, schedule: schedule.into() })
    }

    /// Returns the environment variable that preloads the library into a process.
    pub(super) fn variable(&self) -> (&str, &str) {
        ("LD_PRELOAD", &self.library)
    }

    /// Almost stops the clocks of the nodes `pids`.
    pub(super) async fn begin_counting(&self, pids: &[u32]) -> Result<()> {
        for pid in pids {
            let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
            ensure!(maps.contains(LIBRARY), "the node's binary is static, so its clock cannot be slowed");
        }
        let begin_ns = now_ns() + NOTICE.as_nanos() as i64;
        let schedule = OpenOptions::new().write(true).open(&self.schedule)?;
        schedule.write_all_at(&begin_ns.to_ne_bytes(), COUNTING_BEGIN_OFFSET)?;
        tokio::time::sleep(NOTICE).await;
        Ok(())
    }
}

fn now_ns() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}
