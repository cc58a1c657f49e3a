//! Process metrics: memory, CPU time and open files.
//!
//! The values are read from /proc at scrape time. Without /proc, as in simulation, they stay 0.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use weft_host::{Disk, Host, OpenMode};

use super::log_limit::suppressed_lines;

/// Clock ticks per second in /proc/self/stat: USER_HZ, 100 on every Linux that Weft runs on.
const TICKS_PER_SECOND: f64 = 100.0;
/// The maximum number of bytes read from a file in /proc.
const FILE_BYTES_MAX: usize = 16 << 10;

/// The process's metrics. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ProcessMetrics {
    resident_bytes: Gauge,
    cpu_seconds: Counter<f64, AtomicU64>,
    stage_cpu_seconds: Family<[(&'static str, &'static str); 1], Counter<f64, AtomicU64>>,
    busiest_task_seconds: Family<[(&'static str, &'static str); 1], Counter<f64, AtomicU64>>,
    open_files: Gauge,
    open_files_max: Gauge,
}

impl ProcessMetrics {
    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "weft_node_resident_bytes",
            "Resident memory (RSS) of the node process in bytes",
            self.resident_bytes.clone(),
        );
        registry.register(
            "weft_node_cpu_seconds",
            "User and system CPU time of the node process in seconds",
            self.cpu_seconds.clone(),
        );
        let stages = self.stage_cpu_seconds.clone();
        registry.register(
            "weft_node_stage_cpu_seconds",
            "CPU time in seconds by stage of publishes and calls; measured only if telemetry.stages is true",
            stages,
        );
        registry.register(
            "weft_node_busiest_task_cpu_seconds",
            "CPU time in seconds of the busiest task of each name; measured only if telemetry.stages is true",
            self.busiest_task_seconds.clone(),
        );
        registry.register("weft_node_open_files", "Number of open file descriptors", self.open_files.clone());
        registry.register(
            "weft_node_open_files_max",
            "Maximum number of open file descriptors (the soft limit)",
            self.open_files_max.clone(),
        );
        registry.register(
            "weft_log_left_out",
            "Number of log lines suppressed by log.repeats_per_second",
            suppressed_lines(),
        );
    }

    /// Updates the values from /proc.
    pub async fn sample(&self, host: &dyn Host) {
        let disk = host.disk();
        let process = self.clone();
        host.run_blocking(move || process.read(&disk)).await;
    }

    fn read(&self, disk: &Arc<dyn Disk>) {
        if let Some(bytes) = text(disk, "/proc/self/status").as_deref().and_then(resident_bytes) {
            self.resident_bytes.set(bytes);
        }
        if let Some(seconds) = text(disk, "/proc/self/stat").as_deref().and_then(cpu_seconds) {
            self.cpu_seconds.inc_by((seconds - self.cpu_seconds.get()).max(0.0));
        }
        for (stage, time) in weft_host::stage::spent() {
            let seconds = self.stage_cpu_seconds.get_or_create(&[("stage", stage)]);
            seconds.inc_by((time.as_secs_f64() - seconds.get()).max(0.0));
        }
        for (task, time) in weft_host::task_times::busiest() {
            let seconds = self.busiest_task_seconds.get_or_create(&[("task", task)]);
            seconds.inc_by((time.as_secs_f64() - seconds.get()).max(0.0));
        }
        if let Some(max) = text(disk, "/proc/self/limits").as_deref().and_then(open_files_max) {
            self.open_files_max.set(max);
        }
        let files = disk.list(Path::new("/proc/self/fd"));
        if let Some(count) = files.ok().and_then(|files| i64::try_from(files.len()).ok()) {
            self.open_files.set(count);
        }
    }
}

fn text(disk: &Arc<dyn Disk>, path: &str) -> Option<String> {
    let file = disk.open(Path::new(path), OpenMode::Read).ok()?;
    let mut buffer = vec![0; FILE_BYTES_MAX];
    let bytes = file.read_at(&mut buffer, 0).ok()?;
    Some(String::from_utf8_lossy(&buffer[..bytes]).into_owned())
}

/// The line `VmRSS:  1234 kB` of /proc/self/status.
fn resident_bytes(status: &str) -> Option<i64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: i64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

/// The soft limit, in the line `Max open files  1024  4096  files` of /proc/self/limits.
fn open_files_max(limits: &str) -> Option<i64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Fields 14 and 15 of /proc/self/stat; field 2 may hold blanks and ends with the last parenthesis.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let mut fields = stat[stat.rfind(')')? + 1..].split_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_lines_are_understood() {
        assert_eq!(resident_bytes("Name:\tweft\nVmRSS:\t    1234 kB\n"), Some(1234 * 1024));
        assert_eq!(resident_bytes("Name:\tweft\n"), None);
        let stat = "42 (we ft) x) S 1 2 3 4 5 6 7 8 9 10 250 50 0 0 20";
        assert_eq!(cpu_seconds(stat), Some(3.0));
        assert_eq!(cpu_seconds("42"), None);
        let limits = "Max processes             7823                 7823                 processes\n\
                      Max open files            1024                 524288               files\n";
        assert_eq!((open_files_max(limits), open_files_max("")), (Some(1024), None));
    }
}
