//! Reads a node's metrics from its admin address.

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns the response to `GET /metrics`.
///
/// # Errors
/// The node does not respond.
pub async fn page(admin_address: &str) -> Result<String> {
    let mut stream = TcpStream::connect(admin_address).await.context("connect to the admin port")?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.context("read the metrics")?;
    Ok(text)
}

/// Returns the sum of a metric over its labels, or `None` if the page does not have it.
pub fn sum(page: &str, name: &str) -> Option<f64> {
    let lines = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value)
}
