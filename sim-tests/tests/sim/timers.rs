//! Schedules and delayed events during leader failovers. Each tick is stored once, without gaps, and each ticket
//! resolves to exactly one offset or one cancellation.

use std::collections::BTreeMap;

use tokio::time::sleep;
use weft_proto::v1::{CatchUp, schedule};
use weft_sdk::{Client, Event, Schedule, StartAt, TicketState};
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, random, run_scenario, seeds};

const DELAYED: &str = "delayed";
const TICKS: &str = "ticks";
const EVENTS: i64 = 300;
const EVERY_MS: u64 = 10_000;

/// Reads all events of a topic.
async fn stored(client: &Client, topic: &str) -> anyhow::Result<Vec<Event>> {
    let mut observer = client.subscriber(topic).start(StartAt::Earliest).until_end().observe().await?;
    let mut events = Vec::new();
    while let Some(observed) = observer.next().await? {
        events.push(observed.event()?);
    }
    Ok(events)
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    for topic in [DELAYED, TICKS] {
        while client.topics().create(topic, 4).await.is_err() && client.topics().describe(topic).await.is_err() {
            sleep(ms(100)).await;
        }
    }
    let schedule = Schedule {
        name: "pulse".into(),
        topic: TICKS.into(),
        when: Some(schedule::When::EveryMs(EVERY_MS)),
        catch_up: CatchUp::All.into(),
        ..Schedule::default()
    };
    while client.schedules().create(schedule.clone()).await.is_err()
        && client.schedules().describe(&schedule.name).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let producer = client.producer(DELAYED).linger(ms(1)).open().await?;
    shared.phase.send_replace(Phase::Storm);
    let now = turmoil::since_epoch().unwrap_or_default().as_millis() as i64;
    let mut tickets = Vec::new();
    for number in 0..EVENTS {
        let event = weft_sdk::event(format!("k{number}"), number.to_string());
        // Some events become due while others are still being published, and during the crashes.
        let sent = producer.send(Event { deliver_at_ms: now + number * 37 % 9_000, ..event }).await?;
        tickets.push((number, sent));
        sleep(ms(10)).await;
    }
    producer.flush().await?;
    let mut ended = BTreeMap::new();
    for (number, receipt) in tickets {
        let receipt = receipt.await?;
        let Some(ticket) = receipt.ticket else { continue };
        if number % 3 == 0 {
            loop {
                // The ticket may already have fired. The response then reports that state.
                match client.schedules().cancel(DELAYED, receipt.partition, ticket).await {
                    Ok(status) => {
                        ended.insert(number, status.state() == TicketState::Cancelled);
                        break;
                    }
                    Err(_) => sleep(ms(100)).await,
                }
            }
        }
    }
    sleep(ms(40_000)).await;
    let mut times = BTreeMap::<i64, u32>::new();
    for event in stored(&client, DELAYED).await? {
        *times.entry(String::from_utf8_lossy(&event.data).parse()?).or_default() += 1;
    }
    for number in 0..EVENTS {
        let cancelled = ended.get(&number).copied().unwrap_or(false);
        let expected = u32::from(!cancelled);
        assert_eq!(times.get(&number).copied().unwrap_or(0), expected, "event {number}, cancelled: {cancelled}");
    }
    assert!(ended.values().any(|cancelled| *cancelled), "some were cancelled in time");
    let ticks = stored(&client, TICKS).await?;
    let numbers: Vec<&str> = ticks.iter().map(|event| event.headers["weft-tick"].as_str()).collect();
    let dense: Vec<String> = (1..=ticks.len()).map(|number| number.to_string()).collect();
    assert_eq!(numbers, dense, "each tick once, in order");
    let at = |event: &Event| event.headers["weft-tick-ms"].parse::<u64>().expect("a time");
    assert!(ticks.windows(2).all(|pair| at(&pair[1]) - at(&pair[0]) == EVERY_MS), "no tick is skipped");
    assert!(ticks.len() >= 3, "{} ticks", ticks.len());
    Ok(())
}

#[test]
fn ticks_and_tickets_fire_once_through_failovers() {
    for seed in seeds([61, 62, 63]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(3_000, 0), kill(5_000, 1), kill(7_000, 2), kill(9_000, 0), kill(20_000, 1)];
        run_scenario(plan(seed, ms(60_000), faults), client);
    }
}

#[test]
fn ticks_and_tickets_fire_once_under_random_faults() {
    for seed in seeds([1300, 1301, 1302, 1303, 1304, 1305]) {
        run_scenario(random(seed), client);
    }
}

