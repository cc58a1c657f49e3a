//! Delayed events, TTLs and a schedule, while their partitions' leader is killed. Each event is stored once and not
//! early, no cancelled event is stored, and the schedule skips no tick.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, Event, StartAt, TicketState, event};

use super::{Break, TIMEOUT, leader_of, restart_leader, until, wait_for};

const TOPIC: &str = "reminders";
const PULSES: &str = "pulses";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 2_000;
/// One in this many events is cancelled.
const CANCEL_EVERY: usize = 40;
/// The number of concurrent cancellations.
const CANCELS: usize = 16;
/// The events are due within `SPREAD`, starting after `FIRST_DUE`. All are published by then, even on a slow machine.
const SPREAD: Duration = Duration::from_secs(6);
const FIRST_DUE: Duration = Duration::from_secs(12);
/// The schedule's interval.
const INTERVAL_MS: u64 = 200;

pub(super) async fn check(cluster: &mut Cluster, fault: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    for topic in [TOPIC, PULSES] {
        client.topics().create(topic, PARTITIONS).await.context("create a topic")?;
    }
    check_invalid_schedules(&nodes[0])?;
    let every = format!("{INTERVAL_MS}ms");
    weft(&[
        "--server",
        &nodes[0],
        "schedule",
        "create",
        "pulse",
        "--topic",
        PULSES,
        "--every",
        &every,
        "--catch-up",
        "1000",
    ])?;
    let due = tokio::time::Instant::now() + FIRST_DUE;
    let cancelled = publish_delayed(&client).await.context("publish the delayed events")?;
    let far = far_ticket(&client).await?;
    // This fits in the time before the first delayed event is due.
    let expired = check_expiry(cluster, &client, fault).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    tokio::time::sleep_until(due + SPREAD / 4).await;
    restart_schedule_leader(cluster, &client).await?;

    let expected = EVENTS - cancelled.len() + usize::from(fault == Some(Break::Double));
    if fault == Some(Break::Double) {
        // Event 0 has been cancelled, so its copy would not be a duplicate.
        client.producer(TOPIC).open().await?.send(event("k", "1")).await?.await?;
    }
    until("all delayed events are stored", async || {
        let stored = observe(&client, TOPIC).await;
        stored.is_ok_and(|stored| stored.len() >= expected)
    })
    .await?;
    let lateness = check_delivered_once(&client, &cancelled).await?;
    check_cancel_command(&nodes[0], &far).await?;
    let ticks = check_ticks(&client, fault).await.context("the schedule's ticks")?;
    let within = |share: f64| lateness[((lateness.len() - 1) as f64 * share) as usize];
    Ok(json!({
        "late_ms_p50": within(0.5), "late_ms_p90": within(0.9), "late_ms_max": within(1.0), "ticks": ticks,
        "cancelled": cancelled.len(), "expired": expired,
    }))
}

fn wall_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Checks that invalid schedules are rejected with the reason.
fn check_invalid_schedules(node: &str) -> Result<()> {
    let cases = [
        (&["--cron", "0 0 30 2 *"][..], "never fires"),
        (&["--cron", "* * * * * *", "--time-zone", "Mars/Olympus"], "--time-zone"),
        (&["--every", "1ms"], "schedule_interval_min"),
        (&["--cron", "0 25 * * *"], "cron.expression"),
    ];
    for (when, expected_text) in cases {
        let args = [&["--server", node, "schedule", "create", "bad", "--topic", PULSES][..], when].concat();
        let message = weft(&args).err().with_context(|| format!("{when:?} was accepted"))?.to_string();
        ensure!(message.contains(expected_text), "{when:?}: {message:?} does not contain {expected_text:?}");
    }
    Ok(())
}

/// Checks that a late group skips expired events, also after a leader change. Returns the number of skipped events.
async fn check_expiry(cluster: &mut Cluster, client: &Client, fault: Option<Break>) -> Result<u64> {
    let topic = "offers";
    client.topics().create(topic, 1).await?;
    let producer = client.producer(topic).open().await?;
    for number in 0..20 {
        let ttl_s = if fault == Some(Break::Ttl) { 0 } else { number % 2 };
        producer.push(Event { ttl_s, ..event("k", number.to_string()) }).await?;
    }
    producer.close().await?;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    let mut consumer = client.subscriber(topic).group("late").await?;
    let mut acked = 0;
    while acked < 10 {
        let delivery =
            tokio::time::timeout(TIMEOUT, consumer.next()).await.context("wait for an event without a TTL")??;
        let number: usize = String::from_utf8_lossy(&delivery.event.data).parse()?;
        ensure!(number == acked * 2, "{number} was delivered instead of {}", acked * 2);
        // If the ack fails, the leader has changed and the event will be redelivered.
        if delivery.handle.ack_confirmed().await.is_err() {
            continue;
        }
        acked += 1;
        if acked == 5 {
            restart_leader(cluster, client, topic).await?;
        }
    }
    consumer.close().await?;
    let settled = async || {
        let group = client.groups().describe(topic, "late").await.ok()?;
        group.cursors.first().filter(|cursor| cursor.lag == 0).map(|cursor| cursor.expired)
    };
    let expired = wait_for("the group has skipped the rest", settled).await?;
    ensure!(expired == 10, "{expired} events are reported as expired");
    ensure!(observe(client, topic).await?.len() == 20, "an observer must still see the expired events");
    Ok(expired)
}

