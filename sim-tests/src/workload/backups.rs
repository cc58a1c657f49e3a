//! Takes and restores backups with the code of `weft backup`, and reads the restored copies.

use std::sync::Arc;

use weft_backup::{BackupLocation, BackupOptions, BackupReport, Error, RestoreOptions};
use weft_sdk::Client;

use super::pipeline::{Pipeline, stages, stored_output};
use super::queries::{eventually, read_all};
use super::{TOPIC, consume, identify};
use crate::history::{HistoryEvent, LogPosition};

/// Takes a backup of the whole cluster.
pub async fn back_up(client: &Client, location: &BackupLocation) -> Result<BackupReport, Error> {
    let options = BackupOptions::default();
    Box::pin(weft_backup::create(client, location, &options, Arc::new(|_| ()), Arc::new(|_| ()))).await
}

/// Restores a backup into a namespace of its own, and returns a client for that.
pub async fn restore(client: &Client, location: &BackupLocation, id: &str, number: usize) -> Client {
    let namespace = format!("restored-{number}");
    let options =
        RestoreOptions { backup: Some(id.to_owned()), into: Some(namespace.clone()), ..RestoreOptions::default() };
    let report = Box::pin(weft_backup::restore(client, location, &options, Arc::new(|_| ()))).await;
    assert_eq!(report.expect("the backup is restored").refused, [""; 0]);
    client.in_namespace(&namespace)
}

/// Reads a copy of the publishers' topic, with the progress and the dead letters of its group.
pub(super) async fn read_events(copy: &Client) -> Vec<HistoryEvent> {
    let mut contents = Vec::new();
    let is_acked = acked_by(copy, TOPIC, consume::GROUP).await;
    for (partition, offset, event) in read_all(copy, TOPIC).await {
        let (id, key, intact) = identify(&event);
        contents.push(HistoryEvent::Final { partition, offset, epoch: 0, id, key, intact });
        if is_acked((partition, offset)) {
            contents.push(HistoryEvent::AckOk { partition, offset, epoch: 0 });
        }
    }

    let parked = eventually("the dead letters are read", async || consume::parked(copy).await.ok()).await;
    for ((partition, offset), id, intact) in parked {
        contents.push(HistoryEvent::Parked { partition, offset, id, intact });
    }
    contents
}

/// Reads the acked inputs and the outputs in a copy of the pipeline.
pub(super) async fn read_pipeline(copy: &Client, pipeline: &Pipeline) -> Vec<HistoryEvent> {
    let mut contents = Vec::new();
    for (source, destination) in pipeline.sources().iter().zip(&pipeline.topics[1..]) {
        let is_acked = acked_by(copy, source, stages::GROUP).await;
        for (partition, offset, _) in read_all(copy, source).await {
            if is_acked((partition, offset)) {
                contents.push(HistoryEvent::InputAcked { topic: source.clone(), partition, offset });
            }
        }
        for (partition, _, event) in read_all(copy, destination).await {
            contents.push(stored_output(destination, partition, &event));
        }
    }
    contents
}

/// Returns a function that tells whether a group has acked an event.
async fn acked_by(client: &Client, topic: &str, group: &str) -> impl Fn(LogPosition) -> bool + use<> {
    let describe = async || {
        let partitions = client.topics().describe(topic).await.ok()?.partitions.len();
        let cursors = client.groups().describe(topic, group).await.ok()?.cursors;
        (cursors.len() == partitions).then_some(cursors)
    };
    let cursors = eventually(&format!("the group of {topic} is restored"), describe).await;
    move |(partition, offset)| {
        let cursor = &cursors[partition as usize];
        offset < cursor.acked_below || cursor.acked.iter().any(|range| (range.first..=range.last).contains(&offset))
    }
}
