//! Consumers of the group, and observers.

use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::{Client, Delivery, ErrorCode, StartAt};

use super::selective::{self, Kind};
use super::{Phase, RETRY_DELAY, TOPIC, WorkloadContext, identify};
use crate::history::{HistoryEvent, LogPosition};
use crate::mix::Activity;

/// The group's name.
pub(crate) const GROUP: &str = "workers";

/// Runs a member of the group. It works briefly on each event. During the storm it sometimes ignores, nacks or
/// dead-letters one, or leaves and rejoins.
pub(super) async fn consumer(shared: WorkloadContext, number: usize) {
    let who = format!("consumer-{number}");
    let mut rng = shared.rng(20 + number as u64);
    let habits = shared.plan.group;
    let forgets = habits.forgets_per_mille;
    let nacks = forgets + habits.nacks_per_mille;
    let leaves = nacks + habits.leaves_per_mille;
    let parks = leaves + habits.parks_per_mille;
    loop {
        let client = shared.connect_with_retry(number).await;
        let subscriber = client.subscriber(TOPIC).start(StartAt::Earliest).ack_deadline(habits.ack_deadline).credit(64);
        let Ok(mut consumer) = subscriber.group(GROUP).await.inspect_err(|error| shared.client_error(&who, error))
        else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        if number < habits.slow {
            // A stalled consumer holds its prefetched events and never reads them.
            std::future::pending::<()>().await;
        }
        while let Ok(delivery) = consumer.next().await.inspect_err(|error| shared.client_error(&who, error)) {
            let clumsy = shared.phase() == Phase::Storm;
            if !delivery.handle.is_valid() {
                continue;
            }
            note(&shared, &who, &delivery);
            if shared.plan.selective && Kind::of(identify(&delivery.event).0) == Kind::Failing {
                selective::refuse(&shared, &who, &delivery);
                continue;
            }
            let is_slow = clumsy && shared.plan.has(Activity::SlowHandlers) && rng.random_bool(0.04);
            let work = Duration::from_millis(rng.random_range(if is_slow { 500..4_000 } else { 0..15 }));
            match rng.random_range(0..1000u32) {
                rng if clumsy && rng < forgets => continue,
                rng if clumsy && rng < nacks => delivery.handle.nack(work),
                rng if clumsy && rng < leaves => {
                    shared.history.add(&who, HistoryEvent::Left);
                    drop(consumer);
                    break;
                }
                rng if clumsy && rng < parks => {
                    let Delivery { partition, offset, epoch, .. } = delivery;
                    shared.history.add(&who, HistoryEvent::GivenUp { partition, offset, epoch });
                    delivery.handle.park("no use");
                }
                _ => drop(tokio::spawn(handle(shared.clone(), who.clone(), delivery, work))),
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn note(shared: &WorkloadContext, who: &str, delivery: &Delivery) {
    let Delivery { partition, offset, epoch, dispatch, attempt, .. } = *delivery;
    let (id, key, intact) = identify(&delivery.event);
    shared
        .history
        .add(who, HistoryEvent::Delivered { partition, offset, epoch, given: (dispatch, attempt), id, key, intact });
}

async fn handle(shared: WorkloadContext, who: String, delivery: Delivery, work: Duration) {
    tokio::time::sleep(work).await;
    let Delivery { partition, offset, epoch, .. } = delivery;
    shared.history.add(&who, HistoryEvent::AckInvoke { partition, offset, epoch });
    let what = match delivery.handle.ack_confirmed().await {
        Ok(()) => HistoryEvent::AckOk { partition, offset, epoch },
        Err(error) => HistoryEvent::AckFail { partition, offset, epoch, error: error.to_string() },
    };
    shared.history.add(&who, what);
}

/// Reads the group's dead-letter topic. Returns each event's original position, its number, and whether it is intact.
pub(super) async fn parked(client: &Client) -> Result<Vec<(LogPosition, u64, bool)>, weft_sdk::Error> {
    let topic = format!("{TOPIC}.{GROUP}.parked");
    let mut observer = match client.subscriber(&topic).start(StartAt::Earliest).until_end().observe().await {
        Ok(observer) => observer,
        Err(error) if error.code() == ErrorCode::UnknownTopic => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut parked = Vec::new();
    while let Some(observed) = observer.next().await? {
        let event = observed.event()?;
        let number = |name: &str| event.headers.get(name).and_then(|value| value.parse::<u64>().ok());
        let partition = number("weft-origin-partition").and_then(|number| u32::try_from(number).ok());
        let position = (partition.unwrap_or(u32::MAX), number("weft-origin-offset").unwrap_or(u64::MAX));
        let (id, _, intact) = identify(&event);
        parked.push((position, id, intact));
    }
    Ok(parked)
}

/// Observes every event from the start of the topic.
pub(super) async fn observer(shared: WorkloadContext, number: usize) {
    let who = format!("observer-{number}");
    loop {
        let client = shared.connect_with_retry(number + 1).await;
        if let Ok(mut observer) = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await {
            while let Ok(Some(observed)) = observer.next().await.inspect_err(|error| shared.client_error(&who, error)) {
                let Ok(event) = observed.event() else { continue };
                let (id, _, intact) = identify(&event);
                let partition = observed.partition;
                let offset = observed.offset;
                let epoch = observed.epoch;
                shared.history.add(&who, HistoryEvent::Observed { partition, offset, epoch, id, intact });
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
