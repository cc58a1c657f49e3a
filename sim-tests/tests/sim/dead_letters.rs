//! Dead letters: destinations that reject them, retries, and consumers that crash.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_sdk::{Client, Connector, Consumer, Event, GroupSettings, ParkedEvent, Retention, StartAt};
use weft_sim::plan::{Fault, Plan};
pub(crate) use weft_sim::workload::queries::{connect, eventually};
use weft_sim::workload::{Phase, WorkloadContext, dial};

use super::scenarios::{ms, plan, run_scenario};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const TIMEOUT: Duration = ms(60_000);

async fn publish(client: &Client, topic: &str, events: impl IntoIterator<Item = Event>) -> turmoil::Result {
    let producer = client.producer(topic).timeout(TIMEOUT).open().await?;
    for event in events {
        producer.send(event).await?.await?;
    }
    Ok(())
}

async fn park(client: &Client, topic: &str, count: usize) -> turmoil::Result {
    let mut consumer = client.subscriber(topic).group(GROUP).await?;
    for _ in 0..count {
        timeout(TIMEOUT, consumer.next()).await??.handle.park("r".repeat(2_000));
    }
    Ok(consumer.close().await?)
}

async fn listed(client: &Client, topic: &str, count: usize) -> Vec<ParkedEvent> {
    let list = async || {
        let list = client.groups().parked(topic, GROUP, "").await.ok()?;
        (list.events.len() == count).then_some(list.events)
    };
    eventually(&format!("{count} events of {topic} are listed"), list).await
}

fn into_topic(name: &str) -> GroupSettings {
    GroupSettings { dead_letter_topic: Some(name.into()), ..GroupSettings::default() }
}

fn timed(key: &str, data: &str) -> Event {
    Event { time_ms: 1, ..weft_sdk::event(key.to_owned(), data.to_owned()) }
}

#[test]
fn the_list_has_a_filter_and_its_deleted_topic_is_recreated() {
    run_scenario(Plan::calm(615), |shared| async move {
        let client = connect(&shared).await;
        shared.phase.send_replace(Phase::Storm);
        client.topics().create(TOPIC, 1).await?;
        publish(&client, TOPIC, [timed("a", "1"), timed("b", "2")]).await?;
        park(&client, TOPIC, 2).await?;
        listed(&client, TOPIC, 2).await;
        assert_eq!(client.groups().parked(TOPIC, GROUP, "key = b").await?.events.len(), 1);

        client.topics().delete(&format!("{TOPIC}.{GROUP}.parked")).await?;
        publish(&client, TOPIC, [timed("c", "3")]).await?;
        park(&client, TOPIC, 1).await?;
        listed(&client, TOPIC, 1).await;
        Ok(())
    });
}

/// The group that tracks the list of `stuck` cannot be created while the dead-letter topic has its maximum number of groups.
#[test]
fn a_blocked_destination_is_reported_and_blocks_no_other() {
    run_scenario(Plan { shards: 1, ..plan(302, TIMEOUT, Vec::new()) }, |shared| async move {
        let client = connect(&shared).await;
        for topic in ["stuck", TOPIC, "failed"] {
            client.topics().create(topic, 1).await?;
        }
        client.groups().create("stuck", GROUP, StartAt::Earliest, into_topic("failed")).await?;
        let create = async |number| {
            let name = format!("g{number}");
            client.groups().create("failed", &name, StartAt::Earliest, GroupSettings::default()).await
        };
        let numbers: Vec<usize> = (0..weft_cluster_registry::registry::limits::GROUPS_PER_TOPIC_MAX).collect();
        for numbers in numbers.chunks(50) {
            futures::future::try_join_all(numbers.iter().copied().map(&create)).await?;
        }
        shared.phase.send_replace(Phase::Storm);

        for topic in ["stuck", TOPIC] {
            publish(&client, topic, [timed("a", "1")]).await?;
            park(&client, topic, 1).await?;
        }
        listed(&client, TOPIC, 1).await;
        for node in 0..shared.servers.len() {
            let client = shared.connect_with_retry(node).await;
            let is_reported = async || {
                let status = client.cluster().status().await.ok()?;
                let names_it = status.problems.iter().any(|problem| problem.contains("topic default/stuck"));
                (names_it && !status.healthy).then_some(())
            };
            eventually("the status names the blocked group", is_reported).await;
        }

        client.groups().delete("failed", "g0").await?;
        listed(&client, "stuck", 1).await;
        connect(&shared).await;
        Ok(())
    });
}

/// Retries the only dead letter, and returns the next delivery.
async fn retry(client: &Client) -> Result<(Consumer, weft_sdk::Delivery), Box<dyn std::error::Error>> {
    listed(client, TOPIC, 1).await;
    let left = client.groups().parked(TOPIC, GROUP, "").await?.retry().await?;
    assert!(left.is_empty(), "it was not retried");
    listed(client, TOPIC, 0).await;
    let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
    let delivery = timeout(TIMEOUT, consumer.next()).await??;
    Ok((consumer, delivery))
}

