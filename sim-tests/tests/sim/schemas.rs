//! Schema validation while nodes crash. Every node validates the events that it accepts, even right after a restart.

use http::{Method, Request};
use tokio::time::sleep;
use weft_proto::v1::schema_definition::Kind;
use weft_proto::v1::{Compatibility, SchemaDefinition};
use weft_sdk::{Client, StartAt};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::http::request_events;
use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "orders";
const SCHEMA: &str = r#"{"type": "object", "required": ["total"], "properties": {"total": {"type": "integer"}}}"#;
const EVENTS: u64 = 120;

/// Whether an event matches the topic's schema.
#[derive(Clone, Copy, PartialEq)]
enum Validity {
    Valid,
    Invalid,
}

/// Publishes through each node in turn until one gives a definite result. Returns true if the event is stored.
async fn publish(servers: &[String], id: String, data: String) -> bool {
    for server in servers.iter().cycle() {
        let request = Request::builder().method(Method::POST).header("content-type", "application/json");
        let request = request.header("ce-specversion", "1.0").header("ce-id", &id).header("ce-source", "/sim");
        let request = request.header("ce-type", "order").header("ce-partitionkey", "k");
        match request_events(server, TOPIC, request, data.clone().into()).await.map(|answer| answer.status().as_u16()) {
            Ok(200) => return true,
            Ok(422) => return false,
            _ => sleep(ms(50)).await,
        }
    }
    unreachable!("a cycle has no end")
}

async fn stored(client: &Client) -> anyhow::Result<Vec<String>> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut ids = Vec::new();
    while let Some(observed) = observer.next().await? {
        ids.push(observed.event()?.id);
    }
    Ok(ids)
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create_with(TOPIC, 1, 0, ms(60_000)).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let definition = SchemaDefinition { kind: Some(Kind::JsonSchema(SCHEMA.into())) };
    while client.schemas().set(TOPIC, definition.clone(), Compatibility::Unspecified).await.is_err() {
        sleep(ms(100)).await;
    }
    // Wait until all nodes have the schema.
    sleep(ms(1_000)).await;
    shared.phase.send_replace(Phase::Storm);
    let mut servers = shared.servers.clone();
    for number in 0..EVENTS {
        servers.rotate_left(1);
        for (validity, total) in [(Validity::Valid, "7"), (Validity::Invalid, "\"much\"")] {
            let id = format!("{number}-{}", if validity == Validity::Valid { "good" } else { "bad" });
            let taken = publish(&servers, id.clone(), format!(r#"{{"total": {total}}}"#)).await;
            assert_eq!(taken, validity == Validity::Valid, "{id}");
        }
        sleep(ms(50)).await;
    }
    let ids = loop {
        match stored(&shared.connect_with_retry(0).await).await {
            Ok(ids) => break ids,
            Err(_) => sleep(ms(100)).await,
        }
    };
    assert!(ids.iter().cloned().eq((0..EVENTS).map(|number| format!("{number}-good"))), "{ids:?}");
    Ok(())
}

#[test]
fn stores_only_valid_events_while_nodes_crash() {
    for seed in seeds([181, 182]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(1_500, 0), kill(4_000, 1), kill(6_500, 2)];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}
