//! Calls under load. Each must have one outcome and run at most once, and only calls that reached the killed instance
//! may fail.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use serde::Deserialize;
use serde_json::json;

use super::outcomes;
use crate::python::{Call, Client};
use crate::report::Report;

/// The minimum duration of the load before and after the kill.
const AROUND: Duration = Duration::from_secs(1);
/// The number of successful calls to wait for before the kill, and after the kill and the last failure.
const SUCCESSES_MIN: usize = 200;
/// How long after the kill a lost call may be reported.
const LOST_MS_MAX: u64 = 10_000;
/// The number of calls in flight: one per worker of the client.
const UNRECORDED_MAX: usize = 16;

/// Runs `kill` while a client calls continuously. Returns the calls, and the time of the kill in Unix milliseconds.
pub(crate) async fn under_load(client: Client, kill: impl FnOnce() -> Result<()>) -> Result<(Vec<Call>, u64)> {
    let client = client.running::<Call>()?;
    client.until("calls are answered", |calls| answered_after(0, calls) >= SUCCESSES_MIN).await?;
    tokio::time::sleep(AROUND).await;
    let killed_ms = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    kill()?;
    tokio::time::sleep(AROUND).await;
    let recovered =
        client.until("calls are answered again", |calls| answered_after(killed_ms, calls) >= SUCCESSES_MIN).await;
    if let Err(error) = recovered {
        // Continue, because the checks of the individual calls give a better diagnosis.
        eprintln!("{error:#}");
    }
    Ok((client.finish().await?, killed_ms))
}

/// Counts the successful calls after both `at_ms` and the last failure.
fn answered_after(at_ms: u64, calls: &[Call]) -> usize {
    let last_failure = calls.iter().filter(|call| call.status != "OK").map(|call| call.at_ms).max().unwrap_or(0);
    calls.iter().filter(|call| call.at_ms > last_failure.max(at_ms) && call.status == "OK").count()
}

/// The servers' records of calls: the names of the servers, by call ID.
pub(crate) struct ServerRecords {
    /// The servers that received each call.
    received: BTreeMap<String, Vec<String>>,
    /// The servers that began to run each call.
    began: BTreeMap<String, Vec<String>>,
}

impl ServerRecords {
    /// Reads the records of all servers.
    pub(crate) fn read(directory: &Path) -> Result<ServerRecords> {
        #[derive(Deserialize)]
        struct Line {
            id: String,
            event: String,
        }
        let mut records = ServerRecords { received: BTreeMap::new(), began: BTreeMap::new() };
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let Some(server) = name.strip_prefix("calls-") else { continue };
            // A server that was killed may leave half a line.
            for line in fs::read_to_string(&path)?.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok()) {
                let servers = match line.event.as_str() {
                    "came" => &mut records.received,
                    "began" => &mut records.began,
                    _ => continue,
                };
                servers.entry(line.id).or_default().push(server.to_owned());
            }
        }
        Ok(records)
    }

    fn began(&self, call: &Call) -> &[String] {
        self.began.get(&call.id).map_or(&[], Vec::as_slice)
    }

    fn received(&self, call: &Call) -> &[String] {
        self.received.get(&call.id).map_or(&[], Vec::as_slice)
    }

    /// Checks that every call has one outcome, none ran twice, and every successful one ran.
    pub(crate) fn check(&self, calls: &[Call], report: &mut Report) {
        let mut seen = BTreeMap::<&str, usize>::new();
        for call in calls {
            *seen.entry(&call.id).or_default() += 1;
            let ran = self.began(call).len();
            report.check(ran <= 1, || format!("call {} ran {ran} times", call.id));
            report.check(call.status != "OK" || ran == 1, || format!("call {} was answered and never ran", call.id));
        }
        report.check(seen.values().all(|count| *count == 1), || "a call has two outcomes".to_owned());
    }
}

/// Checks the calls after an instance was killed. Only a call that reached it may fail, and only with an unknown
/// outcome. A call in its socket buffer reached it without being recorded, so such failures are allowed around the
/// kill, up to the number of calls in flight.
pub(crate) fn check_instance_killed(calls: &[Call], records: &ServerRecords, killed_ms: u64, report: &mut Report) {
    let mut unnoted = 0;
    for call in calls.iter().filter(|call| call.status != "OK") {
        let at_the_kill = (killed_ms..killed_ms + LOST_MS_MAX).contains(&call.at_ms);
        let lost = records.received(call).is_empty() && at_the_kill;
        unnoted += usize::from(lost);
        report.check(lost || records.received(call) == ["first"], || {
            format!("call {} failed ({} {}) and had not reached the dead instance", call.id, call.status, call.detail)
        });
        report.check(call.status == "UNKNOWN" && call.detail == "OUTCOME_UNKNOWN", || {
            format!("call {} failed with {} {}: OUTCOME_UNKNOWN is documented", call.id, call.status, call.detail)
        });
    }
    report
        .check(unnoted <= UNRECORDED_MAX, || format!("{unnoted} calls failed that the dead instance had not recorded"));
    let after = calls.iter().filter(|call| call.at_ms > killed_ms && call.status == "OK").count();
    report.check(after > 100, || format!("only {after} calls were answered after the kill"));
    let outcomes = outcomes(calls);
    let longest_ms = longest(calls);
    report.figure("instance_killed", json!({"outcomes": outcomes, "unnoted": unnoted, "longest_ms": longest_ms}));
}

/// Checks the calls after the client's own node was killed. Calls in flight may fail, and the client must continue
/// through its other address.
pub(crate) fn check_node_killed(calls: &[Call], killed_ms: u64, report: &mut Report) {
    let after = answered_after(killed_ms, calls);
    report.check(after > 100, || format!("only {after} calls were answered after the last that failed"));
    for call in calls.iter().filter(|call| call.status != "OK") {
        report.check(["UNAVAILABLE", "UNKNOWN"].contains(&call.status.as_str()), || {
            format!("call {} failed with {} {}", call.id, call.status, call.detail)
        });
    }
    report.figure("node_killed", json!({"outcomes": outcomes(calls), "longest_ms": longest(calls)}));
}

fn longest(calls: &[Call]) -> u64 {
    calls.iter().map(|call| call.took_ms as u64).max().unwrap_or(0)
}
