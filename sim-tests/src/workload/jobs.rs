//! Workers with jobs of up to several seconds, for plans without faults. `guarantees::running_jobs` checks their history.

use rand::RngExt as _;
use tokio::task::spawn_local;
use tokio::time::sleep;
use weft_sdk::{Ack, Client, Delivery, HandlerError, Retention};

use super::queries::create_topic;
use super::{Phase, WorkloadContext, ms};
use crate::history::HistoryEvent;

const TOPIC: &str = "jobs";
const KEYS: u64 = 6;
/// Longer than a node's restart, so that a job sees several changes of leader.
const WORK_MS_MAX: u64 = 6_000;

/// Creates the topic, and spawns two workers and a publisher that runs during the storm.
pub(super) async fn start(shared: &WorkloadContext, client: &Client) {
    create_topic(client, TOPIC, 2, Retention::default()).await;
    for number in 0..2 {
        spawn_local(work(shared.clone(), number));
    }
    spawn_local(publish(shared.clone()));
}

async fn publish(shared: WorkloadContext) {
    let client = shared.connect_with_retry(2).await;
    let mut rng = shared.rng(90);
    shared.reached(Phase::Storm).await;
    while shared.phase() == Phase::Storm {
        let key = format!("k{}", rng.random_range(0..KEYS));
        let event = weft_sdk::event(key, rng.random_range(0..WORK_MS_MAX).to_string());
        // Other workloads check publishes. A job is identified by its position, so a repeated one is a new job.
        let _ = client.publish(TOPIC, vec![event], Ack::Committed).await;
        sleep(ms(600)).await;
    }
}

async fn work(shared: WorkloadContext, number: usize) {
    let who = format!("worker-{number}");
    let client = shared.connect_with_retry(number).await;
    let (context, name) = (shared.clone(), who.clone());
    let worker = client.consumer([TOPIC], "work").concurrency(2);
    let ended =
        worker.run_until(shared.reached(Phase::Read), move |job| run_job(context.clone(), name.clone(), job)).await;
    if let Err(error) = ended {
        shared.client_error(&who, error);
    }
}

async fn run_job(shared: WorkloadContext, who: String, job: Delivery) -> Result<(), HandlerError> {
    let Delivery { partition, offset, .. } = job;
    let key = String::from_utf8_lossy(&job.event.key).into_owned();
    shared.history.add(&who, HistoryEvent::JobBegan { partition, offset, key, attempt: job.attempt });
    sleep(ms(std::str::from_utf8(&job.event.data)?.parse()?)).await;
    shared.history.add(&who, HistoryEvent::JobEnded { partition, offset });
    Ok(())
}
