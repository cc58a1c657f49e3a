//! Concurrent clients that repeat one call and record the results.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::client::{Connection, Served, TestCall};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct CallOutcome {
    pub(super) began: Instant,
    pub(super) result: Result<Served, String>,
}

impl CallOutcome {
    /// Returns whether an instance whose name starts with `prefix` served the call.
    pub(super) fn is_from(&self, prefix: &str) -> bool {
        self.result.as_ref().is_ok_and(|served| served.instance.starts_with(prefix))
    }
}

/// Running clients. Dropping it stops them.
pub(super) struct Load {
    /// The number of calls that may still start.
    remaining: Arc<AtomicUsize>,
    clients: JoinSet<Result<Vec<CallOutcome>>>,
}

impl Load {
    /// Starts `clients` connections, spread over `servers`. Each starts a call at most once per `interval`.
    pub(super) fn start(call: &TestCall, servers: &[String], clients: usize, interval: Duration) -> Load {
        Load::start_counted(call, servers, clients, interval, usize::MAX)
    }

    /// Makes exactly `count` calls, as fast as `clients` connections can.
    pub(super) async fn run(
        call: &TestCall,
        servers: &[String],
        clients: usize,
        count: usize,
    ) -> Result<Vec<CallOutcome>> {
        Load::start_counted(call, servers, clients, Duration::ZERO, count).join().await
    }

    /// Lets `count` more calls start, and returns the outcomes of all calls.
    pub(super) async fn stop_after(self, count: usize) -> Result<Vec<CallOutcome>> {
        self.remaining.store(count, Ordering::Relaxed);
        self.join().await
    }

    fn start_counted(call: &TestCall, servers: &[String], clients: usize, interval: Duration, count: usize) -> Load {
        let mut load = Load { remaining: Arc::new(AtomicUsize::new(count)), clients: JoinSet::new() };
        for (server, number) in servers.iter().cycle().take(clients).zip(0..) {
            let first = Instant::now() + interval * number / clients as u32;
            load.clients.spawn(run_client(call.clone(), server.clone(), first, interval, load.remaining.clone()));
        }
        load
    }

    async fn join(mut self) -> Result<Vec<CallOutcome>> {
        let mut outcomes = Vec::new();
        while let Some(client) = self.clients.join_next().await {
            outcomes.extend(client??);
        }
        Ok(outcomes)
    }
}

async fn run_client(
    call: TestCall,
    server: String,
    mut next: Instant,
    interval: Duration,
    remaining: Arc<AtomicUsize>,
) -> Result<Vec<CallOutcome>> {
    let mut connection = Connection::open(call.protocol, &server).await?;
    let mut outcomes = Vec::new();
    while remaining.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok() {
        if next > Instant::now() {
            sleep_until(next).await;
        }
        let began = Instant::now();
        next = began.max(next + interval);
        let result = timeout(CALL_TIMEOUT, connection.call(&call)).await.context("a call has no response")??;
        outcomes.push(CallOutcome { began, result });
    }
    Ok(outcomes)
}

/// Returns the errors of the calls that failed.
pub(super) fn errors(outcomes: &[CallOutcome]) -> Vec<&String> {
    outcomes.iter().filter_map(|outcome| outcome.result.as_ref().err()).collect()
}

/// Returns a percentage with two decimals.
pub(super) fn percent(part: usize, total: usize) -> f64 {
    (10_000.0 * part as f64 / total as f64).round() / 100.0
}
