//! Writers of the registry: they create and delete the same few topics.

use std::time::Duration;

use rand::RngExt as _;
use weft_sdk::{Error, ErrorCode, Retry};

use super::{Phase, WorkloadContext};
use crate::history::HistoryEvent;

/// The topics that are created and deleted. There are few, so that calls conflict.
const NAMES: [&str; 3] = ["reg-a", "reg-b", "reg-c"];

/// Creates and deletes topics until the storm ends.
pub(super) async fn writer(shared: WorkloadContext, number: usize) {
    let who = format!("registrar-{number}");
    let mut rng = shared.rng(30 + number as u64);
    let mut unreachable = None;
    while shared.phase() == Phase::Storm {
        // One connection to one node for each call: the SDK's own retries would hide a first try's effect.
        let node = rng.random_range(0..shared.servers.len());
        // Random choices could hit stopped nodes for so long that the registry would seem to be down.
        let node = unreachable.take().map_or(node, |last: usize| (last + 1) % shared.servers.len());
        let name = NAMES[rng.random_range(0..NAMES.len())];
        let create = rng.random_bool(0.5);
        if let Ok(client) = shared.connect(node, true, Duration::from_secs(3)).await {
            let call = shared.next_id();
            shared.history.add(&who, HistoryEvent::RegistryInvoke { call, name: name.to_owned(), create });
            let outcome = match create {
                true => client.topics().create(name, 1).await.map(|topic| topic.id),
                false => client.topics().delete(name).await.map(|()| 0),
            };
            shared.history.add(&who, result_entry(call, outcome));
        } else {
            unreachable = Some(node);
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..600))).await;
    }
    std::future::pending().await
}

fn result_entry(call: u64, outcome: Result<u32, Error>) -> HistoryEvent {
    match outcome {
        Ok(topic) => HistoryEvent::RegistryOk { call, topic },
        Err(error) => match (error.code(), error.retry()) {
            (ErrorCode::TopicExists | ErrorCode::UnknownTopic, _) => HistoryEvent::RegistryRefused { call },
            (_, Retry::Never | Retry::Same | Retry::IfIdempotent | Retry::Unspecified) => {
                HistoryEvent::RegistryUnknown { call, error: error.to_string() }
            }
        },
    }
}
