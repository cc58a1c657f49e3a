//! The list of running and retrying events, and an operator's actions on them, across changes of leader.

use std::time::Duration;

use tokio::time::timeout;
use weft_sdk::{
    Ack, Client, Consumer, Delivery, FailingEvent, GroupSettings, ListPendingEventsRequest, PendingEvent, Retention,
    StartAt, event,
};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::queries::{connect, create_topic, eventually};
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, plan, run_scenario, seeds, transfer_leadership};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
/// A backoff that outlasts each scenario.
const HOUR: Duration = Duration::from_secs(3_600);

/// Creates the topic and the group, and publishes one event for each key.
async fn prepare(shared: &WorkloadContext, partitions: u32, keys: &[&str]) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, TOPIC, partitions, Retention::default()).await;
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, GroupSettings::default()).await?;
    transfer_leadership(&client, TOPIC, "n1").await;
    for key in keys {
        client.publish(TOPIC, vec![event((*key).to_owned(), "tea")], Ack::Committed).await?.remove(0)?;
    }
    // Its requests pass through another node than the leader.
    Ok(shared.connect_pinned(2).await)
}

async fn join(client: &Client) -> turmoil::Result<Consumer> {
    Ok(client.subscriber(TOPIC).name("worker-1").auto_extend(HOUR).group(GROUP).await?)
}

async fn next(consumer: &mut Consumer) -> turmoil::Result<Delivery> {
    Ok(timeout(ms(15_000), consumer.next()).await??)
}

