//! Request-reply over topics, with responders on other nodes and crashing shard leaders.

use std::collections::BTreeSet;

use tokio::time::{Instant, sleep};
use weft_sdk::{Ack, Client, ErrorCode, StartAt, event};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::host::seeded;
use super::scenarios::{ms, random, run_scenario, seeds};

const TOPIC: &str = "prices";
/// The number of observers that reply to every request.
const RESPONDERS: usize = 3;

async fn reply_to_all(client: Client) -> Result<(), weft_sdk::Error> {
    let mut observer = client.subscriber(TOPIC).start(StartAt::Now).observe().await?;
    while let Some(observed) = observer.next().await? {
        let request = observed.event()?;
        // The requester may already have a reply from another responder.
        let _ = client.reply(&request, event("", request.data.clone())).await;
    }
    Ok(())
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 2).await.is_err() {
        sleep(ms(100)).await;
    }
    // A new leader allows a second for observers to reconnect before it reports that there are no responders.
    sleep(ms(1_200)).await;
    let began = Instant::now();
    let rejection = client.request(TOPIC, event("k", "0"), ms(5_000)).await.expect_err("there is no responder");
    assert_eq!(rejection.code(), ErrorCode::NoResponder);
    assert!(began.elapsed() < ms(100), "the rejection must be immediate, but took {:?}", began.elapsed());

    let mut responders = Vec::new();
    for number in 0..RESPONDERS {
        responders.push(tokio::spawn(reply_to_all(shared.connect_with_retry(number).await)));
    }
    while client.topics().describe(TOPIC).await?.observers.len() < RESPONDERS {
        sleep(ms(50)).await;
    }
    let replies = client.request_many(TOPIC, event("k", "all"), ms(3_000), RESPONDERS as u32).await?;
    assert_eq!(replies.len(), RESPONDERS, "each replies");
    let mut answered = 0;
    let mut lost = Vec::new();
    let until = Instant::now() + ms(9_000);
    while Instant::now() < until {
        let number = format!("{answered}");
        match client.request(TOPIC, event(number.clone(), number.clone()), ms(800)).await {
            Ok(reply) => {
                assert_eq!(reply.data, number, "the reply to this request");
                answered += 1;
            }
            Err(error) => lost.push(error.to_string()),
        }
        sleep(ms(10)).await;
    }
    assert!(answered > 100 && lost.len() < 40, "{answered} replies, and: {lost:#?}");
    assert!(!lost.iter().any(|error| error.contains("no observer")), "responders exist: {lost:#?}");

    responders.iter().for_each(tokio::task::JoinHandle::abort);
    while !client.topics().describe(TOPIC).await?.observers.is_empty() {
        sleep(ms(50)).await;
    }
    // A group retains the request for a later consumer, so the request times out instead of being rejected.
    client.subscriber(TOPIC).group("later").await?.close().await?;
    let late = client.request(TOPIC, event("k", "late"), ms(300)).await.expect_err("the group has no consumer");
    assert_eq!(late.code(), ErrorCode::Deadline);
    let mut consumer = client.subscriber(TOPIC).group("later").await?;
    loop {
        let delivery = consumer.next().await?;
        if delivery.event.data == "late" {
            let gone =
                client.reply(&delivery.event, event("", "too late")).await.expect_err("the request has timed out");
            assert_eq!(gone.code(), ErrorCode::NotFound);
            return Ok(());
        }
        delivery.handle.ack();
    }
}

#[test]
fn requests_reach_all_responders_through_failovers() {
    for seed in seeds([71, 72]) {
        seeded(seed, move || {
            let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
            let faults = vec![kill(11_000, 1), kill(13_500, 2)];
            let plan = Plan { faults, ..Plan::calm(seed) };
            let history = History::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            cluster.sim.client(CLIENTS, client(shared));
            cluster.begin();
            while !cluster.tick(true).expect("the client passes") {}
        });
    }
}

/// Sends durable and non-durable requests to a group until after the faults have ended. A request may fail, but it is
/// never stored twice (P3), it is stored if it got a reply (P1), and it never gets another request's reply.
async fn persistent(shared: WorkloadContext) -> turmoil::Result {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 2).await.is_err() && client.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    let responder = shared.connect_with_retry(1).await;
    let mut consumer = responder.subscriber(TOPIC).group("pricing").await?;
    tokio::spawn(async move {
        loop {
            let delivery = consumer.next().await.expect("the consumer fails over");
            // The requester may have timed out.
            let _ = responder.reply(&delivery.event, event("", delivery.event.data.clone())).await;
            delivery.handle.ack();
        }
    });
    shared.phase.send_replace(Phase::Storm);
    let began = Instant::now();
    let mut answered = BTreeSet::new();
    let mut is_answered = false;
    for number in 0u64.. {
        if is_answered && began.elapsed() > ms(20_000) {
            break;
        }
        assert!(began.elapsed() < ms(90_000), "requests are answered again once the faults are over");
        let data = number.to_string();
        let ack = if number % 2 == 0 { Ack::Accepted } else { Ack::Committed };
        let replies = client.request_with(TOPIC, event(data.clone(), data.clone()), ms(800), 1, ack).await;
        is_answered = replies.is_ok();
        match replies {
            Ok(replies) => {
                assert_eq!(replies[0].data, data, "the reply to this request");
                answered.insert(replies[0].data.clone());
            }
            Err(error) => assert_ne!(error.code(), ErrorCode::NoResponder, "the group is there"),
        }
        sleep(ms(40)).await;
    }
    let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).until_end().observe().await?;
    let mut stored = BTreeSet::new();
    while let Some(observed) = observer.next().await? {
        let data = observed.event()?.data;
        assert!(stored.insert(data.clone()), "request {data:?} is stored twice");
    }
    assert!(answered.len() > 20 && answered.is_subset(&stored), "{answered:?} were answered, {stored:?} are stored");
    Ok(())
}

#[test]
fn requests_get_their_own_replies_under_random_faults() {
    for seed in seeds([1330, 1331, 1332, 1333, 1334, 1335]) {
        run_scenario(random(seed), persistent);
    }
}
