//! Takes and restores backups with the code of `weft backup`.

use std::sync::Arc;

use weft_backup::{BackupLocation, BackupOptions, BackupReport, Error, RestoreOptions};
use weft_sdk::Client;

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
