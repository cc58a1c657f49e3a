//! Consumers that keep a total per key in a compacted topic.

use bytes::Bytes;
use tokio::time::sleep;
use weft_sdk::{Ack, Client, Delivery, Error, GroupSettings, Retention, StartAt, event, output};
use weft_sim::workload::Phase;

use super::outputs_stored;
use super::pipeline::failovers;
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, run_scenario, seeds};

const CLICKS: &str = "clicks";
const TOTALS: &str = "totals";
const GROUP: &str = "counter";
const KEYS: u64 = 12;
const CLICKS_PER_KEY: u64 = 40;

async fn total(client: &Client, key: Bytes) -> Result<u64, Error> {
    let entry = client.key_value(TOTALS).get(key).await?;
    Ok(entry.map_or(0, |entry| String::from_utf8_lossy(&entry.event.data).parse().expect("a number")))
}

async fn count(client: Client, click: Delivery) -> Result<(), Error> {
    let next = total(&client, click.event.key.clone()).await? + 1;
    click.handle.ack_and_publish_confirmed([output(TOTALS, event(click.event.key, next.to_string()))]).await
}

async fn consume(client: Client) {
    loop {
        if let Ok(mut consumer) = client.subscriber(CLICKS).group(GROUP).await {
            while let Ok(click) = consumer.next().await {
                tokio::spawn(count(client.clone(), click));
            }
        }
        sleep(ms(100)).await;
    }
}

#[test]
fn totals_are_exact_through_failovers() {
    for seed in seeds([721, 722, 723]) {
        run_scenario(failovers(seed), |shared| async move {
            let client = connect(&shared).await;
            client.topics().create(CLICKS, 3).await?;
            let compacted = Retention { compacted: Some(true), ..Retention::default() };
            client.topics().create_kept(TOTALS, 4, 0, ms(0), compacted).await?;
            let settings = GroupSettings { ack_deadline_ms: Some(1_000), ..GroupSettings::default() };
            client.groups().create(CLICKS, GROUP, StartAt::Earliest, settings).await?;
            let clicks = (0..KEYS * CLICKS_PER_KEY).map(|number| event(format!("k{}", number % KEYS), "")).collect();
            client.publish(CLICKS, clicks, Ack::Committed).await?.into_iter().collect::<Result<Vec<_>, _>>()?;

            shared.phase.send_replace(Phase::Storm);
            sleep(ms(500)).await;
            for node in [1, 2] {
                tokio::spawn(consume(shared.connect_with_retry(node).await));
            }
            sleep(ms(11_000)).await;
            let is_drained = async || {
                let cursors = client.groups().describe(CLICKS, GROUP).await.ok()?.cursors;
                (cursors.len() == 3 && cursors.iter().all(|cursor| cursor.lag == 0)).then_some(())
            };
            eventually("all clicks are acked", is_drained).await;
            outputs_stored(&client, CLICKS).await;

            for key in 0..KEYS {
                assert_eq!(total(&client, format!("k{key}").into()).await?, CLICKS_PER_KEY, "key {key}");
            }
            Ok(())
        });
    }
}
