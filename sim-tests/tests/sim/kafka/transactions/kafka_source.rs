//! A mirror reads transactions through the Kafka protocol, while brokers fail and its own process restarts.
//!
//! The cluster's Kafka listeners are the source, and another of its namespaces is the standby.

use std::cell::RefCell;
use std::rc::Rc;

use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_backup::mirror::{self, MirrorOptions, PromoteOptions};
use weft_kafka_mirror::{KafkaAccess, KafkaSource, TopicSelection};
use weft_sdk::{Client, Connector, Event, Retention};
use weft_sim::plan::Fault;
use weft_sim::workload::kafka::transactions::decode;
use weft_sim::workload::{Phase, dial};

use super::harness::{self, create_topic};
use super::storm::{LATEST, LEDGER, LEDGER_PARTITIONS, Storm, WRITERS};
use super::{plan_with, writer};
use crate::dead_letters::{connect, eventually};
use crate::outputs::read_all;
use crate::scenarios::{ms, seeds};

const STANDBY: &str = "standby";

fn source(storm: &Storm) -> KafkaSource {
    let access = KafkaAccess {
        bootstrap: storm.kafka.addresses.clone(),
        connector: Connector::new(dial),
        tls: None,
        login: None,
    };
    KafkaSource::new(access, TopicSelection { include: vec![LEDGER.into()], ..TopicSelection::default() }, STANDBY)
}

/// The ledger's events with their partitions and offsets, and each writer's committed step.
async fn contents(client: &Client) -> (Vec<(u32, u64, Event)>, Vec<i64>) {
    let mut events = read_all(client, LEDGER).await;
    events.sort_by_key(|(partition, offset, _)| (*partition, *offset));
    let mut steps = Vec::new();
    for number in 0..WRITERS {
        let group = client.kafka_groups().describe(&writer::name(number)).await;
        steps.push(group.map_or(0, |group| group.offsets[0].offset));
    }
    (events, steps)
}

fn run(seed: u64, is_planned: bool) {
    let plan = plan_with(seed, ms(12_000), |rng, node| match rng.random_range(0..3) {
        0 => Fault::Pause { node, lasts: ms(2_000) },
        1 => Fault::Partition { side: vec![node], clients: false, lasts: ms(2_000) },
        _ => Fault::Kill { node, away: ms(800) },
    });
    harness::run(plan, move |native, kafka| async move {
        let storm = Rc::new(Storm { kafka, native, history: RefCell::default() });
        let client = connect(&storm.native).await;
        create_topic(&client, LEDGER, LEDGER_PARTITIONS.unsigned_abs(), Retention::default()).await;
        create_topic(&client, LATEST, 1, Retention::default()).await;
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            writers.spawn_local(writer::run(storm.clone(), number));
        }

        let options = MirrorOptions { interval: ms(300), drain: ms(1_000), ..MirrorOptions::default() };
        for (phase, lifetime_ms) in
            [(Phase::Storm, 3_000), (Phase::Storm, 4_000), (Phase::Storm, 5_000), (Phase::Read, 8_000)]
        {
            storm.native.phase.send_replace(phase);
            let outcome = timeout(ms(lifetime_ms), Box::pin(mirror::run(&client, &mut source(&storm), &options))).await;
            assert!(outcome.is_err(), "seed {seed}: the mirror exited with {outcome:?}");
        }
        storm.kafka.producing.set(false);
        writers.join_all().await;

        if is_planned {
            // Abandoned transactions first have to time out.
            let switch = async || Box::pin(mirror::switch(&client, &mut source(&storm), &options)).await.ok();
            eventually("the switch succeeds", switch).await;
        } else {
            mirror::promote(&client, &options.name, PromoteOptions::default()).await?;
        }

        let (events, steps) = contents(&client).await;
        let (copies, copied_steps) = contents(&client.in_namespace(STANDBY)).await;
        assert!(copied_steps.iter().sum::<i64>() >= 10, "seed {seed}: the standby has only the steps {copied_steps:?}");
        assert!(copies.iter().all(|copy| events.contains(copy)), "seed {seed}: the standby has an uncommitted event");
        assert!(!is_planned || copied_steps == steps, "seed {seed}: the steps {steps:?} became {copied_steps:?}");
        let history = storm.history.borrow();
        for (partition, offset, event) in events.iter().filter(|event| !copies.contains(event)) {
            let attempt = &history.attempts[decode(&event.data).0 as usize];
            assert!(
                attempt.step > copied_steps[attempt.writer],
                "seed {seed}: the output {partition}/{offset} is lost"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_switch_keeps_all_committed_records_and_offsets() {
    for seed in seeds([3791, 3792, 3793]) {
        run(seed, true);
    }
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn a_promotion_keeps_the_outputs_of_all_committed_offsets() {
    for seed in seeds([3794, 3795, 3796]) {
        run(seed, false);
    }
}
