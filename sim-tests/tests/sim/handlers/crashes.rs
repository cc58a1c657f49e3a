//! A pushed job crashes the server on which others run, hangs, or returns a result that cannot be kept.

use std::convert::Infallible;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use weft_sdk::{Ack, Job, JobState};

use super::*;

/// Runs each job for a second. The job "crash" closes all connections instead, "large" returns 300,000 bytes, and
/// those that begin with "hang" never end.
async fn serve_until_crashes() -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    let crash = Arc::new(Notify::new());
    let mut connections = JoinSet::new();
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => accepted?.0,
            () = crash.notified() => {
                connections.abort_all();
                continue;
            }
        };
        let crash = crash.clone();
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let crash = crash.clone();
            async move {
                let id = request.headers().get("ce-id").cloned().unwrap_or(HeaderValue::from_static(""));
                sleep(ms(200)).await;
                if id == "crash" {
                    crash.notify_one();
                }
                if id.as_bytes().starts_with(b"hang") {
                    std::future::pending::<()>().await;
                }
                sleep(ms(800)).await;
                Ok::<_, Infallible>(Response::new("x".repeat(if id == "large" { 300_000 } else { 1 })))
            }
        });
        connections.spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            // The connection fails when a node closes it.
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

async fn run_jobs(client: &Client, ids: Vec<String>) -> turmoil::Result<BTreeMap<String, Job>> {
    let events = ids.iter().map(|id| Event { id: id.clone(), ..weft_sdk::event("", "job") }).collect();
    let mut jobs = BTreeMap::new();
    for (id, receipt) in ids.into_iter().zip(client.publish(TOPIC, events, Ack::Committed).await?) {
        jobs.insert(id, client.groups().job(TOPIC, "billing", &receipt?).wait(ms(200_000)).await?);
    }
    Ok(jobs)
}

async fn only_bad_jobs_fail(shared: WorkloadContext) -> turmoil::Result {
    let client: Client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() {
        sleep(ms(100)).await;
    }
    client.handlers().bind(TOPIC, "billing", &format!("{HTTP_SERVICE}/events"), Binding::default()).await?;
    // All jobs that fail together are retried together.
    let settings = GroupSettings {
        max_deliveries: Some(3),
        backoff_first_ms: Some(20),
        backoff_max_ms: Some(20),
        keep_results_ms: Some(600_000),
        ..GroupSettings::default()
    };
    client.groups().configure(TOPIC, "billing", settings).await?;
    let address = format!("{}:{PORT}", turmoil::lookup(BILLING));
    client.services().instance(HTTP_SERVICE, &address).ttl(ms(0)).register_once().await?;
    shared.phase.send_replace(Phase::Storm);

    // The concurrency has grown by the time that the bad jobs start.
    let ids = (0..40).map(|number| match number {
        30 => "crash".to_owned(),
        39 => "large".to_owned(),
        _ => number.to_string(),
    });
    let mut jobs = run_jobs(&client, ids.collect()).await?;
    jobs.retain(|_, job| job.state() != JobState::Done);
    assert_eq!(jobs.keys().collect::<Vec<_>>(), ["crash", "large"], "{jobs:?}");
    assert_eq!((jobs["crash"].state(), jobs["crash"].attempts), (JobState::Parked, 3));
    assert!(jobs["large"].last_error.contains("over 256 KiB"), "{jobs:?}");
    Ok(())
}

async fn good_jobs_pass_hanging_ones(shared: WorkloadContext) -> turmoil::Result {
    let client: Client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() {
        sleep(ms(100)).await;
    }
    let url = format!("http://{}:{PORT}/events", turmoil::lookup(BILLING));
    client.handlers().skip_handshake(true).bind(TOPIC, "billing", &url, Binding::default()).await?;
    shared.phase.send_replace(Phase::Storm);

    let hanging = (0..20).map(|number| Event { id: format!("hang-{number}"), ..weft_sdk::event("", "job") });
    client.publish(TOPIC, hanging.collect(), Ack::Committed).await?;
    for (round, limit) in [120_000, 60_000].into_iter().enumerate() {
        let good = run_jobs(&client, (0..20).map(|number| format!("{round}-{number}")).collect());
        let jobs = tokio::time::timeout(ms(limit), good).await??;
        assert!(jobs.values().all(|job| job.state() == JobState::Done), "{jobs:?}");
        // Meanwhile the server gets only jobs that hang.
        sleep(ms(90_000 * (1 - round as u64))).await;
    }
    Ok(())
}

#[test]
fn a_job_that_crashes_its_server_dead_letters_no_other() {
    run(69, only_bad_jobs_fail);
}

#[test]
fn hanging_jobs_do_not_stop_a_webhook() {
    run(70, good_jobs_pass_hanging_ones);
}

fn run<F: Future<Output = turmoil::Result> + 'static>(seed: u64, client: fn(WorkloadContext) -> F) {
    seeded(seed, move || {
        let plan = Plan::calm(seed);
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        cluster.sim.host(BILLING, serve_until_crashes);
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        cluster.sim.client(CLIENTS, client(shared));
        while !cluster.tick(false).expect("the client passes") {}
    });
}
