//! Idempotent Kafka producers and a consumer group. `guarantees::kafka` checks their history.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{KafkaClient, Route};
use super::consumer::GroupConsumer;
use super::history::Operation;
use super::server_assigned::ServerAssignedConsumer;
use super::{KafkaWorkload, PARTITIONS, now, producer};

const CONSUMERS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The consumers stay, and any rebalance is a violation.
    Stable,
    /// The consumers restart at random times, so faults interrupt rebalances.
    Changing,
}

/// The consumers' `group.protocol`.
#[derive(Clone, Copy)]
pub enum Protocol {
    Classic,
    Consumer,
    /// Each consumer changes its protocol whenever it restarts.
    Alternating,
}

/// The running producers and consumers.
pub struct GroupClients {
    workload: Rc<KafkaWorkload>,
    producers: JoinSet<()>,
    readers: JoinSet<()>,
}

impl GroupClients {
    /// Starts the clients on an existing topic, and waits until each consumer has its assignment.
    pub async fn start(workload: &Rc<KafkaWorkload>, protocol: Protocol, membership: Membership) -> Self {
        let mut producers = JoinSet::new();
        producers.spawn_local(producer::run(workload.clone(), 0, Route::Leader));
        producers.spawn_local(producer::run(workload.clone(), 1, |_| Route::AnyNode));
        let mut readers = JoinSet::new();
        for number in 0..CONSUMERS {
            match protocol {
                Protocol::Classic => readers.spawn_local(GroupConsumer::new(workload, number).run()),
                Protocol::Alternating => readers.spawn_local(alternate(workload.clone(), number)),
                Protocol::Consumer => readers.spawn_local(ServerAssignedConsumer::new(workload, number).run()),
            };
        }
        readers.spawn_local(audit(workload.clone()));
        while !is_group_settled(workload) {
            sleep(POLL_INTERVAL).await;
        }

        workload.history.borrow_mut().stable_from = (membership == Membership::Stable).then(now);
        workload.restarting_consumers.set(membership == Membership::Changing);
        Self { workload: workload.clone(), producers, readers }
    }

    /// Stops the producers, records the final log, and waits until the group has committed all of it.
    pub async fn finish(self) {
        let Self { workload, producers, mut readers } = self;
        workload.restarting_consumers.set(false);
        workload.producing.set(false);
        producers.join_all().await;

        for partition in 0..PARTITIONS {
            let mut client = KafkaClient::new(&workload, Route::AnyNode);
            let end = client.end_offset(partition).await;
            let mut log = Vec::new();
            while (log.len() as i64) < end {
                log.extend(client.fetch(partition, log.len() as i64).await);
            }
            workload.history.borrow_mut().logs.push(log);
            while client.committed_offset(partition).await < end {
                sleep(POLL_INTERVAL).await;
            }
        }
        assert!(readers.try_join_next().is_none(), "a consumer panicked");
    }
}

async fn alternate(workload: Rc<KafkaWorkload>, number: u32) {
    let mut classic = GroupConsumer::new(&workload, number);
    classic.is_mixed = true;
    let mut server_assigned = ServerAssignedConsumer::new(&workload, number);
    for process in 0..=u32::MAX {
        classic.run_process().await;
        server_assigned.run_process(process).await;
    }
}

/// Reads offsets through each node in turn, including nodes that a fault has isolated.
async fn audit(workload: Rc<KafkaWorkload>) {
    let mut client = KafkaClient::new(&workload, Route::AnyNode);
    loop {
        let partition = workload.random(0..PARTITIONS as u64) as i32;
        if workload.random(0..2) == 0 {
            client.end_offset(partition).await;
        } else {
            client.committed_offset(partition).await;
        }
        client.disconnect();
        workload.idle(20..200).await;
    }
}

/// Returns whether all consumers have an assignment of the same generation or, in the consumer protocol, one partition.
fn is_group_settled(workload: &KafkaWorkload) -> bool {
    let mut generations = BTreeMap::new();
    for entry in &workload.history.borrow().entries {
        match &entry.operation {
            Operation::Assignment { consumer, generation, .. } => generations.insert(*consumer, *generation),
            Operation::Ownership { consumer, partitions } if partitions.len() == 1 => generations.insert(*consumer, 0),
            Operation::Ownership { consumer, .. } => generations.remove(consumer),
            _ => None,
        };
    }
    generations.len() == CONSUMERS as usize && generations.values().min() == generations.values().max()
}
