//! A restore of a topic whose producers keep retrying.

use tokio::time::sleep;
use weft_backup::{BackupLocation, RestoreOptions};

use super::restore;
use crate::backups::back_up;
use crate::mirrors::run;
use crate::scenarios::ms;

#[test]
fn new_events_follow_the_restored_ones() {
    run(2102, 1, |sites| async move {
        let (source, target) = (&sites.source, &sites.standby);
        let location = BackupLocation::in_memory();
        // The topic comes last, so the producer has time to find it before its events are restored.
        for topic in ["bulk", "orders"] {
            source.client.topics().create(topic, 1).await?;
        }
        source.send("bulk", weft_sdk::event("large", vec![7; 900_000])).await?;
        source.publish("orders", "old").await?;
        back_up(&source.client, &location).await?;

        let producer = async {
            for _ in 0..10_000 {
                if target.publish("orders", "new").await.is_ok() {
                    break;
                }
                sleep(ms(1)).await;
            }
        };
        let options = RestoreOptions::default();
        let (restored, ()) = tokio::join!(restore(&target.client, &location, &options), producer);
        assert_eq!(restored?.events, 2);
        assert_eq!(target.values("orders").await, ["old", "new"]);
        Ok(())
    });
}
