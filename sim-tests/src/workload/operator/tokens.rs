//! Rotation of the token that the SDK's clients follow.

use std::cell::RefCell;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;
use weft_sdk::{Client, Token};

use super::{Operator, ignore_missing};
use crate::plan::Expectation;
use crate::workload::{RETRY_DELAY, ms};

const PRINCIPAL: &str = "application";
/// The time for a new token to reach all nodes, and then for clients to read it.
const PROPAGATION: Duration = ms(1_200);

/// The file with the clients' token. The SDK reads it directly, so it is on the real disk.
pub(in crate::workload) struct TokenFile {
    path: PathBuf,
    token_id: RefCell<String>,
}

impl TokenFile {
    /// Creates the first token. Admits the clients that have none: those without the SDK, and those that inject faults.
    pub(in crate::workload) async fn create(admin: &Client, seed: u64) -> Result<TokenFile> {
        let access = admin.access();
        access.grant("admin", "anonymous").await?;
        access.grant("admin", PRINCIPAL).await?;

        let created = access.create_token(PRINCIPAL, Vec::new(), None).await?;
        sleep(PROPAGATION).await;
        let path = std::env::temp_dir().join(format!("weft-sim-{}-{seed}.token", std::process::id()));
        std::fs::write(&path, created.text)?;
        Ok(TokenFile { path, token_id: RefCell::new(created.token.unwrap_or_default().id) })
    }

    pub(in crate::workload) fn follow(&self) -> Result<Token, weft_sdk::Error> {
        Token::follow(&self.path)
    }
}

impl Drop for TokenFile {
    fn drop(&mut self) {
        // A leftover file is harmless, because its cluster is gone.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Operator {
    /// Creates a token, deploys it, and revokes the previous one.
    pub(super) async fn rotate_token(&self) -> Option<String> {
        let file = self.token.as_ref()?;
        let created =
            self.request(async |client| client.access().create_token(PRINCIPAL, Vec::new(), None).await).await;
        sleep(PROPAGATION).await;
        if self.shared.plan.expects != Expectation::NoErrors {
            self.wait_until_known(&Token::new(&created.text).expect("a node made it")).await;
        }
        std::fs::write(&file.path, created.text).expect("the file was writable before");
        sleep(PROPAGATION).await;

        let previous = file.token_id.replace(created.token.unwrap_or_default().id);
        self.request(async |client| ignore_missing(client.access().revoke_token(&previous, false).await)).await;
        Some(previous)
    }

    /// A node that is cut off rejects a token that it has not received.
    async fn wait_until_known(&self, token: &Token) {
        for node in 0..self.shared.servers.len() {
            let attempt = async || self.shared.connect_as(node, token).await?.topics().list().await;
            while attempt().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}
