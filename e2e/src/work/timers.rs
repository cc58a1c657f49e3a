//! Delayed events, times to live and a schedule, while the owner of their partitions is killed: each event comes once and in time,
//! none that was cancelled, and the schedule leaves no tick out.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, Event, StartAt, TicketState, event};

use super::{Break, TIMEOUT, found, kill_an_owner, owner_of, until};

const TOPIC: &str = "reminders";
const PULSES: &str = "pulses";
const PARTITIONS: u32 = 4;
const EVENTS: usize = 2_000;
/// One event of so many is cancelled.
const CANCEL_EVERY: usize = 40;
/// So many are cancelled at a time.
const CANCELS: usize = 16;
/// The events are due within this time, from `FIRST` on: all are published by then, also on a slow machine.
const SPREAD: Duration = Duration::from_secs(6);
const FIRST: Duration = Duration::from_secs(12);
/// The schedule's interval.
const EVERY_MS: u64 = 200;

pub(super) async fn check(cluster: &mut Cluster, how: Option<Break>) -> Result<Value> {
    let nodes = cluster.addresses();
    let client = Client::connect(nodes.clone()).await.context("connect")?;
    for topic in [TOPIC, PULSES] {
        client.topics().create(topic, PARTITIONS).await.context("make a topic")?;
    }
    refusals(&nodes[0])?;
    let every = format!("{EVERY_MS}ms");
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
    let due = tokio::time::Instant::now() + FIRST;
    let cancelled = delay(&client).await.context("publish what is delayed")?;
    let far = far_ticket(&client).await?;
    // There is time for it until the first of them is due.
    let expired = expiring(cluster, &client, how).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    tokio::time::sleep_until(due + SPREAD / 4).await;
    kill_the_owner(cluster, &client).await?;

    let wanted = EVENTS - cancelled.len() + usize::from(how == Some(Break::Double));
    if how == Some(Break::Double) {
        // Event 0 has been cancelled, so its copy would not be a duplicate.
        client.producer(TOPIC).open().await?.send(event("k", "1")).await?.await?;
    }
    until("all that was delayed is stored", async || {
        let stored = observe(&client, TOPIC).await;
        stored.is_ok_and(|stored| stored.len() >= wanted)
    })
    .await?;
    let lateness = delivered_once(&client, &cancelled).await?;
    cancel_by_hand(&nodes[0], &far).await?;
    let ticks = dense(&client, how).await.context("the schedule's ticks")?;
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

/// What makes no schedule is refused, and it is said why.
fn refusals(node: &str) -> Result<()> {
    let cases = [
        (&["--cron", "0 0 30 2 *"][..], "never fires"),
        (&["--cron", "* * * * * *", "--time-zone", "Mars/Olympus"], "time_zone"),
        (&["--every", "1ms"], "schedule_interval_min"),
        (&["--cron", "0 25 * * *"], "cron.expression"),
    ];
    for (when, why) in cases {
        let args = [&["--server", node, "schedule", "create", "bad", "--topic", PULSES][..], when].concat();
        let said = weft(&args).err().with_context(|| format!("{when:?} makes no schedule"))?.to_string();
        ensure!(said.contains(why), "{when:?}: {said:?} does not say {why:?}");
    }
    Ok(())
}

/// A group that comes late is not given what is over, by whichever owner. Returns how many events it skipped.
async fn expiring(cluster: &mut Cluster, client: &Client, how: Option<Break>) -> Result<u64> {
    let topic = "offers";
    client.topics().create(topic, 1).await?;
    let producer = client.producer(topic).open().await?;
    for number in 0..20 {
        let ttl_s = if how == Some(Break::Ttl) { 0 } else { number % 2 };
        producer.push(Event { ttl_s, ..event("k", number.to_string()) }).await?;
    }
    producer.close().await?;
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    let mut consumer = client.subscriber(topic).group("late").await?;
    let mut acked = 0;
    while acked < 10 {
        let delivery = tokio::time::timeout(TIMEOUT, consumer.next()).await.context("an event without an end")??;
        let number: usize = String::from_utf8_lossy(&delivery.event.data).parse()?;
        ensure!(number == acked * 2, "{number} came in place of {}", acked * 2);
        // Where that fails the owner has changed, and the event comes again.
        if delivery.handle.ack_confirmed().await.is_err() {
            continue;
        }
        acked += 1;
        if acked == 5 {
            kill_an_owner(cluster, client, topic).await?;
        }
    }
    consumer.close().await?;
    let settled = async || {
        let group = client.groups().describe(topic, "late").await.ok()?;
        group.cursors.first().filter(|cursor| cursor.lag == 0).map(|cursor| cursor.expired)
    };
    let expired = found("the group has skipped the rest", settled).await?;
    ensure!(expired == 10, "{expired} events are said to have expired");
    ensure!(observe(client, topic).await?.len() == 20, "an observer sees them all");
    Ok(expired)
}

/// Publishes what is delayed, and cancels some of it: their numbers.
async fn delay(client: &Client) -> Result<Vec<usize>> {
    let producer = client.producer(TOPIC).linger(Duration::from_millis(1)).open().await?;
    let now = wall_ms() + FIRST.as_millis() as i64;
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
        let ticket = receipt.ticket.with_context(|| format!("event {number} has a ticket"))?;
        if number % CANCEL_EVERY == 0 {
            tickets.push((number, receipt.partition, ticket));
        }
    }
    let cancelling = tickets.into_iter().map(|(number, partition, ticket)| {
        let schedules = client.schedules();
        async move { anyhow::Ok((number, schedules.cancel(TOPIC, partition, ticket).await?.state())) }
    });
    let states: Vec<_> = stream::iter(cancelling).buffer_unordered(CANCELS).try_collect().await?;
    // One that was due already is delivered as the others are.
    let cancelled: Vec<usize> =
        states.into_iter().filter(|(_, state)| *state == TicketState::Cancelled).map(|(number, _)| number).collect();
    ensure!(cancelled.len() > EVENTS / CANCEL_EVERY / 2, "{} events were cancelled in time", cancelled.len());
    Ok(cancelled)
}