/// Publishes the delayed events and cancels some. Returns the numbers of the cancelled events.
async fn publish_delayed(client: &Client) -> Result<Vec<usize>> {
    let producer = client.producer(TOPIC).linger(Duration::from_millis(1)).open().await?;
    let now = wall_ms() + FIRST_DUE.as_millis() as i64;
    let step = SPREAD.as_millis() as usize;
    let mut receipts = Vec::new();
    for number in 0..EVENTS {
        let deliver_at_ms = now + (number * 7_919 % step) as i64;
        let event = Event { deliver_at_ms, ..event(format!("k{}", number % 500), number.to_string()) };
        receipts.push((number, producer.send(event).await?));
    }
    producer.flush().await?;
    let mut tickets = Vec::new();
    for (number, receipt) in receipts {
        let receipt = receipt.await?;
        let ticket = receipt.ticket.with_context(|| format!("event {number} has no ticket"))?;
        if number % CANCEL_EVERY == 0 {
            tickets.push((number, receipt.partition, ticket));
        }
    }
    let cancelling = tickets.into_iter().map(|(number, partition, ticket)| {
        let schedules = client.schedules();
        async move { anyhow::Ok((number, schedules.cancel(TOPIC, partition, ticket).await?.state())) }
    });
    let states: Vec<_> = stream::iter(cancelling).buffer_unordered(CANCELS).try_collect().await?;
    // An event that was already due cannot be cancelled, and is delivered like the others.
    let cancelled: Vec<usize> =
        states.into_iter().filter(|(_, state)| *state == TicketState::Cancelled).map(|(number, _)| number).collect();
    ensure!(cancelled.len() > EVENTS / CANCEL_EVERY / 2, "{} events were cancelled in time", cancelled.len());
    Ok(cancelled)
}

/// Publishes an event that is due long after the check, and returns its ticket in the command line's format.
async fn far_ticket(client: &Client) -> Result<String> {
    let event = Event { deliver_at_ms: wall_ms() + 86_400_000, ..event("k", "tomorrow") };
    let receipt = client.producer(TOPIC).open().await?.send(event).await?.await?;
    Ok(format!("{}/{}", receipt.partition, receipt.ticket.context("a ticket")?))
}

/// Checks that the ticket has survived the kills, and cancels it with the command line.
async fn check_cancel_command(node: &str, ticket: &str) -> Result<()> {
    let cli = |command| weft(&["--server", node, "event", "ticket", command, TOPIC, ticket, "--json"]);
    until("the node is back", async || cli("show").is_ok()).await?;
    for (command, state) in [("show", "waiting"), ("cancel", "cancelled"), ("show", "cancelled")] {
        let output: Value = serde_json::from_str(&cli(command)?)?;
        ensure!(output["state"] == state, "weft event ticket {command} printed {output}, not {state}");
    }
    Ok(())
}

async fn restart_schedule_leader(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let schedule = client.schedules().describe("pulse").await?;
    let index = leader_of(cluster, client, PULSES, schedule.partition).await?;
    cluster.kill(index)?;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    cluster.start_node(index)
}

/// Returns all stored events with their log times.
async fn observe(client: &Client, topic: &str) -> Result<Vec<(Event, i64)>> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = Vec::new();
    while let Some(batch) = observer.next_batch().await? {
        let log_time = batch.batch.header().log_time_ms;
        let count = batch.batch.count();
        for index in 0..count {
            stored.push((batch.batch.decode(index)?, log_time));
        }
    }
    Ok(stored)
}

/// Checks that each event that was not cancelled is stored once and not early. Returns the delays in milliseconds,
/// sorted.
async fn check_delivered_once(client: &Client, cancelled: &[usize]) -> Result<Vec<i64>> {
    let mut times = BTreeMap::<usize, u32>::new();
    let mut lateness = Vec::new();
    for (event, log_time) in observe(client, TOPIC).await? {
        let number = String::from_utf8_lossy(&event.data).parse().context("a number")?;
        *times.entry(number).or_default() += 1;
        if event.deliver_at_ms != 0 {
            ensure!(log_time >= event.deliver_at_ms, "event {number} came too early");
            lateness.push(log_time - event.deliver_at_ms);
        }
    }
    if let Some((number, times)) = times.iter().find(|(_, times)| **times != 1) {
        anyhow::bail!("event {number} is there {times} times");
    }
    ensure!(cancelled.iter().all(|number| !times.contains_key(number)), "a cancelled event was delivered");
    ensure!(times.len() == EVENTS - cancelled.len(), "{} events are stored", times.len());
    lateness.sort_unstable();
    Ok(lateness)
}

/// Deletes the schedule, and checks that its ticks are numbered consecutively from 1 and evenly spaced. Returns their
/// number.
async fn check_ticks(client: &Client, fault: Option<Break>) -> Result<usize> {
    client.schedules().delete("pulse").await?;
    if fault == Some(Break::Tick) {
        let (copy, _) = observe(client, PULSES).await?.pop().context("a tick")?;
        client.producer(PULSES).open().await?.send(copy).await?.await?;
    }
    let number = |event: &Event, name: &str| event.headers.get(name).and_then(|text| text.parse::<u64>().ok());
    let ticks = observe(client, PULSES).await?;
    for (before, (event, _)) in (0u64..).zip(&ticks) {
        let tick = number(event, "weft-tick");
        ensure!(tick == Some(before + 1), "tick {tick:?} comes after {before}");
    }
    let times: Vec<_> = ticks.iter().filter_map(|(event, _)| number(event, "weft-tick-ms")).collect();
    ensure!(times.len() == ticks.len() && times.windows(2).all(|pair| pair[1] - pair[0] == INTERVAL_MS), "{times:?}");
    ensure!(ticks.len() > 20, "{} ticks", ticks.len());
    Ok(ticks.len())
}
