//! Consumers that crash, abort or leave while they hold events.

use anyhow::{Result, ensure};

use super::consuming::{expect_dead_letter, expect_delivery};
use crate::behaviour::Break;
use crate::behaviour::fixture::{ACK_DEADLINE_MS, Fixture, POLL_TIME, WaitLimit, expect, named, next_delivery};
use crate::behaviour::frontend::NotApplicable;
use crate::behaviour::relay::Relay;

const MAX_DELIVERIES: u32 = 2;
/// The ack deadline for protocols without sessions. Each crash takes this long to be noticed.
const CRASH_DEADLINE_MS: u32 = 5_000;
const POISON: &str = "poison";

pub(super) async fn crashes_dead_letter_an_event(fixture: &Fixture) -> Result<()> {
    crash_until_drained(fixture, &[]).await
}

pub(super) async fn crashes_spare_prefetched_events(fixture: &Fixture) -> Result<()> {
    crash_until_drained(fixture, &["a", "b", "c"]).await
}

/// Restarts a consumer that crashes on the first event and acks the `healthy` ones behind it.
async fn crash_until_drained(fixture: &Fixture, healthy: &[&str]) -> Result<()> {
    let ack_deadline_ms = if fixture.frontend.has_sessions() { ACK_DEADLINE_MS } else { CRASH_DEADLINE_MS };
    fixture.create_topic(1).await?;
    fixture.create_group(MAX_DELIVERIES, ack_deadline_ms).await?;
    for name in [POISON].iter().chain(healthy) {
        fixture.store(named(name)).await?;
    }

    let mut acked = Vec::new();
    let mut crashes = 0;
    while consume_until_crash(fixture, &mut acked).await? {
        crashes += 1;
        // A crash with several events in flight does not show which of them caused it.
        let crashes_max = MAX_DELIVERIES + u32::from(!healthy.is_empty());
        ensure!(crashes <= crashes_max, "the event is still redelivered after {crashes_max} crashes");
    }
    ensure!(crashes >= MAX_DELIVERIES, "the event was dead-lettered after {crashes} crashes");

    acked.sort();
    expect("acked events", acked.iter().map(String::as_str).collect(), healthy.to_vec())?;
    let parked = fixture.dead_letters().await?;
    expect("offsets of dead letters", parked.iter().map(|event| event.offset).collect(), vec![0])
}

/// Runs one consumer process. Returns true if it crashed, and false if the group has no events left.
async fn consume_until_crash(fixture: &Fixture, acked: &mut Vec<String>) -> Result<bool> {
    let relay = Relay::to(&fixture.address).await?;
    let mut consumer = fixture.frontend.join(&relay.address, fixture.membership(10)).await?;
    let limit = WaitLimit::new("the group to process all events");
    loop {
        match consumer.receive(POLL_TIME).await? {
            Some(delivery) if delivery.event.id == POISON => break,
            Some(delivery) => {
                consumer.ack(&delivery.token).await?;
                acked.push(delivery.event.id);
            }
            None if fixture.is_drained().await? => return Ok(false),
            None => limit.check()?,
        }
    }
    match fixture.fault {
        Some(Break::Crash) => consumer.leave().await?,
        _ => relay.cut().await?,
    }
    Ok(true)
}

pub(super) async fn abort_counts_as_failure(fixture: &Fixture) -> Result<()> {
    fixture.prepare(MAX_DELIVERIES, &[POISON]).await?;
    for attempt in 1..=MAX_DELIVERIES {
        let mut consumer = fixture.join().await?;
        expect_delivery(&mut *consumer, POISON, attempt).await?;
        consumer.abort().await?;
    }
    expect("failures", fixture.dead_letters().await?[0].failures, MAX_DELIVERIES)
}

pub(super) async fn leave_counts_as_no_failure(fixture: &Fixture) -> Result<()> {
    fixture.prepare(1, &["order"]).await?;
    for _ in 0..3 {
        let mut consumer = fixture.join().await?;
        next_delivery(&mut *consumer).await?;
        consumer.leave().await?;
    }
    Ok(())
}

/// The consumer still holds another event, so its disconnect is a crash.
pub(super) async fn nack_survives_disconnect(fixture: &Fixture) -> Result<()> {
    ensure!(fixture.frontend.polls(), NotApplicable("its nacks are not confirmed, so a disconnect can lose them"));
    fixture.prepare(0, &["parked", "held"]).await?;
    let relay = Relay::to(&fixture.address).await?;
    let mut consumer = fixture.frontend.join(&relay.address, fixture.membership(10)).await?;
    let parked = expect_delivery(&mut *consumer, "parked", 1).await?;
    expect_delivery(&mut *consumer, "held", 1).await?;

    consumer.nack(&parked.token, "no such customer", true).await?;
    relay.cut().await?;
    expect_dead_letter(fixture, "no such customer", 1).await
}
