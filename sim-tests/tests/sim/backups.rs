//! Takes and restores backups with the code of `weft backup`, for the scenarios of guarantee P18.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_backup::{BackupLocation, RestoreOptions};
use weft_sdk::Client;
pub(crate) use weft_sim::workload::backups::{back_up, restore};

use crate::scenarios::ms;

/// Starts a backup every 700 ms, whether or not the earlier ones have ended. Returns the IDs of those that succeed.
pub(crate) async fn back_up_for(duration: Duration, client: &Client, location: &BackupLocation) -> Vec<String> {
    let until = Instant::now() + duration;
    let mut running = Vec::new();
    while Instant::now() < until {
        sleep(ms(700)).await;
        let client = client.clone();
        let location = location.clone();
        running.push(tokio::task::spawn_local(async move { back_up(&client, &location).await }));
    }
    let mut ids = Vec::new();
    let started = running.len();
    for backup in running {
        match backup.await.expect("a backup does not panic") {
            Ok(report) => {
                assert_eq!(report.warnings, [""; 0]);
                ids.push(report.head.id);
            }
            Err(error) => println!("a backup failed: {error}"),
        }
    }
    assert!(ids.len() * 2 > started, "only {} of {started} backups succeeded", ids.len());
    ids
}

/// Replaces one topic of a restored copy with that of another backup. The copy then has no consistent cut, which a checker must notice.
pub(crate) async fn tear(copy: &Client, location: &BackupLocation, id: &str, topic: &str) {
    copy.topics().delete(topic).await.expect("the topic was restored");
    let options = RestoreOptions {
        backup: Some(id.to_owned()),
        topics: vec![topic.to_owned()],
        into: Some(copy.namespace().to_owned()),
        ..RestoreOptions::default()
    };
    let source = copy.in_namespace("default");
    Box::pin(weft_backup::restore(&source, location, &options, Arc::new(|_| ()))).await.expect("the topic is restored");
}
