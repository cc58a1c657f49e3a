//! Compares publishing CloudEvents over HTTP with publishing the same events over gRPC, singly and in batches of 100.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use weft_e2e::cluster::Cluster;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{Event, PublishRequest, publish_result};
use weft_sdk::{Channel, Client, Tls};

use super::posts;
use crate::closed_loop::{LoadClient, measured};
use crate::events::{KEYS, topic};
use crate::figure::Figure;

/// Requests in flight, each on its own connection.
const IN_FLIGHT: usize = 32;
/// The number of distinct requests. They are built before the run and sent repeatedly.
const REQUESTS: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const SOURCE: &str = "/bench";
const TYPE: &str = "bench.event";
const JSON: &str = "application/json";

/// Measures gRPC and then HTTP. The HTTP figure includes its rate as a percentage of gRPC's.
pub(super) async fn all(cluster: &Cluster, client: &Client, time: Duration) -> Result<Vec<Figure>> {
    let topic = topic(client, "published-over-http").await?;
    let path = format!("/v1/topics/{topic}/events");
    let mut figures = Vec::new();
    for (count, named) in [(1, "one by one"), (100, "batches of 100")] {
        let clients = async || publishers(cluster, &topic, count).await;
        let grpc = measured(cluster, &format!("publish over gRPC, {named}"), clients, count, time).await?;
        let bodies: Vec<Bytes> = (0..REQUESTS).map(|number| batch(number * count, count)).collect();
        let template = (path.as_str(), "application/cloudevents-batch+json", &bodies[..]);
        let clients = async || posts(cluster, IN_FLIGHT, template).await;
        let mut http = measured(cluster, &format!("publish over HTTP, {named}"), clients, count, time).await?;
        let rate = |figure: &Figure| figure.get("events_per_s").context("it has a rate");
        http.set("percent_of_grpc", 100.0 * rate(&http)? / rate(&grpc)?);
        figures.extend([grpc, http]);
    }
    Ok(figures)
}

fn key(number: usize) -> String {
    format!("key-{}", number as u64 % KEYS)
}

/// Returns a sample order of slightly over 128 bytes.
fn data(number: usize) -> Value {
    let note = "leave it at the door, the bell does not work";
    json!({"order": number, "customer": key(number), "item": "espresso", "count": 2, "price": 4.5, "note": note})
}

fn batch(first: usize, count: usize) -> Bytes {
    let event = |number: usize| {
        json!({
            "specversion": "1.0", "id": number.to_string(), "source": SOURCE, "type": TYPE, "partitionkey": key(number),
            "datacontenttype": JSON, "data": data(number),
        })
    };
    Value::from_iter((first..first + count).map(event)).to_string().into()
}

struct GrpcPublisher {
    events: EventsClient<Channel>,
    requests: Vec<PublishRequest>,
}

async fn publishers(cluster: &Cluster, topic: &str, count: usize) -> Result<Vec<GrpcPublisher>> {
    let event = |number: usize| Event {
        key: key(number).into(),
        data: data(number).to_string().into(),
        id: number.to_string(),
        source: SOURCE.to_owned(),
        r#type: TYPE.to_owned(),
        datacontenttype: JSON.to_owned(),
        ..Event::default()
    };
    let request = |number: usize| PublishRequest {
        topic: topic.to_owned(),
        events: (number * count..(number + 1) * count).map(event).collect(),
        ..PublishRequest::default()
    };
    let requests: Vec<PublishRequest> = (0..REQUESTS).map(request).collect();
    let mut all = Vec::new();
    for node in cluster.addresses().iter().cycle().take(IN_FLIGHT) {
        let channel = weft_sdk::channel(node, &Tls::default(), None, CONNECT_TIMEOUT).await?;
        all.push(GrpcPublisher { events: EventsClient::new(channel), requests: requests.clone() });
    }
    Ok(all)
}

impl LoadClient for GrpcPublisher {
    async fn send_request(&mut self, turn: usize) -> Result<()> {
        let request = self.requests[turn % self.requests.len()].clone();
        let results = self.events.publish(request).await?.into_inner().results;
        let is_stored = |result: &Option<_>| matches!(result, Some(publish_result::Result::Receipt(_)));
        ensure!(results.iter().all(|result| is_stored(&result.result)), "an event is not stored: {results:?}");
        Ok(())
    }
}
