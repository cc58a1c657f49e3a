//! Pipelines whose stages ack with outputs, while nodes crash and messages are delayed. P12 is checked at the end.

use std::sync::atomic::Ordering;

use tokio::time::sleep;
use weft_sim::guarantees::p12_outputs;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::pipeline::{PARTITIONS, Pipeline, Processor};
use weft_sim::workload::{Phase, WorkloadContext};

use super::read_all;
use crate::dead_letters::connect;
use crate::scenarios::{ms, plan, random, run_scenario, seeds, settings};

const EVENTS: u64 = 400;
const KEYS: u64 = 24;
const SOURCE: &str = "stage-0";

async fn run(shared: WorkloadContext, processors: &[Processor]) -> turmoil::Result {
    let client = connect(&shared).await;
    client.topics().create(SOURCE, PARTITIONS).await?;
    let pipeline = Pipeline::start(&shared, &client, SOURCE, processors).await?;

    let producer = client.producer(SOURCE).linger(ms(1)).timeout(ms(120_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        producer.push(weft_sdk::event(format!("k{}", number % KEYS), "")).await?;
        sleep(ms(25)).await;
    }
    assert_eq!(producer.flush().await?.events, EVENTS);
    pipeline.finish(&client, &shared.history).await;

    let broken = p12_outputs::check(&shared.history.entries());
    assert!(broken.is_empty(), "P12, {} violations: {:#?}", broken.len(), &broken[..broken.len().min(10)]);
    assert_eq!(read_all(&client, &pipeline.topics[processors.len()]).await.len() as u64, EVENTS);
    assert!(
        pipeline.attempts.load(Ordering::Relaxed) > 1 + EVENTS * processors.len() as u64,
        "no event was processed twice"
    );
    Ok(())
}

/// Each node fails in turn. Messages are slow meanwhile, so that the failures find outputs at every step.
pub(super) fn failovers(seed: u64) -> Plan {
    let faults = vec![
        (ms(500), Fault::Delay { up_to: ms(30), lasts: ms(9_000) }),
        (ms(1_500), Fault::Kill { node: 0, away: ms(600) }),
        (ms(3_500), Fault::PowerLoss { nodes: vec![1], away: ms(600) }),
        (ms(5_500), Fault::Pause { node: 2, lasts: ms(3_500) }),
        (ms(9_800), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) }),
    ];
    plan(seed, ms(11_000), faults)
}

#[test]
fn consumers_publish_exactly_once_through_failovers() {
    for seed in seeds([701, 702, 703, 704]) {
        run_scenario(failovers(seed), |shared| run(shared, &[Processor::Consumer; 2]));
    }
}

#[test]
fn handlers_webhooks_and_http_clients_publish_exactly_once_through_failovers() {
    for seed in seeds([705, 706]) {
        run_scenario(failovers(seed), |shared| run(shared, &[Processor::Handler, Processor::Webhook, Processor::Http]));
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_full_queue_of_outputs_only_slows_acks() {
    for seed in seeds([707, 708]) {
        let settings = settings(&[("shards.outputs_bytes_max", "1"), ("shards.producers_kept", "0")]);
        run_scenario(Plan { settings, ..failovers(seed) }, |shared| run(shared, &[Processor::Consumer]));
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn outputs_are_published_exactly_once_under_random_faults_and_settings() {
    for seed in seeds([1401, 1402, 1403, 1404, 1405, 1406]) {
        println!("seed {seed}");
        let plan = Plan { settings: Plan::of(seed).settings, ..random(seed) };
        run_scenario(plan, |shared| run(shared, &[Processor::Consumer, Processor::Handler]));
    }
}
