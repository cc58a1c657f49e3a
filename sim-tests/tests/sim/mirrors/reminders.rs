//! Delayed events keep their IDs through backups and switches, also while they are being replaced.

use tokio::time::sleep;
use weft_backup::BackupLocation;

use super::*;
use crate::backups::{back_up, restore};

const TOPIC: &str = "reminders";
const IDS: [&str; 4] = ["a", "b", "c", "d"];
const HOUR_MS: i64 = 3_600_000;

fn reminder(id: &str, text: &str, delay_ms: i64) -> Event {
    let event = Event { id: id.into(), deliver_at_ms: now_ms() + delay_ms, ..weft_sdk::event("", text.to_owned()) };
    weft_sdk::replacing(event)
}

async fn waiting_ids(client: &Client) -> Vec<String> {
    let page = client.schedules().delayed(TOPIC, "").await.expect("the topic exists");
    let mut ids: Vec<String> = page.events.into_iter().map(|event| event.id).collect();
    ids.sort();
    ids
}

async fn create_reminders(source: &Site) -> turmoil::Result {
    source.client.topics().create(TOPIC, 2).await?;
    source.client.topics().dedup_window(TOPIC, ms(1_000)).await?;
    for id in IDS {
        source.send(TOPIC, reminder(id, "first", HOUR_MS)).await?;
    }
    Ok(())
}

#[test]
fn a_backup_has_each_event_that_is_replaced_meanwhile() {
    run(2061, 1, |sites| async move {
        let source = &sites.source;
        create_reminders(source).await?;
        let replace = async {
            for id in IDS.iter().cycle() {
                source.send(TOPIC, reminder(id, "later", HOUR_MS)).await.expect("the cluster is healthy");
            }
        };
        let copy = async {
            let mut backups = Vec::new();
            for number in 0..3 {
                let location = BackupLocation::in_memory();
                let id = back_up(&source.client, &location).await.expect("a backup").head.id;
                backups.push((number, location, id));
            }
            for (number, location, id) in backups {
                let copy = restore(&source.client, &location, &id, number).await;
                assert_eq!(waiting_ids(&copy).await, IDS);
            }
        };
        tokio::select! {
            biased;
            () = copy => Ok(()),
            () = replace => unreachable!("it cycles"),
        }
    });
}

#[test]
fn a_cancellation_finds_the_events_from_before_the_topic_tracked_ids() {
    run(2063, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create(TOPIC, 2).await?;
        for id in IDS {
            let early = Event { headers: Default::default(), ..reminder(id, "early", HOUR_MS) };
            source.send(TOPIC, early).await?;
        }
        assert!(source.client.schedules().cancel_id(TOPIC, "", "a").await?);

        source.client.topics().dedup_window(TOPIC, ms(1_000)).await?;
        sleep(ms(1_000)).await;
        source.send(TOPIC, reminder("b", "late", HOUR_MS)).await?;
        assert!(source.client.schedules().cancel_id(TOPIC, "", "b").await?);
        assert_eq!(waiting_ids(&source.client).await, ["c", "d"]);
        Ok(())
    });
}

#[test]
fn ids_survive_a_switch() {
    run(2062, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        create_reminders(source).await?;
        sites.copy().await;
        sites.switch().await?;

        assert!(standby.client.schedules().cancel_id(TOPIC, "", "a").await?);
        assert!(!standby.client.schedules().cancel_id(TOPIC, "", "a").await?);
        standby.send(TOPIC, reminder("b", "sooner", 500)).await?;
        sleep(ms(2_000)).await;
        assert_eq!(waiting_ids(&standby.client).await, ["c", "d"]);
        assert_eq!(standby.values(TOPIC).await, ["sooner"]);
        Ok(())
    });
}