#[test]
fn a_retry_delivers_the_copy_if_another_event_has_its_offset() {
    run_scenario(plan(303, TIMEOUT, Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        shared.phase.send_replace(Phase::Storm);
        publish(&client, TOPIC, [timed("a", "poison")]).await?;
        park(&client, TOPIC, 1).await?;
        listed(&client, TOPIC, 1).await;

        client.topics().delete(TOPIC).await?;
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        publish(&client, TOPIC, [timed("a", "innocent")]).await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        consumer.next().await?.handle.ack();
        consumer.close().await?;

        let (consumer, delivery) = retry(&client).await?;
        assert_eq!(delivery.event, timed("a", "poison"));
        delivery.handle.ack_confirmed().await?;
        Ok(consumer.close().await?)
    });
}

#[test]
fn a_retried_copy_survives_a_failover_and_can_be_parked_again() {
    let restart = Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) };
    run_scenario(plan(304, TIMEOUT, vec![(ms(0), restart)]), |shared| async move {
        let client = connect(&shared).await;
        let retention = Retention { acked: Some(true), ..Retention::default() };
        client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, retention).await?;
        publish(&client, TOPIC, [timed("a", "poison")]).await?;
        park(&client, TOPIC, 1).await?;
        let is_trimmed = async || {
            let topic = client.topics().describe(TOPIC).await.ok()?;
            (topic.partitions[0].start_offset() == 1).then_some(())
        };
        eventually("the original is deleted", is_trimmed).await;

        let (consumer, delivery) = retry(&client).await?;
        delivery.handle.park("still failing");
        consumer.close().await?;
        let again = listed(&client, TOPIC, 1).await.remove(0);
        assert_eq!((again.offset, again.reason.as_str()), (0, "still failing"));

        let (consumer, _unacked) = retry(&client).await?;
        consumer.close().await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(1_000)).await;
        let client = connect(&shared).await;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let delivery = timeout(TIMEOUT, consumer.next()).await??;
        assert_eq!(delivery.event, timed("a", "poison"));
        delivery.handle.ack_confirmed().await?;
        assert_eq!(client.groups().describe(TOPIC, GROUP).await?.cursors[0].retrying, 0);
        Ok(())
    });
}

/// Returns a client whose connections break abruptly when `crash` is cancelled.
async fn mortal_client(shared: &WorkloadContext, crash: &CancellationToken) -> Result<Client, weft_sdk::Error> {
    let crash = crash.clone();
    let connector = Connector::new(move |address: String| {
        let crash = crash.clone();
        async move {
            let mut socket = dial(address).await?;
            let (near, mut far) = tokio::io::duplex(64 << 10);
            tokio::spawn(async move {
                crash.run_until_cancelled(tokio::io::copy_bidirectional(&mut socket, &mut far)).await;
            });
            Ok(near)
        }
    });
    Client::builder().servers(shared.servers.clone()).connector(connector).seed(1).connect().await
}

/// Consumes events of several shards in order, and crashes at the poison event. Returns how often it crashed.
async fn crash_at_poison(shared: &WorkloadContext, max_deliveries: u32) -> Result<u32, Box<dyn std::error::Error>> {
    const GOOD: usize = 20;
    let client = connect(shared).await;
    client.topics().create(TOPIC, 6).await?;
    let settings = GroupSettings { max_deliveries: Some(max_deliveries), ..GroupSettings::default() };
    client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
    let good = (0..GOOD).map(|number| timed(&format!("k{number}"), "good"));
    publish(&client, TOPIC, [timed("p", "poison")].into_iter().chain(good)).await?;

    let mut handled = BTreeMap::new();
    let mut crashes = 0;
    let began = Instant::now();
    loop {
        let is_done = |group: weft_sdk::GroupDescription| {
            group.cursors.len() == 6 && group.cursors.iter().all(|cursor| cursor.lag == 0)
        };
        if client.groups().describe(TOPIC, GROUP).await.is_ok_and(is_done) {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{} events were handled after {crashes} crashes", handled.len());
        let crash = CancellationToken::new();
        let Ok(mortal) = mortal_client(shared, &crash).await else { continue };
        let Ok(mut consumer) = mortal.subscriber(TOPIC).group(GROUP).await else { continue };
        // The first crash must leave another event unacked, wherever the poison event arrives.
        let mut unacked = None;
        while let Ok(Ok(delivery)) = timeout(ms(1_000), consumer.next()).await {
            if delivery.event.data == "poison" {
                let _other = if crashes == 0 && unacked.is_none() { Some(consumer.next().await?) } else { None };
                sleep(ms(100)).await;
                crash.cancel();
                crashes += 1;
                shared.phase.send_replace(Phase::Storm);
                sleep(ms(500)).await;
                break;
            }
            let finished = if crashes == 0 { unacked.replace(delivery) } else { Some(delivery) };
            if let Some(delivery) = finished {
                handled.insert(delivery.event.key.clone(), delivery.attempt);
                delivery.handle.ack();
            }
        }
    }
    assert_eq!(handled.len(), GOOD, "good events were dead-lettered");
    let parked = listed(&client, TOPIC, 1).await.remove(0);
    assert_eq!((&parked.event.data[..], parked.failures), (&b"poison"[..], max_deliveries));
    Ok(crashes)
}

#[test]
fn only_the_event_that_crashes_its_consumer_is_parked() {
    run_scenario(plan(305, TIMEOUT, Vec::new()), |shared| async move {
        assert_eq!(crash_at_poison(&shared, 2).await?, 2);
        Ok(())
    });
}

#[test]
fn the_first_crash_parks_nothing_even_if_one_delivery_is_allowed() {
    run_scenario(plan(306, TIMEOUT, Vec::new()), |shared| async move {
        assert_eq!(crash_at_poison(&shared, 1).await?, 2);
        Ok(())
    });
}

#[test]
fn suspects_stay_isolated_after_a_failover() {
    let restart = Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(300) };
    run_scenario(plan(307, TIMEOUT, vec![(ms(300), restart)]), |shared| async move {
        crash_at_poison(&shared, 2).await?;
        Ok(())
    });
}

