//! Wall clocks that jump, and are corrected.

use std::time::Duration;

use tokio::time::sleep;
use weft_proto::v1::schedule::When;
use weft_sdk::{Ack, Client, Event, Retention, Schedule};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::queries::{connect, create_topic, eventually, read_all};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario};

const DAY_MS: i64 = 24 * 3_600_000;

/// The clocks of `nodes` are two days ahead for `lasts`.
fn jumping(seed: u64, nodes: &[usize], lasts: Duration) -> Plan {
    let shift = |at, by_ms| nodes.iter().map(move |&node| (at, Fault::Clock { node, by_ms }));
    let faults = shift(ms(0), 2 * DAY_MS).chain(shift(lasts, -2 * DAY_MS)).collect();
    Plan { shards: 1, ..plan(seed, ms(120_000), faults) }
}

async fn publish(client: &Client, topic: &str, event: Event) -> turmoil::Result {
    client.publish(topic, vec![event], Ack::Committed).await?.remove(0)?;
    Ok(())
}

/// Stores an event that must be kept for a day, and starts the faults.
async fn begin(shared: &WorkloadContext) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, "kept", 1, Retention { age_ms: Some(DAY_MS as u64), ..Retention::default() }).await;
    create_topic(&client, "locks", 1, Retention { compacted: Some(true), ..Retention::default() }).await;
    create_topic(&client, "reminders", 1, Retention::default()).await;
    publish(&client, "kept", weft_sdk::event("", "before")).await?;
    shared.phase.send_replace(Phase::Storm);
    Ok(client)
}

/// Stores a second event, and checks that the jump is reported.
async fn write_during_jump(client: &Client) -> turmoil::Result {
    publish(client, "kept", weft_sdk::event("", "during")).await?;
    let status = client.cluster().status().await?;
    assert!(!status.healthy && status.problems.concat().contains("has jumped 172800 s ahead"), "{status:?}");
    Ok(())
}

async fn expect_correct_time_limits(client: &Client) -> turmoil::Result {
    eventually("the cluster is healthy", async || client.cluster().status().await.ok().filter(|it| it.healthy)).await;
    let deliver_at_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64 + DAY_MS;
    publish(client, "reminders", Event { deliver_at_ms, ..weft_sdk::event("", "in a day") }).await?;
    let locks = client.key_value("locks");
    locks.with_ttl(ms(2_000)).create("leader", "crashed").await?;
    sleep(ms(6_000)).await;

    assert!(read_all(client, "reminders").await.is_empty(), "the delayed event waits");
    assert!(locks.get("leader").await?.is_none(), "the lock has expired");
    assert_eq!(read_all(client, "kept").await.len(), 2);
    Ok(())
}

#[test]
fn a_short_jump_of_all_clocks_has_no_effect() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = begin(&shared).await?;
        sleep(ms(3_000)).await;
        write_during_jump(&client).await?;
        expect_correct_time_limits(&client).await
    }
    run_scenario(jumping(7711, &[0, 1, 2], ms(6_000)), client);
}

#[test]
fn a_lasting_jump_moves_delays_but_deletes_no_event() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = begin(&shared).await?;
        let deliver_at_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64 + DAY_MS;
        publish(&client, "reminders", Event { deliver_at_ms, ..weft_sdk::event("", "in a day") }).await?;
        sleep(ms(45_000)).await;
        write_during_jump(&client).await?;
        sleep(ms(6_000)).await;

        assert_eq!(read_all(&client, "reminders").await.len(), 1);
        assert_eq!(read_all(&client, "kept").await.len(), 2);
        Ok(())
    }
    run_scenario(jumping(7712, &[0, 1, 2], ms(100_000)), client);
}

#[test]
fn time_limits_follow_clocks_that_are_corrected_late() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = begin(&shared).await?;
        let schedule = async |name: &str| {
            create_topic(&client, name, 1, Retention::default()).await;
            let when = Some(When::EveryMs(10_000));
            client
                .schedules()
                .create(Schedule { name: name.into(), topic: name.into(), when, ..Schedule::default() })
                .await
        };
        schedule("earlier").await?;
        sleep(ms(40_000)).await;
        write_during_jump(&client).await?;
        schedule("meanwhile").await?;
        expect_correct_time_limits(&client).await?;

        let ticks = async || [read_all(&client, "earlier").await.len(), read_all(&client, "meanwhile").await.len()];
        let before = ticks().await;
        sleep(ms(11_000)).await;
        let after = ticks().await;
        assert!(after[0] > before[0] && after[1] > before[1], "{before:?} {after:?}");
        Ok(())
    }
    for (seed, nodes) in [(7713, &[0, 1, 2][..]), (7714, &[1, 2][..])] {
        run_scenario(jumping(seed, nodes, ms(45_000)), client);
    }
}

/// Events that were stored meanwhile would otherwise be two days old after the correction.
#[test]
fn log_time_does_not_follow_clocks_that_jump_back() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = begin(&shared).await?;
        sleep(ms(40_000)).await;
        create_topic(&client, "new", 1, Retention { age_ms: Some(DAY_MS as u64), ..Retention::default() }).await;
        publish(&client, "new", weft_sdk::event("", "during")).await?;
        sleep(ms(18_000)).await;
        assert_eq!(read_all(&client, "new").await.len(), 1);
        Ok(())
    }
    let shift = |at, by_ms| (0..3).map(move |node| (at, Fault::Clock { node, by_ms }));
    let faults = shift(ms(0), -2 * DAY_MS).chain(shift(ms(45_000), 2 * DAY_MS)).collect();
    run_scenario(Plan { shards: 1, ..plan(7715, ms(120_000), faults) }, client);
}
