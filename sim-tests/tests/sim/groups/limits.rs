//! A group's rate and concurrency limits hold across workers, shards and failovers, and a fair group's tenants take turns.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_sdk::{Ack, Client, Event, GroupSettings, Retention, StartAt, event};
use weft_sim::plan::Fault;
use weft_sim::workload::queries::{connect, create_topic};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "jobs";
const GROUP: &str = "workers";
const PARTITIONS: u32 = 8;

/// What the workers have done.
#[derive(Default)]
struct Log {
    /// The time and event ID of each start.
    starts: Vec<(Instant, String)>,
    finished: BTreeSet<String>,
    running: usize,
    running_max: usize,
}

#[derive(Clone, Default)]
struct Workers(Arc<Mutex<Log>>);

/// Counts a job as running until it finishes or is cancelled.
struct Running(Workers);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.with(|log| log.running -= 1);
    }
}

impl Workers {
    /// Starts a worker on each node, whose jobs take `job_time`.
    async fn start(shared: &WorkloadContext, concurrency: usize, job_time: Duration) -> Workers {
        let workers = Workers::default();
        for node in 0..3 {
            let workers = workers.clone();
            let consumer = shared.connect_with_retry(node).await.consumer([TOPIC], GROUP).concurrency(concurrency);
            tokio::spawn(consumer.run(move |job| {
                let running = workers.begin(&job.event.id);
                async move {
                    sleep(job_time).await;
                    running.0.with(|log| log.finished.insert(job.event.id.clone()));
                    Ok(())
                }
            }));
        }
        workers
    }

    fn begin(&self, id: &str) -> Running {
        self.with(|log| {
            log.starts.push((Instant::now(), id.to_owned()));
            log.running += 1;
            log.running_max = log.running_max.max(log.running);
        });
        Running(self.clone())
    }

    fn with<T>(&self, access: impl FnOnce(&mut Log) -> T) -> T {
        access(&mut self.0.lock().expect("no holder panics"))
    }

    async fn until(&self, is_done: impl Fn(&Log) -> bool) {
        for _ in 0..6_000 {
            if self.with(|log| is_done(log)) {
                return;
            }
            sleep(ms(10)).await;
        }
        panic!("timed out after {} starts", self.with(|log| log.starts.len()));
    }
}

async fn prepare(shared: &WorkloadContext, settings: GroupSettings) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, TOPIC, PARTITIONS, Retention::default()).await;
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
    Ok(client)
}

/// Publishes a tenant's jobs, each with its own key.
async fn publish(client: &Client, tenant: &str, count: usize) -> turmoil::Result {
    let job = |number| {
        let id = format!("{tenant}-{number}");
        let headers = [("tenant".to_owned(), tenant.to_owned())].into();
        Event { headers, id: id.clone(), ..event(id, "") }
    };
    for jobs in Vec::from_iter((0..count).map(job)).chunks(500) {
        for receipt in client.publish(TOPIC, jobs.to_vec(), Ack::Committed).await? {
            receipt?;
        }
    }
    Ok(())
}

fn rolling_restart() -> Vec<(Duration, Fault)> {
    (0..3).map(|node| (ms(3_000 + 5_000 * node as u64), Fault::Stop { node })).collect()
}

/// Kills n1, which the scenarios make the coordinator.
fn crash() -> Vec<(Duration, Fault)> {
    vec![(ms(5_000), Fault::Kill { node: 0, away: ms(5_000) })]
}

async fn limited_concurrency(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, GroupSettings { max_concurrent: Some(4), ..GroupSettings::default() }).await?;
    publish(&client, "acme", 28).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    // A job outlasts the warm-up of a new coordinator.
    let workers = Workers::start(&shared, 8, ms(3_000)).await;
    shared.phase.send_replace(Phase::Storm);
    workers.until(|log| log.finished.len() == 28).await;
    assert_eq!(workers.with(|log| log.running_max), 4);
    Ok(())
}

#[test]
fn a_concurrency_limit_holds_through_a_rolling_restart() {
    for seed in seeds([4401, 4402]) {
        run_scenario(plan(seed, ms(70_000), rolling_restart()), limited_concurrency);
    }
}

#[test]
fn a_concurrency_limit_holds_when_its_coordinator_crashes() {
    for seed in seeds([4403, 4404]) {
        run_scenario(plan(seed, ms(70_000), crash()), limited_concurrency);
    }
}

