//! Backups and restores that involve two clusters.

mod live_producers;
mod rehearsals;
mod targets;
mod until;

use std::sync::Arc;

use tokio::time::sleep;
use weft_backup::mirror::{self, PromoteOptions};
use weft_backup::{BackupLocation, Error, RestoreOptions, RestoreReport};
use weft_proto::v1::ConfigureTopicRequest;
use weft_sdk::{Client, ErrorCode, Retention};
use weft_sim::workload::queries::create_topic;

use super::{NAME, Sites, SourceProtocol, now_ms, plan, run, run_plan, spawn_mirror};
use crate::backups::back_up;
use crate::scenarios::ms;

async fn restore(client: &Client, location: &BackupLocation, options: &RestoreOptions) -> Result<RestoreReport, Error> {
    Box::pin(weft_backup::restore(client, location, options, Arc::new(|_| ()))).await
}

#[test]
fn only_a_full_backup_is_recorded_in_the_status() {
    run(2093, 1, |sites| async move {
        let client = &sites.source.client;
        let location = BackupLocation::in_memory();
        client.topics().create("orders", 1).await?;
        let selected = weft_backup::BackupOptions { topics: vec!["orders".into()], ..Default::default() };
        Box::pin(weft_backup::create(client, &location, &selected, Arc::new(|_| ()), Arc::new(|_| ()))).await?;
        assert_eq!(client.cluster().status().await?.last_backup_ms, 0);

        let began_ms = now_ms();
        back_up(client, &location).await?;
        let recorded_ms = client.cluster().status().await?.last_backup_ms;
        assert!((began_ms..=now_ms()).contains(&recorded_ms), "{recorded_ms}");
        Ok(())
    });
}

#[test]
fn a_backup_of_a_standby_warns_until_its_promotion() {
    run(2091, 1, |sites| async move {
        let location = BackupLocation::in_memory();
        sites.source.client.topics().create("orders", 1).await?;
        sites.copy().await;
        let report = back_up(&sites.standby.client, &location).await?;
        assert!(report.is_incomplete && report.warnings.concat().contains("lacks the groups"), "{report:?}");

        sites.switch().await?;
        let report = back_up(&sites.standby.client, &location).await?;
        assert!(!report.is_incomplete && report.warnings.is_empty(), "{report:?}");
        Ok(())
    });
}

#[test]
fn copies_of_a_retired_cluster_do_not_look_current() {
    run_plan(plan(2101, 1, 2), |sites| async move {
        let (retired, other) = (&sites.source.client, &sites.others[0]);
        let location = BackupLocation::in_memory();
        retired.topics().create("orders", 1).await?;
        sites.source.publish("orders", "first").await?;
        let second_mirror = spawn_mirror(other.client.clone(), sites.weft_source());
        sites.switch().await?;
        let successor = format!("{:016x}", sites.standby.client.cluster().status().await?.cluster_id);

        sleep(ms(10_000)).await;
        let mirror = other.client.cluster().status().await?.mirrors.remove(0);
        assert!(mirror.lag_ms > 9_000 && mirror.problem.contains(&successor), "{mirror:?}");
        second_mirror.abort();
        let takeover = PromoteOptions { fence: true, ..PromoteOptions::default() };
        let error = mirror::promote(&other.client, NAME, takeover).await.expect_err("the successor is writable");
        assert!(error.to_string().contains(&successor), "{error}");

        let report = back_up(retired, &location).await?;
        assert!(report.is_incomplete && report.head.successor.as_ref() == Some(&successor), "{report:?}");
        assert_eq!(retired.cluster().status().await?.last_backup_ms, 0);
        let copy = RestoreOptions { prefix: "old.".into(), ..RestoreOptions::default() };
        let error = restore(&other.client, &location, &copy).await.expect_err("it is stale");
        assert!(error.to_string().contains(&successor), "{error}");
        restore(&other.client, &location, &RestoreOptions { backup: Some(report.head.id), ..copy }).await?;
        assert_eq!(other.values("old.orders").await, ["first"]);
        Ok(())
    });
}

#[test]
fn a_restore_does_not_choose_between_the_backups_of_several_clusters() {
    run(2092, 1, |sites| async move {
        let location = BackupLocation::in_memory();
        let mut ids = Vec::new();
        for (site, topic) in [(&sites.source, "orders"), (&sites.standby, "audit")] {
            site.client.topics().create(topic, 1).await?;
            site.publish(topic, "first").await?;
            ids.push(back_up(&site.client, &location).await?.head.id);
        }

        let into_the_older = restore(&sites.source.client, &location, &RestoreOptions::default()).await;
        assert!(into_the_older.is_err_and(|error| error.to_string().contains("choose one with --backup")));

        let restore = async |backup| {
            let options = RestoreOptions { backup, allows_own_topics: true, ..RestoreOptions::default() };
            restore(&sites.standby.client, &location, &options).await
        };
        let error = restore(None).await.expect_err("the choice is not clear");
        assert!(error.to_string().contains(&ids[0]), "{error}");
        restore(Some(ids[0].clone())).await?;
        assert_eq!(sites.standby.values("orders").await, ["first"]);
        Ok(())
    });
}

#[test]
fn records_above_the_limit_survive_a_migration_from_kafka_and_a_restore() {
    run_plan(plan(2094, 1, 2), |sites| async move {
        let sites = Sites { protocol: SourceProtocol::Kafka, ..sites };
        let replacement = &sites.others[0];
        let large = "x".repeat(20_000);
        let publish = async |site: &super::Site| site.send("documents", weft_sdk::event("", large.clone())).await;
        sites.source.client.topics().create("documents", 1).await?;
        publish(&sites.source).await?;
        let lowered =
            ConfigureTopicRequest { name: "documents".into(), event_bytes_max: Some(2_000), ..Default::default() };
        sites.source.client.topics().change(lowered).await?;
        sites.switch().await?;

        let location = BackupLocation::in_memory();
        back_up(&sites.standby.client, &location).await?;
        restore(&replacement.client, &location, &RestoreOptions::default()).await?;
        assert_eq!(replacement.values("documents").await, [large.as_str()]);
        assert_eq!(publish(replacement).await.map(drop).map_err(|error| error.code()), Err(ErrorCode::TooLarge));
        Ok(())
    });
}

#[test]
fn retention_deletes_restored_events_only_if_the_operator_chooses_that() {
    run(2103, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        let retention = Retention { age_ms: Some(5_000), compacted: Some(true), ..Retention::default() };
        create_topic(&source.client, "logs", 1, retention).await;
        source.publish("logs", "old").await?;
        back_up(&source.client, &location).await?;
        sleep(ms(6_000)).await;

        let error = restore(&target.client, &location, &RestoreOptions::default()).await.expect_err("it has expired");
        assert!(error.to_string().contains("--no-retention"), "{error}");
        assert_eq!(target.client.topics().list().await?, []);

        for options in [
            RestoreOptions { apply_retention: true, ..RestoreOptions::default() },
            RestoreOptions { prefix: "copy.".into(), ..RestoreOptions::default() },
        ] {
            restore(&target.client, &location, &options).await?;
        }
        sleep(ms(3_000)).await;
        assert_eq!(target.values("logs").await, [""], "retention leaves only the key's tombstone");
        assert_eq!(target.values("copy.logs").await, ["old"]);
        let copy = target.client.topics().describe("copy.logs").await?.topic.unwrap_or_default();
        assert!(copy.retention.unwrap_or_default().compacted());
        Ok(())
    });
}