/// Like a client that polls pages, and dies at each page with the poison event.
#[test]
fn a_missed_deadline_parks_only_the_poison_event() {
    run_scenario(plan(308, TIMEOUT, Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 6).await?;
        let settings =
            GroupSettings { max_deliveries: Some(2), ack_deadline_ms: Some(2_000), ..GroupSettings::default() };
        client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
        shared.phase.send_replace(Phase::Storm);
        let good = (0..8).map(|number| timed(&format!("k{number}"), "good"));
        publish(&client, TOPIC, good.chain([timed("p", "poison")])).await?;

        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let mut handled = std::collections::BTreeSet::new();
        let began = Instant::now();
        while began.elapsed() < ms(10_000) {
            let mut page = Vec::new();
            while let Ok(delivery) = timeout(ms(100), consumer.next()).await {
                page.push(delivery?);
            }
            if page.iter().all(|delivery| delivery.event.data == "good") {
                page.iter().for_each(|delivery| delivery.handle.ack());
                handled.extend(page.into_iter().map(|delivery| delivery.event.key));
            }
        }
        assert_eq!(handled.len(), 8);
        assert_eq!(listed(&client, TOPIC, 1).await[0].event.data, "poison");
        Ok(())
    });
}

#[test]
fn a_panic_in_a_rust_consumer_counts_as_a_failure() {
    run_scenario(plan(309, TIMEOUT, Vec::new()), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        let settings = GroupSettings { max_deliveries: Some(1), ..GroupSettings::default() };
        client.groups().create(TOPIC, GROUP, StartAt::Earliest, settings).await?;
        shared.phase.send_replace(Phase::Storm);
        publish(&client, TOPIC, [timed("p", "poison"), timed("k", "good")]).await?;

        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let delivery = consumer.next().await?;
        let panics = AssertUnwindSafe(move || {
            let _unwound = (delivery, consumer);
            resume_unwind(Box::new("poison"))
        });
        assert!(catch_unwind(panics).is_err());
        assert_eq!(listed(&client, TOPIC, 1).await[0].reason, "its consumer panicked");
        Ok(())
    });
}

#[test]
fn a_delivery_limit_brings_a_long_backoff() {
    run_scenario(Plan::calm(7504), |shared| async move {
        let client = connect(&shared).await;
        client.topics().create(TOPIC, 1).await?;
        let limit = GroupSettings { max_deliveries: Some(5), ..GroupSettings::default() };
        let created = client.groups().create(TOPIC, "created", StartAt::Earliest, limit.clone()).await?;
        let mut consumer = client.subscriber(TOPIC).group(GROUP).await?;
        let configured = client.groups().configure(TOPIC, GROUP, limit).await?;
        for group in [created, configured] {
            let settings = group.settings.unwrap_or_default();
            assert_eq!((settings.backoff_first_ms(), settings.backoff_factor()), (2_000, 4));
        }
        shared.phase.send_replace(Phase::Storm);

        publish(&client, TOPIC, [timed("k", "job")]).await?;
        consumer.next().await?.handle.nack(ms(0));
        assert!(timeout(ms(900), consumer.next()).await.is_err(), "the first delay is at least 1 s");
        assert_eq!(consumer.next().await?.attempt, 2);
        Ok(())
    });
}
