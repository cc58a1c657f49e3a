//! A node without other clients, whose metrics therefore show when it has detected a disconnect.
//!
//! Detection is not immediate. HTTP/1.1 clients may half-close, so the node detects a disconnect only when a write
//! fails.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::{Instant, sleep};
use weft_e2e::metrics;

/// Far shorter than a long poll, so that the end of the poll cannot pass for detection.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
const SCRAPE_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct QuietNode {
    /// The address of the frontend under test.
    pub(super) address: String,
    pub(super) admin_address: String,
    pub(super) connections_gauge: &'static str,
}

impl QuietNode {
    pub(super) async fn has_clients(&self) -> Result<bool> {
        let page = metrics::page(&self.admin_address).await?;
        Ok(metrics::sum(&page, self.connections_gauge).context("the connections gauge is missing")? > 0.0)
    }

    /// Fails unless the node closes all of the frontend's connections soon.
    pub(super) async fn expect_disconnect(&self) -> Result<()> {
        let deadline = Instant::now() + DETECTION_TIMEOUT;
        while self.has_clients().await? {
            ensure!(Instant::now() < deadline, "the node did not detect the disconnect in {DETECTION_TIMEOUT:?}");
            sleep(SCRAPE_INTERVAL).await;
        }
        Ok(())
    }
}
