//! Outputs while limits and quotas change.

use std::sync::Arc;

use tokio::time::sleep;
use weft_sdk::{Ack, Client, Error, GroupSettings, Quota, StartAt, event, output};
use weft_sim::plan::Plan;
use weft_sim::workload::pipeline::stages::{ACK_DEADLINE_MS, AUDIT, GROUP, Stage};
use weft_sim::workload::pipeline::{Processor, start};
use weft_sim::workload::{Phase, WorkloadContext};

use super::{outputs_stored, read_all};
use crate::dead_letters::{connect, eventually};
use crate::scenarios::{ms, run_scenario};

const ORDERS: &str = "orders";
const INVOICES: &str = "invoices";
const EVENTS: usize = 40;

/// Creates a group that dead-letters an event at its first failure.
async fn prepare(shared: &WorkloadContext) -> Result<Client, Error> {
    let client = connect(shared).await;
    for topic in [ORDERS, INVOICES, AUDIT] {
        client.topics().create(topic, 1).await?;
    }
    let settings =
        GroupSettings { ack_deadline_ms: Some(ACK_DEADLINE_MS), max_deliveries: Some(1), ..GroupSettings::default() };
    client.groups().create(ORDERS, GROUP, StartAt::Earliest, settings).await?;
    let events = (0..EVENTS).map(|number| event(format!("{number:0200}"), "order")).collect();
    client.publish(ORDERS, events, Ack::Committed).await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    shared.phase.send_replace(Phase::Storm);
    Ok(client)
}

async fn handle_under(shared: WorkloadContext, quota: Quota) -> turmoil::Result {
    let client = prepare(&shared).await?;
    client.access().set_quota(quota).await?;
    // Storage use is measured every 5 s.
    sleep(ms(6_000)).await;
    let history = shared.history.clone();
    let stage = Stage { source: ORDERS.into(), destination: INVOICES.into(), history, attempts: Arc::default() };
    start(&shared, &client, stage, Processor::Webhook).await?;
    sleep(ms(3_000)).await;
    assert!(read_all(&client, INVOICES).await.len() < EVENTS, "the quota has no effect");

    client.access().set_quota(Quota { stored_bytes_max: 1 << 30, ..Quota::default() }).await?;
    eventually("every order has an invoice", async || {
        (read_all(&client, INVOICES).await.len() == EVENTS).then_some(())
    })
    .await;
    Ok(())
}

#[test]
fn a_storage_quota_uses_no_deliveries_of_a_handler() {
    run_scenario(Plan::calm(731), |shared| handle_under(shared, Quota { stored_bytes_max: 100, ..Quota::default() }));
}

#[test]
fn a_rate_quota_uses_no_deliveries_of_a_handler() {
    run_scenario(Plan::calm(732), |shared| {
        handle_under(shared, Quota { publish_bytes_per_second: 2_000, ..Quota::default() })
    });
}

#[test]
fn a_lower_size_limit_does_not_block_accepted_outputs() {
    run_scenario(Plan::calm(733), |shared| async move {
        let client = prepare(&shared).await?;
        // The rate quota delays the output after its size is checked, and the limit changes meanwhile.
        client.access().set_quota(Quota { publish_bytes_per_second: 4_000, ..Quota::default() }).await?;
        let mut consumer = client.subscriber(ORDERS).group("large").await?;
        let mut acks = Vec::new();
        for _ in 0..2 {
            let order = consumer.next().await?;
            let invoice = output(INVOICES, event("k", vec![0; 6_000]));
            acks.push(tokio::spawn(async move { order.handle.ack_and_publish_confirmed([invoice]).await }));
        }
        sleep(ms(200)).await;
        client.topics().event_bytes_max(INVOICES, 1 << 10).await?;
        assert!(!acks[1].is_finished(), "the outputs were not delayed");

        let mut confirmed = 0;
        for ack in acks {
            confirmed += usize::from(ack.await?.is_ok());
        }
        outputs_stored(&client, ORDERS).await;
        assert!(confirmed > 0);
        assert_eq!(read_all(&client, INVOICES).await.len(), confirmed);
        Ok(())
    });
}
