//! The rows of an SDK that move many events.

use anyhow::Result;
use serde_json::{Value, json};
use weft_e2e::driver::{DriverClient, Operation};

use super::rows::{Cost, Rows, Site};

pub(super) async fn measure(rows: &mut Rows, site: &Site, client: &DriverClient<'_>) {
    let publish = async |change: &dyn Fn(usize, &mut Value)| {
        let topic = site.new_topic().await?;
        let events = site.input.driver_events(site.input.count, change);
        client.publish(&topic, &site.input.driver_events(1, |_, _| {})).await?;
        site.cost(events.len(), async { client.publish(&topic, &events).await.map(drop) }).await
    };
    let with_ids = async |is_on| publish(&|number, event| set(is_on, event, "id", json!(format!("id-{number}")))).await;
    rows.compare("publish with IDs", "without", with_ids).await;
    let delayed = async |is_on| publish(&|_, event| set(is_on, event, "delay_ms", json!(3_600_000))).await;
    rows.compare("publish with a delay", "without", delayed).await;

    let plain = async || consume(site, client, json!({}), None).await;
    let with_results = async |is_on| match is_on {
        true => consume(site, client, json!({ "keep_results_ms": 600_000 }), Some(("result", "done"))).await,
        false => plain().await,
    };
    rows.compare("jobs with results", "without", with_results).await;
    let with_outputs = async |is_on| match is_on {
        true => consume(site, client, json!({}), Some(("output-topic", &site.new_topic().await?))).await,
        false => plain().await,
    };
    rows.compare("acks with outputs", "without", with_outputs).await;
    let against_observer = async |is_on| match is_on {
        true => plain().await,
        false => observe(site, client).await,
    };
    rows.compare("handler of a group", "observer", against_observer).await;
}

fn set(is_on: bool, event: &mut Value, field: &str, value: Value) {
    if is_on {
        event[field] = value;
    }
}

async fn await_all(operation: &mut Operation, kind: &str, count: usize) -> Result<()> {
    for _ in 0..count {
        operation.next(kind).await?;
    }
    Ok(())
}

/// `header` directs the driver's handler.
async fn consume(
    site: &Site,
    client: &DriverClient<'_>,
    mut group: Value,
    header: Option<(&str, &str)>,
) -> Result<Cost> {
    let count = site.input.count;
    let header = header.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let topic = site.filled_topic(count, |_, event| event.headers.extend(header.clone())).await?;
    group["topic"] = json!(topic);
    group["group"] = json!("bench");
    client.call("create_group", group).await?;

    let all = async {
        let mut consumer = client.start("consume", json!({ "topics": [topic], "group": "bench", "concurrency": 16 }));
        await_all(&mut consumer, "finished", count).await?;
        client.stop(consumer).await
    };
    site.cost(count, all).await
}

async fn observe(site: &Site, client: &DriverClient<'_>) -> Result<Cost> {
    let count = site.input.count;
    let topic = site.filled_topic(count, |_, _| {}).await?;
    let all = async {
        let mut observer = client.start("observe", json!({ "topic": topic, "start": "earliest", "until_end": true }));
        await_all(&mut observer, "event", count).await?;
        observer.result().await.map(drop)
    };
    site.cost(count, all).await
}
