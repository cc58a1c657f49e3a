//! A mirror that starts on existing data.

use weft_sdk::{Event, event};
use weft_sim::workload::queries::eventually;

use super::{now_ms, run};

#[test]
fn copies_a_backlog_of_single_events() {
    run(2061, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create("orders", 1).await?;
        for number in 0..1_200 {
            source.send("orders", event("", format!("{number:01000}"))).await?;
        }

        sites.switch().await?;
        assert!(sites.standby.events("orders").await == source.events("orders").await);
        Ok(())
    });
}

#[test]
fn copies_the_largest_events_and_large_delayed_ones() {
    const EVENT_BYTES_MAX: usize = 8 << 20;
    run(2062, 1, |sites| async move {
        let source = &sites.source;
        source.client.topics().create_sized("scans", 1, EVENT_BYTES_MAX as u32).await?;
        for bytes in [1, (1 << 20) - 100, EVENT_BYTES_MAX - 100, 1] {
            source.send("scans", event("", vec![7; bytes])).await?;
        }
        source.send("scans", Event { deliver_at_ms: now_ms() + 3_600_000, ..event("", vec![8; 2 << 20]) }).await?;

        sites.switch().await?;
        assert!(sites.standby.events("scans").await == source.events("scans").await);
        let delayed = async || sites.standby.client.topics().describe("scans").await.ok()?.partitions[0].delayed;
        assert_eq!(eventually("the leader responds", delayed).await, 1);
        Ok(())
    });
}
