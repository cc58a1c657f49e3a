//! A writer that processes numbered steps exactly once: each transaction writes a step's records, and commits its number as an offset.

use std::rc::Rc;

use tokio::task::JoinSet;
use weft_kafka_wire::ErrorCode;

use super::client::{Broker, Producer, Protocol};
use super::{LATEST, LEDGER, LEDGER_PARTITIONS, Storm, encode};
use crate::guarantees::p16_transactions::Attempt;
use crate::workload::kafka::now;

const TIMEOUT_MS: i32 = 3_000;

/// The writer's transactional ID, group and key.
pub fn name(writer: usize) -> String {
    format!("writer-{writer}")
}

/// Runs a writer until the workload stops producing. A second instance takes over from time to time, and makes the first a zombie.
pub async fn run(storm: Rc<Storm>, writer: usize) {
    let rival = async {
        while storm.kafka.producing.get() {
            storm.kafka.pause(2_000..6_000).await;
            session(&storm, writer).await;
        }
    };
    let main = async {
        while storm.kafka.producing.get() {
            session(&storm, writer).await;
            storm.kafka.pause(200..1_500).await;
        }
    };
    tokio::join!(main, rival);
}

async fn session(storm: &Storm, writer: usize) {
    match transact_until_fenced(storm, writer).await {
        // Each of these can follow a takeover or a timeout.
        Ok(()) | Err(ErrorCode::PRODUCER_FENCED | ErrorCode::INVALID_PRODUCER_EPOCH | ErrorCode::INVALID_TXN_STATE) => {
        }
        Err(code) => panic!("seed {}: writer {writer} got {code} at {:?}", storm.native.seed(), now()),
    }
}

async fn transact_until_fenced(storm: &Storm, writer: usize) -> Result<(), ErrorCode> {
    let kafka = &storm.kafka;
    let name = name(writer);
    let protocol = if writer.is_multiple_of(2) { Protocol::Classic } else { Protocol::Kip890 };
    let mut producer = Producer::init(kafka, &name, protocol, TIMEOUT_MS).await?;
    let mut step = Broker::new(kafka).stable_offset(&name, LEDGER).await + 1;
    let mut copies = JoinSet::new();
    while kafka.producing.get() {
        let index = storm.history.borrow().attempts.len();
        storm.history.borrow_mut().attempts.push(Attempt { writer, step, ..Attempt::default() });
        let update = |change: fn(&mut Attempt)| change(&mut storm.history.borrow_mut().attempts[index]);
        let ledger = (0..kafka.random(2..4)).map(|_| (LEDGER, kafka.random(0..LEDGER_PARTITIONS as u64) as i32));
        for (partition, position) in ledger.chain([(LATEST, 0)]).zip(0..) {
            producer.produce(partition, name.as_bytes(), &encode((index as u32, position))).await?;
            update(|attempt| attempt.records += 1);
        }
        producer.commit_offset(&name, LEDGER, step).await?;

        let choice = kafka.random(0..30);
        if choice == 0 {
            kafka.pause(TIMEOUT_MS as u64..TIMEOUT_MS as u64 + 1_000).await;
        }
        match choice {
            1 => return Ok(()),
            2..8 => producer.end(false).await?,
            _ => {
                update(|attempt| attempt.commit_sent = Some(now()));
                producer.end(true).await?;
                update(|attempt| attempt.commit_acknowledged = Some(now()));
                step += 1;
            }
        }
        // Without KIP-890, no broker can tell a request that is still in the network from one of the next transaction.
        if protocol == Protocol::Classic && producer.broker.has_lost_request {
            return Ok(());
        }
        if kafka.random(0..3) == 0 {
            deliver_again(storm, &producer, protocol, &mut copies);
        }
        kafka.idle(10..150).await;
    }
    Ok(())
}

/// Delivers copies of the last transaction's requests during one of the next, as a slow network would.
fn deliver_again(storm: &Storm, producer: &Producer, protocol: Protocol, copies: &mut JoinSet<()>) {
    let kafka = storm.kafka.clone();
    let produce = producer.last_produce.clone();
    let end = producer.last_end.clone().filter(|_| protocol == Protocol::Kip890);
    copies.spawn_local(async move {
        let mut broker = Broker::new(&kafka);
        kafka.pause(20..400).await;
        if let Some((version, request)) = produce {
            broker.attempt(version, &request).await;
        }
        if let Some((version, request)) = end {
            broker.attempt(version, &request).await;
        }
    });
}
