//! The rows of the HTTP API, on one connection.

use anyhow::Result;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};

use super::native::{GROUP, cost_of_acks, cost_of_publish};
use super::rows::{Cost, Rows, Site};
use crate::http1::Connection;

pub(super) async fn measure(rows: &mut Rows, site: &Site) {
    let publishing = async |is_on| if is_on { publish(site).await } else { cost_of_publish(site).await };
    rows.compare("single publish", "Rust SDK", publishing).await;
    let polling = async |is_on| if is_on { poll(site).await } else { cost_of_acks(site).await };
    rows.compare("poll and ack", "Rust SDK", polling).await;
}

async fn send(connection: &mut Connection, method: &str, path: &str, body: String) -> Result<Bytes> {
    let request = Request::builder().method(method).uri(path).header("host", "localhost").body(Full::from(body))?;
    Ok(connection.send(request).await?.into_body().collect().await?.to_bytes())
}

async fn publish(site: &Site) -> Result<Cost> {
    let path = format!("/v1/topics/{}/events", site.new_topic().await?);
    let mut connection = Connection::open(&site.cluster.addresses()[0]).await?;
    site.cost_of_each(async |number| send(&mut connection, "POST", &path, site.input.record(number).1).await.map(drop))
        .await
}

async fn poll(site: &Site) -> Result<Cost> {
    let count = site.input.count;
    let group = format!("/v1/topics/{}/groups/{GROUP}", site.filled_topic(count, |_, _| {}).await?);
    let mut connection = Connection::open(&site.cluster.addresses()[0]).await?;
    let all = async {
        let mut acked = 0;
        while acked < count {
            let page = send(&mut connection, "GET", &format!("{group}/next?wait=5s&max=1000"), String::new()).await?;
            let page: Value = serde_json::from_slice(&page)?;
            let tokens = Vec::from_iter(page["events"].as_array().into_iter().flatten().map(|event| &event["token"]));
            send(&mut connection, "POST", &format!("{group}/ack"), json!({ "tokens": tokens }).to_string()).await?;
            acked += tokens.len();
        }
        Ok(())
    };
    site.cost(count, all).await
}