async fn limited_rate(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, GroupSettings { rate_limit: Some(10), ..GroupSettings::default() }).await?;
    publish(&client, "acme", 400).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    let workers = Workers::start(&shared, 8, ms(5)).await;
    shared.phase.send_replace(Phase::Storm);
    workers.until(|log| log.finished.len() >= 130).await;

    let starts: Vec<Instant> = workers.with(|log| log.starts.iter().map(|(at, _)| *at).collect());
    let in_two_seconds = |index: usize| starts[index..].partition_point(|at| *at < starts[index] + ms(2_000));
    let busiest = (0..starts.len()).map(in_two_seconds).max();
    assert!(matches!(busiest, Some(19..=22)), "{busiest:?} starts in two seconds");

    let removal = Instant::now();
    client.groups().configure(TOPIC, GROUP, GroupSettings { rate_limit: Some(0), ..GroupSettings::default() }).await?;
    workers.until(|log| log.finished.len() == 400).await;
    assert!(removal.elapsed() < ms(10_000), "the limit was removed {:?} ago", removal.elapsed());
    Ok(())
}

#[test]
fn a_rate_limit_holds_when_its_coordinator_crashes() {
    for seed in seeds([4405, 4406]) {
        run_scenario(plan(seed, ms(70_000), crash()), limited_rate);
    }
}

async fn low_rate(shared: WorkloadContext) -> turmoil::Result {
    let settings = GroupSettings { rate_limit: Some(1), rate_period_ms: Some(20_000), ..GroupSettings::default() };
    let client = prepare(&shared, settings).await?;
    publish(&client, "acme", 8).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    let workers = Workers::start(&shared, 8, ms(5)).await;
    workers.until(|log| log.finished.len() == 1).await;
    shared.phase.send_replace(Phase::Storm);
    workers.until(|log| log.starts.len() == 2).await;

    let interval = workers.with(|log| log.starts[1].0 - log.starts[0].0);
    assert!((ms(19_000)..ms(24_000)).contains(&interval), "{interval:?}");
    Ok(())
}

#[test]
fn a_new_coordinator_waits_for_the_rest_of_a_long_interval() {
    for seed in seeds([4409]) {
        run_scenario(plan(seed, ms(40_000), crash()), low_rate);
    }
}

/// Each of the limited group's deliveries arrives while the worker is busy, and most are released. A delivery that arrives after one of
/// the other topic starts two jobs late, so the jobs are short enough for the bounds to hold whichever arrives first.
async fn busy_worker(shared: WorkloadContext) -> turmoil::Result {
    let settings = GroupSettings { rate_limit: Some(1), rate_period_ms: Some(5_000), ..GroupSettings::default() };
    let client = prepare(&shared, settings).await?;
    publish(&client, "limited", 20).await?;
    create_topic(&client, "bulk", 1, Retention::default()).await;
    client.groups().create("bulk", GROUP, StartAt::Earliest, GroupSettings::default()).await?;
    client.publish("bulk", vec![event("", ""); 40], Ack::Committed).await?;

    let workers = Workers::default();
    let log = workers.clone();
    tokio::spawn(client.consumer([TOPIC, "bulk"], GROUP).concurrency(1).prioritize().run(move |job| {
        let running = log.begin(&job.event.id);
        async move {
            sleep(ms(1_500)).await;
            drop(running);
            Ok(())
        }
    }));
    shared.phase.send_replace(Phase::Storm);
    sleep(ms(40_000)).await;
    let limited = workers.with(|log| log.starts.iter().filter(|(_, id)| id.starts_with("limited")).count());
    assert!((5..=9).contains(&limited), "{limited} jobs in 40 s");
    Ok(())
}

#[test]
fn a_rate_is_not_used_up_by_deliveries_that_a_busy_worker_returns() {
    run_scenario(plan(4410, ms(60_000), Vec::new()), busy_worker);
}

async fn two_tenants(shared: WorkloadContext) -> turmoil::Result {
    let settings = GroupSettings { fair_header: Some("tenant".into()), ..GroupSettings::default() };
    let client = prepare(&shared, settings).await?;
    publish(&client, "large", 2_000).await?;
    let workers = Workers::start(&shared, 2, ms(200)).await;
    shared.phase.send_replace(Phase::Storm);
    workers.until(|log| log.starts.len() >= 30).await;
    assert_eq!(workers.with(|log| log.running_max), 6, "one tenant uses all workers");

    let before = workers.with(|log| log.starts.len());
    publish(&client, "small", 1).await?;
    workers.until(|log| log.starts.len() >= before + 50).await;
    assert!(workers.with(|log| log.starts[before..before + 50].iter().any(|(_, id)| id == "small-0")));
    Ok(())
}

#[test]
fn a_tenant_does_not_wait_for_the_backlog_of_another() {
    for seed in seeds([4407, 4408]) {
        run_scenario(plan(seed, ms(30_000), Vec::new()), two_tenants);
    }
}