/// The ticket of an event that is not due within this check, as the command line takes it.
async fn far_ticket(client: &Client) -> Result<String> {
    let event = Event { deliver_at_ms: wall_ms() + 86_400_000, ..event("k", "tomorrow") };
    let receipt = client.producer(TOPIC).open().await?.send(event).await?.await?;
    Ok(format!("{}/{}", receipt.partition, receipt.ticket.context("a ticket")?))
}

/// It has outlived the kills, and ends as a cancellation.
async fn cancel_by_hand(node: &str, ticket: &str) -> Result<()> {
    let ask = |command| weft(&["--server", node, "event", "ticket", command, TOPIC, ticket, "--json"]);
    until("the node is back", async || ask("show").is_ok()).await?;
    for (command, state) in [("show", "waiting"), ("cancel", "cancelled"), ("show", "cancelled")] {
        let said: Value = serde_json::from_str(&ask(command)?)?;
        ensure!(said["state"] == state, "weft event ticket {command} says {said}, not {state}");
    }
    Ok(())
}

async fn kill_the_owner(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let schedule = client.schedules().describe("pulse").await?;
    let index = owner_of(cluster, client, PULSES, schedule.partition).await?;
    cluster.kill(index)?;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    cluster.start_node(index)
}

/// All that is stored, with the log time of each.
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

/// How late each event was stored, in milliseconds, sorted.
async fn delivered_once(client: &Client, cancelled: &[usize]) -> Result<Vec<i64>> {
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
    ensure!(times.len() == EVENTS - cancelled.len(), "{} events are there", times.len());
    lateness.sort_unstable();
    Ok(lateness)
}

/// Ends the schedule. Its ticks have the numbers from 1 on, each once, and a constant distance. Returns how many there are.
async fn dense(client: &Client, how: Option<Break>) -> Result<usize> {
    client.schedules().delete("pulse").await?;
    if how == Some(Break::Tick) {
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
    ensure!(times.len() == ticks.len() && times.windows(2).all(|pair| pair[1] - pair[0] == EVERY_MS), "{times:?}");
    ensure!(ticks.len() > 20, "{} ticks", ticks.len());
    Ok(ticks.len())
}
