//! Restores into the wrong cluster, and of the wrong backup.

use std::sync::Arc;

use tokio::time::sleep;
use weft_backup::{BackupLocation, BackupOptions, RestoreOptions};
use weft_proto::v1::{Event, Permission, Retention, Role};
use weft_sim::workload::queries::create_topic;

use super::restore;
use crate::backups::back_up;
use crate::mirrors::run;
use crate::scenarios::ms;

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

#[test]
fn an_interrupted_restore_is_reported_and_not_backed_up() {
    run(2105, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby.client);
        let location = BackupLocation::in_memory();
        source.client.topics().create("orders", 1).await?;
        source.send("orders", weft_sdk::event("large", vec![7; 900_000])).await?;
        back_up(&source.client, &location).await?;

        let options = RestoreOptions::default();
        let is_created = async { while target.topics().list().await.expect("the topics").is_empty() {} };
        tokio::select! {
            _ = restore(target, &location, &options) => panic!("the restore was not interrupted"),
            () = is_created => {}
        }
        assert!(target.cluster().status().await?.warnings.concat().contains("default/orders has not finished"));
        let (elsewhere, all) = (BackupLocation::in_memory(), BackupOptions::default());
        let report =
            Box::pin(weft_backup::create(target, &elsewhere, &all, Arc::new(|_| ()), Arc::new(|_| ()))).await?;
        assert!(report.is_incomplete && report.warnings.concat().contains("default/orders is omitted"), "{report:?}");

        assert_eq!(restore(target, &location, &options).await?.events, 1);
        assert!(!target.cluster().status().await?.warnings.concat().contains("has not finished"));
        Ok(())
    });
}

#[test]
fn a_restore_resumes_after_a_key_has_expired_in_its_last_phase() {
    run(2106, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby.client);
        let location = BackupLocation::in_memory();
        create_topic(&source.client, "leases", 1, Retention { compacted: Some(true), ..Retention::default() }).await;
        source.send("leases", Event { ttl_s: 5, ..weft_sdk::event("job", "held") }).await?;
        for number in 0..20 {
            let allows = vec![Permission::Publish.into()];
            source.client.access().set_role(Role { name: format!("app-{number}"), allows, ..Role::default() }).await?;
        }
        back_up(&source.client, &location).await?;

        let options = RestoreOptions::default();
        let roles = async || target.access().roles().await.expect("the roles").len();
        let built_in = roles().await;
        tokio::select! {
            _ = restore(target, &location, &options) => panic!("the restore was not interrupted"),
            () = async { while roles().await == built_in {} } => {}
        }
        sleep(ms(8_000)).await;
        assert_eq!(target.key_value("leases").get("job").await?.map(drop), None);
        assert!(target.topics().list().await?[0].restoring);

        restore(target, &location, &options).await?;
        assert_eq!((roles().await, target.topics().list().await?[0].restoring), (built_in + 20, false));
        Ok(())
    });
}

#[test]
fn a_repeated_restore_undoes_no_change_and_counts_no_deleted_event() {
    run(2107, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby.client);
        let location = BackupLocation::in_memory();
        source.client.topics().create("orders", 1).await?;
        source.publish("orders", "first").await?;
        let role = Role { name: "app".into(), allows: vec![Permission::Publish.into()], ..Role::default() };
        source.client.access().set_role(role).await?;
        back_up(&source.client, &location).await?;
        let backup = Some(back_up(&source.client, &location).await?.head.id);

        let full = RestoreOptions::default();
        restore(target, &location, &full).await?;
        target.access().delete_role("app").await?;
        assert!(restore(target, &location, &full).await?.warnings.concat().contains("stay as they are"));
        assert!(target.access().roles().await?.iter().all(|role| role.name != "app"));

        let topics = vec!["orders".to_owned()];
        let append = RestoreOptions { topics, name: Some("copy".into()), append: true, ..RestoreOptions::default() };
        let error = restore(target, &location, &append).await.expect_err("there are two backups");
        assert!(error.to_string().contains("choose one with --backup"), "{error}");
        let append = RestoreOptions { backup, ..append };
        restore(target, &location, &append).await?;
        for (topic, options) in [("copy", &append), ("orders", &full)] {
            target.topics().truncate(topic, None, weft_sdk::StartAt::Now).await?;
            if topic == "orders" {
                target.topics().delete("copy").await?;
            }
            let error = restore(target, &location, options).await.expect_err("the event is gone");
            assert!(error.to_string().contains("has deleted events"), "{error}");
        }
        Ok(())
    });
}

#[test]
fn a_slow_restore_keeps_the_ids_of_its_events() {
    run(2108, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby.client);
        let location = BackupLocation::in_memory();
        let payment = Event { id: "payment-1".into(), ..weft_sdk::event("ada", "42") };
        source.client.topics().create("payments", 1).await?;
        source.send("payments", payment.clone()).await?;
        source.client.topics().create("bulk", 1).await?;
        for _ in 0..4 {
            source.send("bulk", weft_sdk::event("large", vec![7; 900_000])).await?;
        }
        back_up(&source.client, &location).await?;

        let options = RestoreOptions::default();
        let is_empty =
            async || !target.topics().describe("payments").await.is_ok_and(|it| it.partitions[0].end_offset() > 0);
        tokio::select! {
            _ = restore(target, &location, &options) => panic!("the restore was not interrupted"),
            () = async { while is_empty().await {} } => {}
        }
        assert!(
            target.topics().list().await?.iter().any(|topic| topic.name == "payments" && topic.dedup_window_ms > 0)
        );
        sleep(ms(15_000)).await;
        restore(target, &location, &options).await?;
        assert!(target.publish("payments", vec![payment], weft_sdk::Ack::Committed).await?.remove(0)?.duplicate);
        Ok(())
    });
}
