//! Pipelines whose stages ack with outputs, while nodes crash and messages are delayed. P12 is checked at the end.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::sleep;
use weft_sdk::handlers::Binding;
use weft_sdk::{Client, GroupSettings, StartAt};
use weft_sim::cluster::CLIENTS;
use weft_sim::guarantees::p12_outputs;
use weft_sim::history::HistoryEvent;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::stages::{ACK_DEADLINE_MS, AUDIT, GROUP, SERVICE_PORT, Stage, WEBHOOK_PORT};
use super::{outputs_stored, read_all};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, plan, random, run_scenario, seeds, settings};

const EVENTS: u64 = 400;
const KEYS: u64 = 24;
const PARTITIONS: u32 = 3;

#[derive(Clone, Copy)]
pub(super) enum Processor {
    Consumer,
    Handler,
    Webhook,
    Http,
}

fn topic(stage: usize) -> String {
    format!("stage-{stage}")
}

pub(super) async fn start(
    shared: &WorkloadContext,
    client: &Client,
    stage: Stage,
    processor: Processor,
) -> turmoil::Result {
    let host = turmoil::lookup(CLIENTS);
    let source = stage.source.clone();
    match processor {
        Processor::Consumer => {
            for node in [1, 2] {
                tokio::spawn(stage.clone().consume(shared.connect_with_retry(node).await));
            }
        }
        Processor::Handler => {
            tokio::spawn(stage.serve_handler());
            client
                .services()
                .instance("shop.Stage", &format!("{host}:{SERVICE_PORT}"))
                .ttl(ms(0))
                .register_once()
                .await?;
            client.handlers().bind(&source, GROUP, "shop.Stage/HandleBatch", Binding::default()).await?;
        }
        Processor::Webhook => {
            tokio::spawn(stage.serve_webhook());
            client
                .handlers()
                .bind(&source, GROUP, &format!("http://{host}:{WEBHOOK_PORT}/"), Binding::default())
                .await?;
        }
        Processor::Http => {
            for server in &shared.servers[..2] {
                tokio::spawn(stage.clone().poll(server.clone()));
            }
        }
    }
    Ok(())
}

async fn run(shared: WorkloadContext, processors: &[Processor]) -> turmoil::Result {
    let client = connect(&shared).await;
    let topics: Vec<String> = (0..=processors.len()).map(topic).chain([AUDIT.to_owned()]).collect();
    for name in &topics {
        client.topics().create(name, PARTITIONS).await?;
    }
    let attempts = Arc::new(AtomicU64::new(1));
    for (index, processor) in processors.iter().enumerate() {
        let settings = GroupSettings { ack_deadline_ms: Some(ACK_DEADLINE_MS), ..GroupSettings::default() };
        client.groups().create(&topics[index], GROUP, StartAt::Earliest, settings).await?;
        let history = shared.history.clone();
        let stage = Stage { source: topic(index), destination: topic(index + 1), history, attempts: attempts.clone() };
        start(&shared, &client, stage, *processor).await?;
    }

    let producer = client.producer(&topics[0]).linger(ms(1)).timeout(ms(120_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for number in 0..EVENTS {
        producer.push(weft_sdk::event(format!("k{}", number % KEYS), "")).await?;
        sleep(ms(25)).await;
    }
    assert_eq!(producer.flush().await?.events, EVENTS);
    for source in &topics[..processors.len()] {
        let is_drained = async || {
            let cursors = client.groups().describe(source, GROUP).await.ok()?.cursors;
            (cursors.len() == PARTITIONS as usize && cursors.iter().all(|cursor| cursor.lag == 0)).then_some(())
        };
        eventually(&format!("{source} is acked"), is_drained).await;
        outputs_stored(&client, source).await;
    }

    for (position, name) in topics.iter().enumerate() {
        for (partition, offset, event) in read_all(&client, name).await {
            if position < processors.len() {
                shared.history.add("end", HistoryEvent::InputAcked { topic: name.clone(), partition, offset });
            }
            if position > 0 {
                let (ack, index) = event.id.split_once('.').expect("the ID of an output");
                let key = String::from_utf8(event.key.to_vec())?;
                let stored =
                    HistoryEvent::OutputStored { ack: ack.parse()?, index: index.parse()?, topic: name.clone(), key };
                shared.history.add("end", stored);
            }
        }
    }
    let broken = p12_outputs::check(&shared.history.entries());
    assert!(broken.is_empty(), "P12, {} violations: {:#?}", broken.len(), &broken[..broken.len().min(10)]);
    assert_eq!(read_all(&client, &topics[processors.len()]).await.len() as u64, EVENTS);
    assert!(attempts.load(Ordering::Relaxed) > 1 + EVENTS * processors.len() as u64, "no event was processed twice");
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
