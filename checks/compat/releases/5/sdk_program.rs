//! A program written against the Rust SDK of release 5. Do not adapt it to later changes: it must keep compiling and running.

mod sdk_signatures;

use std::time::{Duration, Instant};

use weft_sdk::{Client, Retention};

const STORE: &str = "sdk-release-5-store";
const USER: &str = "sdk-release-5";
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn run(server: &str) -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().servers([server]).zone("west").timeout(TIMEOUT).connect().await?;
    let access = client.access();
    access.set_user(USER, Some("the password of release 5"), None).await?;
    assert!(access.users().await?.iter().any(|user| user.name == USER));
    let saved = access.export_users().await?;
    access.delete_user(USER).await?;
    assert!(access.users().await?.iter().all(|user| user.name != USER));
    access.restore_users(saved).await?;
    assert!(access.users().await?.iter().all(|user| user.name != USER), "a restore must not undo a deletion");

    let retention = Retention { compacted: Some(true), ..Retention::default() };
    client.topics().create_kept(STORE, 1, 0, Duration::ZERO, retention).await?;
    let lock = client.key_value(STORE).with_ttl(TIMEOUT).lock("report").acquire().await?;
    assert!(lock.held_until() > Some(Instant::now()));
    lock.release().await?;
    Ok(client.topics().delete(STORE).await?)
}
