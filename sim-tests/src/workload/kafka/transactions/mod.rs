//! Kafka transactions: competing writers, and one reader of each kind.

pub mod client;
mod readers;
pub mod writer;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_sdk::{Client, Retention};

use self::client::Broker;
use super::{KafkaWorkload, now};
use crate::guarantees::p16_transactions::{RecordId, TransactionHistory};
use crate::workload::queries::{create_topic, read_all};
use crate::workload::{WorkloadContext, ms};

pub const LEDGER: &str = "ledger";
pub const LEDGER_PARTITIONS: i32 = 3;
/// A compacted topic with one key per writer.
pub const LATEST: &str = "latest";
pub const WRITERS: usize = 4;
/// How long readers may take to catch up after the last transaction.
const CATCH_UP_MAX: Duration = Duration::from_secs(40);

/// The state that the writers and readers share.
pub struct Storm {
    pub kafka: Rc<KafkaWorkload>,
    pub native: WorkloadContext,
    pub history: RefCell<TransactionHistory>,
}

impl Storm {
    /// Records that a reader has received a value.
    pub fn saw(&self, reader: &'static str, value: &[u8]) {
        self.history.borrow_mut().seen.entry(reader).or_default().entry(decode(value)).or_insert_with(now);
    }
}

pub fn encode((attempt, position): RecordId) -> Vec<u8> {
    [attempt.to_be_bytes(), position.to_be_bytes()].concat()
}

pub fn decode(value: &[u8]) -> RecordId {
    let ([attempt, position], []) = value.as_chunks::<4>() else { panic!("the value {value:?} is damaged") };
    (u32::from_be_bytes(*attempt), u32::from_be_bytes(*position))
}

/// The running writers and readers.
pub struct TransactionClients {
    storm: Rc<Storm>,
    client: Client,
    writers: JoinSet<()>,
    running_readers: JoinSet<()>,
}

impl TransactionClients {
    /// Creates the topics and starts the clients.
    pub async fn start(storm: &Rc<Storm>, client: Client) -> Self {
        create_topic(&client, LEDGER, LEDGER_PARTITIONS.unsigned_abs(), Retention::default()).await;
        create_topic(&client, LATEST, 1, Retention { compacted: Some(true), ..Retention::default() }).await;
        let running_readers = readers::start(storm);
        let mut writers = JoinSet::new();
        for number in 0..WRITERS {
            writers.spawn_local(writer::run(storm.clone(), number));
        }
        Self { storm: storm.clone(), client, writers, running_readers }
    }

    /// Stops the writers, records the final log and offsets, and waits until the readers have caught up.
    pub async fn finish(self) {
        let Self { storm, client, writers, mut running_readers } = self;
        let seed = storm.native.seed();
        storm.kafka.producing.set(false);
        writers.join_all().await;

        // Abandoned transactions end by their timeout.
        let mut broker = Broker::new(&storm.kafka);
        let mut ledger = BTreeSet::new();
        for partition in (0..LEDGER_PARTITIONS).map(|index| (LEDGER, index)).chain([(LATEST, 0)]) {
            while broker.fetch(partition, 0, true).await.is_held_back() {
                sleep(ms(200)).await;
            }
            let records: Vec<RecordId> =
                broker.read_all(partition, 0, true).await.iter().map(|value| decode(value)).collect();
            ledger.extend(records.iter().copied().filter(|_| partition.0 == LEDGER));
            storm.history.borrow_mut().log.extend(records);
        }
        for number in 0..WRITERS {
            let offset = broker.stable_offset(&writer::name(number), LEDGER).await;
            storm.history.borrow_mut().offsets.push(offset);
        }
        let deadline = now() + CATCH_UP_MAX;
        let is_behind = |reader: &&str| !storm.history.borrow().has_seen(reader, &ledger);
        while readers::OF_LEDGER.iter().any(is_behind) || !readers::group_has_no_lag(&client).await {
            assert!(
                now() < deadline,
                "seed {seed}: a group has lag, or {:?} lacks records",
                readers::OF_LEDGER.into_iter().find(is_behind)
            );
            sleep(ms(200)).await;
        }
        assert!(running_readers.try_join_next().is_none(), "a reader panicked");
    }
}

/// Returns the writers' attempts with the log and the offsets of a restored backup.
pub async fn restored_history(client: &Client, storm: &Storm) -> TransactionHistory {
    let mut history =
        TransactionHistory { attempts: storm.history.borrow().attempts.clone(), ..TransactionHistory::default() };
    // A backup need not have the later commits.
    history.attempts.iter_mut().for_each(|attempt| attempt.commit_acknowledged = None);
    for topic in [LEDGER, LATEST] {
        let values = read_all(client, topic).await.into_iter().map(|(.., event)| event.data);
        history.log.extend(values.map(|value| decode(&value)));
    }
    for number in 0..WRITERS {
        let group = client.kafka_groups().describe(&writer::name(number)).await;
        history.offsets.push(group.map_or(0, |group| group.offsets[0].offset));
    }
    history
}
