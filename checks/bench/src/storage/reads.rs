//! Measures the file reads of nodes, including the background work that an operation causes.

use std::time::Duration;

use anyhow::Result;
use weft_e2e::cluster::largest_mib;

use crate::figure::Figure;
use crate::parts::waits_for;
use crate::process::read_bytes;

/// Nodes are at rest if they read fewer bytes in this time, which spans several checkpoints and checks of retention.
const REST: Duration = Duration::from_secs(4);
const REST_BYTES_MAX: u64 = 100_000;

/// Waits until the processes have stopped reading. Returns the bytes that they had read by then.
pub(super) async fn read_bytes_at_rest(pids: &[u32]) -> Result<u64> {
    waits_for("the nodes to stop reading");
    loop {
        let before = read_bytes(pids)?;
        tokio::time::sleep(REST).await;
        if read_bytes(pids)? - before < REST_BYTES_MAX {
            return Ok(before);
        }
    }
}

pub(super) struct ReadMeter {
    pids: Vec<u32>,
    before: u64,
}

impl ReadMeter {
    pub(super) fn begin(pids: Vec<u32>) -> Result<ReadMeter> {
        Ok(ReadMeter { before: read_bytes(&pids)?, pids })
    }

    pub(super) fn since_start_of(pid: u32) -> ReadMeter {
        ReadMeter { pids: vec![pid], before: 0 }
    }

    /// Returns the reads of all processes, and the peak memory of the largest since it started.
    pub(super) async fn end(self, name: &str, data_bytes: u64) -> Result<Figure> {
        let mut figure = Figure::new(name);
        figure.set("data_mb", data_bytes as f64 / 1e6);
        figure.set("read_mb", (read_bytes_at_rest(&self.pids).await? - self.before) as f64 / 1e6);
        figure.count("peak_mib", largest_mib(&self.pids, "VmHWM")?);
        Ok(figure)
    }
}
