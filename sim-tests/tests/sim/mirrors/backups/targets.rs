//! Restores into the wrong cluster, and of the wrong backup.

use std::sync::Arc;

use weft_backup::{BackupLocation, BackupOptions, RestoreOptions};

use super::restore;
use crate::backups::back_up;
use crate::mirrors::run;

#[test]
fn a_restore_does_not_change_a_cluster_that_is_in_use() {
    run(2103, 1, |sites| async move {
        let (source, other) = (&sites.source.client, &sites.standby.client);
        let location = BackupLocation::in_memory();
        source.topics().create("idle", 1).await?;
        back_up(source, &location).await?;
        other.topics().create("live", 1).await?;

        let full = RestoreOptions::default();
        let selected = RestoreOptions { topics: vec!["idle".into()], ..RestoreOptions::default() };
        for (client, options, expected) in [
            (source, &full, "is the backup's source"),
            (source, &selected, "is the original"),
            (other, &full, "such as default/live"),
        ] {
            let error = restore(client, &location, options).await.expect_err("the cluster is in use");
            assert!(error.to_string().contains(expected), "{error}");
        }
        assert_eq!(restore(other, &location, &selected).await?.topics, 1);
        Ok(())
    });
}

#[test]
fn the_default_backup_is_a_full_one_and_not_of_a_standby() {
    run(2104, 1, |sites| async move {
        let (source, standby) = (&sites.source.client, &sites.standby.client);
        let location = BackupLocation::in_memory();
        source.topics().create("orders", 1).await?;
        let full = back_up(source, &location).await?.head.id;
        let selected = BackupOptions { topics: vec!["orders".into()], ..BackupOptions::default() };
        Box::pin(weft_backup::create(source, &location, &selected, Arc::new(|_| ()), Arc::new(|_| ()))).await?;
        sites.copy().await;

        let error = restore(standby, &location, &RestoreOptions::default()).await.expect_err("it follows a source");
        assert!(error.to_string().contains("is the standby"), "{error}");
        let copy = RestoreOptions { prefix: "copy.".into(), ..RestoreOptions::default() };
        assert_eq!(restore(source, &location, &copy).await?.backup, full);

        let location = BackupLocation::in_memory();
        let incomplete = back_up(standby, &location).await?.head.id;
        let error = restore(source, &location, &copy).await.expect_err("it lacks the groups");
        assert!(error.to_string().contains("is of a standby"), "{error}");
        assert!(weft_backup::loss_warnings(&location, &incomplete).await?.concat().contains("is of a standby"));
        Ok(())
    });
}
