//! Process metrics: memory, CPU time and open files.
//!
//! The values are read from /proc at scrape time. Without /proc, as in simulation, they stay 0.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use procfs_core::FromRead;
use procfs_core::process::{LimitValue, Limits, Stat, Status};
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
        if let Some(Status { vmrss: Some(kib), .. }) = parse(disk, "/proc/self/status") {
            self.resident_bytes.set(i64::try_from(kib * 1024).unwrap_or(i64::MAX));
        }
        if let Some(Stat { utime, stime, .. }) = parse(disk, "/proc/self/stat") {
            let seconds = (utime + stime) as f64 / TICKS_PER_SECOND;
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
        if let Some(Limits { max_open_files, .. }) = parse(disk, "/proc/self/limits")
            && let LimitValue::Value(max) = max_open_files.soft_limit
        {
            self.open_files_max.set(i64::try_from(max).unwrap_or(i64::MAX));
        }
        let files = disk.list(Path::new("/proc/self/fd"));
        if let Some(count) = files.ok().and_then(|files| i64::try_from(files.len()).ok()) {
            self.open_files.set(count);
        }
    }
}

fn parse<T: FromRead>(disk: &Arc<dyn Disk>, path: &str) -> Option<T> {
    let file = disk.open(Path::new(path), OpenMode::Read).ok()?;
    let mut buffer = vec![0; FILE_BYTES_MAX];
    let bytes = file.read_at(&mut buffer, 0).ok()?;
    T::from_read(&buffer[..bytes]).ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use weft_host::disk::OsDisk;

    use super::*;

    #[test]
    fn reads_the_memory_and_the_files_of_this_process() {
        let metrics = ProcessMetrics::default();
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        metrics.read(&disk);
        assert!(metrics.resident_bytes.get() > 1 << 20);
        assert!((1..=metrics.open_files_max.get()).contains(&metrics.open_files.get()));
    }
}
