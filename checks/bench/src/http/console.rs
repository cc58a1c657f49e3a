//! The console's first page, as a browser without a cache loads it.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt, Full};
use weft_e2e::cluster::Cluster;

use crate::figure::{Figure, micros};
use crate::http1::Connection;

const LOADS: usize = 100;
/// Only the URLs of the page's style sheet, script and icon contain this marker.
const VERSION: &str = "?v=";

/// Loads the page and then each of its assets, on a new connection each time.
pub(super) async fn first_page(cluster: &Cluster) -> Result<Figure> {
    let mut times = micros();
    let mut bytes = 0;
    for node in cluster.admin_addresses().iter().cycle().take(LOADS) {
        let began = Instant::now();
        let mut connection = Connection::open(node).await?;
        let page = get(&mut connection, "/console").await?;
        bytes = page.len();
        let assets: BTreeSet<_> =
            std::str::from_utf8(&page)?.split('"').filter(|text| text.contains(VERSION)).collect();
        for asset in assets {
            bytes += get(&mut connection, asset).await?.len();
        }
        ensure!(bytes > page.len(), "the page names no style sheet");
        times.saturating_record(began.elapsed().as_micros() as u64);
    }
    let mut figure = Figure::new("console, first page");
    figure.percentiles(&times);
    figure.set("kib", bytes as f64 / 1024.0);
    Ok(figure)
}

async fn get(connection: &mut Connection, path: &str) -> Result<Bytes> {
    let response = connection.send(Request::get(path).header(HOST, "localhost").body(Full::default())?).await?;
    Ok(response.into_body().collect().await?.to_bytes())
}