/// Reads the list in pages of two events. Returns `None` unless every partition responds.
async fn list(client: &Client, failed_only: bool) -> Option<Vec<PendingEvent>> {
    let mut request = ListPendingEventsRequest {
        topic: TOPIC.into(),
        group: GROUP.into(),
        failed_only,
        page_size: 2,
        ..ListPendingEventsRequest::default()
    };
    let mut events = Vec::new();
    loop {
        let page = client.groups().pending(request.clone()).await.ok()?;
        if !page.unavailable_partitions.is_empty() {
            return None;
        }
        assert!(page.events.len() <= 2, "{page:?}");
        events.extend(page.events);
        if page.next_page_token.is_empty() {
            return Some(events);
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns the key, the attempt, and then the holder or the last error.
fn summary(event: &PendingEvent) -> String {
    let detail = event.holder.as_ref().map_or(&event.last_error, |holder| &holder.name);
    format!("{}#{} {detail}", String::from_utf8_lossy(&event.key), event.attempts).trim_end().to_owned()
}

async fn until_listed(client: &Client, expected: &[&str]) {
    let is_listed = async || {
        let listed: Vec<String> = list(client, false).await?.iter().map(summary).collect();
        (listed == expected).then_some(())
    };
    eventually(&format!("the list is {expected:?}"), is_listed).await;
}

/// Waits for the only dead letter, and returns its offset, failures and reason.
async fn dead_letter(client: &Client) -> (u64, u32, String) {
    let only = async || {
        let parked = client.groups().parked(TOPIC, GROUP, "").await.ok()?;
        assert!(parked.events.len() <= 1, "an event was parked twice");
        parked.events.first().map(|event| (event.offset, event.failures, event.reason.clone()))
    };
    eventually("the dead letter is listed", only).await
}

async fn planned_transfer(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, 1, &["a", "b", "c", "d", "a"]).await?;
    shared.phase.send_replace(Phase::Storm);
    let groups = client.groups();
    let mut consumer = join(&client).await?;
    for _ in 0..3 {
        next(&mut consumer).await?.handle.nack_because(HOUR, "no card");
    }
    let running = next(&mut consumer).await?;
    until_listed(&client, &["a#1 no card", "b#1 no card", "c#1 no card", "d#1 worker-1"]).await;
    assert_eq!(list(&client, true).await.map(|events| events.len()), Some(3));

    assert_eq!(groups.park(TOPIC, GROUP, &[(0, 1, 1), (0, 4, 4)]).await?, 1, "offset 4 was never delivered");
    assert_eq!(dead_letter(&client).await, (1, 1, "an operator dead-lettered it; last error: no card".to_owned()));

    transfer_leadership(&client, TOPIC, "n2").await;
    until_listed(&client, &["a#1", "c#1", "d#1 worker-1"]).await;
    assert_eq!(groups.skip(TOPIC, GROUP, &[(0, 2, 2)]).await?, 1);
    assert_eq!(groups.retry_now(TOPIC, GROUP, &[(0, 0, 4)]).await?, 1);
    for expected in [(0, 2), (4, 1)] {
        let delivery = next(&mut consumer).await?;
        assert_eq!((delivery.offset, delivery.attempt), expected);
        delivery.handle.ack_confirmed().await?;
    }
    running.handle.ack_confirmed().await?;
    until_listed(&client, &[]).await;
    assert_eq!(groups.describe(TOPIC, GROUP).await?.cursors[0].lag, 0);
    Ok(())
}

#[test]
fn pending_events_are_listed_and_settled_across_a_transfer() {
    for seed in seeds([4401, 4402]) {
        run_scenario(Plan::calm(seed), planned_transfer);
    }
}

async fn crashed_leader(shared: WorkloadContext) -> turmoil::Result {
    let client = prepare(&shared, 1, &["a", "b", "c"]).await?;
    let groups = client.groups();
    let mut consumer = join(&client).await?;
    for _ in 0..7 {
        let delivery = next(&mut consumer).await?;
        let delay = if delivery.offset == 0 && delivery.attempt < 5 { ms(10) } else { HOUR };
        delivery.handle.nack_because(delay, "no card");
    }
    consumer.close().await?;
    until_listed(&client, &["a#5 no card", "b#1 no card", "c#1 no card"]).await;
    assert_eq!(groups.retry_now(TOPIC, GROUP, &[(0, 1, 1)]).await?, 1, "it needs no consumer");

    shared.phase.send_replace(Phase::Storm);
    until_listed(&client, &["a#5", "b#1", "c#1"]).await;
    let failing = groups.describe(TOPIC, GROUP).await?.failing;
    assert_eq!(failing, Some(FailingEvent { partition: 0, offset: 0, failures: 5 }));
    assert_eq!(groups.park(TOPIC, GROUP, &[(0, 0, 0)]).await?, 1);
    assert_eq!(dead_letter(&client).await, (0, 5, "an operator dead-lettered it".to_owned()));
    assert_eq!(groups.describe(TOPIC, GROUP).await?.failing, None);

    let mut consumer = join(&client).await?;
    let retried = next(&mut consumer).await?;
    assert_eq!((retried.offset, retried.attempt), (1, 2), "the end of the backoff was committed");
    retried.handle.ack_confirmed().await?;
    assert!(timeout(ms(3_000), consumer.next()).await.is_err(), "offset 2 keeps its backoff");
    until_listed(&client, &["c#1"]).await;
    Ok(())
}

#[test]
fn failures_and_actions_outlast_a_crash_of_the_leader() {
    for seed in seeds([4403, 4404]) {
        run_scenario(plan(seed, ms(30_000), vec![(ms(0), Fault::Kill { node: 0, away: ms(20_000) })]), crashed_leader);
    }
}

async fn many_partitions(shared: WorkloadContext) -> turmoil::Result {
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let client = prepare(&shared, 4, &keys).await?;
    shared.phase.send_replace(Phase::Storm);
    let mut consumer = join(&client).await?;
    let mut failed = Vec::new();
    for _ in keys {
        let delivery = next(&mut consumer).await?;
        failed.push((delivery.partition, delivery.offset));
        delivery.handle.nack(HOUR);
    }
    failed.sort_unstable();

    let all = async || list(&client, true).await.filter(|events| events.len() >= keys.len());
    let listed = eventually("all failures are listed", all).await;
    assert_eq!(Vec::from_iter(listed.iter().map(|event| (event.partition, event.offset))), failed);
    Ok(())
}

#[test]
fn pages_list_each_event_of_each_partition_once() {
    run_scenario(Plan::calm(4405), many_partitions);
}