/// Each ID is rescheduled several times before it is due, and some are then cancelled.
async fn rescheduling_client(shared: WorkloadContext) -> turmoil::Result {
    const IDS: u32 = 24;
    const VERSIONS: u32 = 5;

    let client = shared.connect_with_retry(0).await;
    while client.topics().create(DELAYED, 4).await.is_err() && client.topics().describe(DELAYED).await.is_err() {
        sleep(ms(100)).await;
    }
    while client.topics().dedup_window(DELAYED, ms(1_000)).await.is_err() {
        sleep(ms(100)).await;
    }
    sleep(ms(500)).await;
    let producer = client.producer(DELAYED).linger(ms(1)).timeout(ms(40_000)).open().await?;
    shared.phase.send_replace(Phase::Storm);

    let now_ms = || turmoil::since_epoch().unwrap_or_default().as_millis() as i64;
    let schedule = async |id: u32, version: u32, delay_ms: i64| {
        let event = Event {
            id: id.to_string(),
            deliver_at_ms: now_ms() + delay_ms,
            ..weft_sdk::event("", version.to_string())
        };
        producer.send(weft_sdk::replacing(event)).await
    };
    for version in 1..VERSIONS {
        for id in 0..IDS {
            schedule(id, version, 3_600_000).await?;
            sleep(ms(80)).await;
        }
    }
    producer.flush().await?;
    for id in 0..IDS {
        if id % 3 > 0 {
            schedule(id, VERSIONS, 500).await?;
            continue;
        }
        while client.schedules().cancel_id(DELAYED, "", &id.to_string()).await.is_err() {
            sleep(ms(100)).await;
        }
    }
    producer.flush().await?;

    sleep(ms(30_000)).await;
    let mut delivered: Vec<_> =
        stored(&client, DELAYED).await?.into_iter().map(|event| (event.id, event.data)).collect();
    delivered.sort_by_key(|(id, _)| id.parse::<u32>().expect("a number"));
    let expected = (0..IDS).filter(|id| id % 3 > 0).map(|id| (id.to_string(), VERSIONS.to_string().into()));
    assert_eq!(delivered, Vec::from_iter(expected));
    assert_eq!(client.schedules().delayed(DELAYED, "").await?.events, []);
    Ok(())
}

#[test]
fn only_the_last_replacement_fires_through_failovers() {
    let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
    let faults = vec![kill(3_000, 0), kill(5_000, 1), kill(7_000, 2), kill(9_000, 0)];
    for seed in seeds([64]) {
        run_scenario(plan(seed, ms(60_000), faults.clone()), rescheduling_client);
    }
}

#[test]
fn only_the_last_replacement_fires_under_random_faults() {
    for seed in seeds([1306, 1307]) {
        run_scenario(random(seed), rescheduling_client);
    }
}

/// Enough events wait that their shard's state is stored in parts. One more arrives between any two checkpoints.
#[test]
fn many_delayed_events_survive_a_snapshot_and_a_power_loss() {
    const WAITING: usize = 5_000;
    const LATER: usize = 4;
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let client = super::dead_letters::connect(&shared).await;
        client.topics().create(DELAYED, 1).await?;
        let producer = client.producer(DELAYED).timeout(ms(40_000)).open().await?;
        shared.phase.send_replace(Phase::Storm);
        let due = tokio::time::Instant::now() + ms(32_000);
        let deliver_at_ms = turmoil::since_epoch().unwrap_or_default().as_millis() as i64 + 32_000;
        for number in 0..WAITING + LATER {
            drop(producer.send(Event { deliver_at_ms, ..weft_sdk::event("k", number.to_string()) }).await?);
            if number >= WAITING {
                producer.flush().await?;
                sleep(ms(4_000)).await;
            }
        }

        tokio::time::sleep_until(due + ms(3_000)).await;
        let events = stored(&client, DELAYED).await?;
        let numbers = events.iter().map(|event| String::from_utf8_lossy(&event.data).parse().ok());
        assert!(numbers.eq((0..WAITING + LATER).map(Some)), "{} events", events.len());
        Ok(())
    }
    let faults = vec![
        (ms(5_000), Fault::Replace { node: 2, away: ms(300) }),
        (ms(22_000), Fault::PowerLoss { nodes: vec![0, 1, 2], away: ms(500) }),
    ];
    run_scenario(plan(81, ms(60_000), faults), client);
}
