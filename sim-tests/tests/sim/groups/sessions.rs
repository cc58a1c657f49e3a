//! Flow control, isolation and claims of the consumers that do not use an SDK.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use futures::{SinkExt, StreamExt};
use http::Response;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};
use turmoil::net::TcpStream;
use weft_proto::v1::GroupOrder;
use weft_sdk::{Ack, Client, Event, GroupSettings, Retention, StartAt, event};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::queries::{connect, create_topic};
use weft_sim::workload::{Phase, WorkloadContext};

use super::handovers::{TOPIC, bind_webhook, post, prepare, until_acked};
use crate::scenarios::{ms, plan, run_scenario};

/// Creates the topic and the group `http`, and publishes an event for each key, with its number as its ID.
async fn backlog(
    shared: &WorkloadContext,
    partitions: u32,
    settings: GroupSettings,
    keys: impl Iterator<Item = String>,
) -> turmoil::Result<Client> {
    let client = connect(shared).await;
    create_topic(&client, TOPIC, partitions, Retention::default()).await;
    client.groups().create(TOPIC, "http", StartAt::Earliest, settings).await?;
    let events = keys.enumerate().map(|(number, key)| Event { id: number.to_string(), ..event(key, "job") }).collect();
    for receipt in client.publish(TOPIC, events, Ack::Committed).await? {
        receipt?;
    }
    shared.phase.send_replace(Phase::Storm);
    Ok(client)
}

async fn poll(server: &str, max: usize) -> turmoil::Result<Vec<Value>> {
    let (_, polled) = post(server, &format!("next?wait=1s&max={max}"), Value::Null).await?;
    Ok(polled["events"].as_array().cloned().unwrap_or_default())
}

async fn settle(server: &str, action: &str, events: &[Value]) -> turmoil::Result {
    let tokens: Vec<_> = events.iter().map(|event| &event["token"]).collect();
    assert_eq!(post(server, action, json!({ "tokens": tokens })).await?, (204, Value::Null), "{action} at {server}");
    Ok(())
}

#[test]
fn polls_reach_every_partition_and_are_settled_through_any_node() {
    run_scenario(Plan::calm(4330), |shared| async move {
        backlog(&shared, 8, GroupSettings::default(), (0..400).map(|key| key.to_string())).await?;
        let mut counts = BTreeMap::<String, usize>::new();
        for turn in 0..80 {
            let events = poll(&shared.servers[0], 1).await?;
            *counts.entry(events[0]["event"]["weftpartition"].to_string()).or_default() += 1;
            assert_eq!(events[0]["event"]["weftattempt"], "1");
            settle(&shared.servers[(turn + 1) % 3], "extend", &events).await?;
            settle(&shared.servers[turn % 3], "ack", &events).await?;
        }
        assert!(counts.len() == 8 && counts.values().all(|count| *count >= 4), "{counts:?}");
        Ok(())
    });
}

#[test]
fn a_poll_for_ten_gets_ten_from_the_one_partition_with_a_backlog() {
    run_scenario(Plan::calm(4334), |shared| async move {
        let settings = GroupSettings { order: Some(GroupOrder::None.into()), ..GroupSettings::default() };
        backlog(&shared, 8, settings, (0..300).map(|_| "one".to_owned())).await?;
        let mut sizes = Vec::new();
        for _ in 0..20 {
            let events = poll(&shared.servers[0], 10).await?;
            settle(&shared.servers[0], "ack", &events).await?;
            sizes.push(events.len());
        }
        // The first polls find out which shards have events.
        assert_eq!(sizes[10..], [10; 10], "{sizes:?}");
        Ok(())
    });
}

#[test]
fn the_first_poll_at_each_node_gets_ten_from_a_backlog() {
    run_scenario(Plan::calm(4335), |shared| async move {
        backlog(&shared, 8, GroupSettings::default(), (0..400).map(|key| key.to_string())).await?;
        for server in &shared.servers {
            assert_eq!(poll(server, 10).await?.len(), 10, "{server}");
        }
        Ok(())
    });
}

#[test]
fn an_event_that_crashes_a_poller_is_isolated_without_a_delivery_limit() {
    run_scenario(Plan::calm(4331), |shared| async move {
        let settings = GroupSettings { ack_deadline_ms: Some(2_000), ..GroupSettings::default() };
        backlog(&shared, 1, settings, (0..5).map(|key| key.to_string())).await?;
        let mut finished = 0;
        let began = Instant::now();
        while finished < 4 {
            assert!(began.elapsed() < ms(30_000), "{finished} of 4 neighbours have finished");
            let events = poll(&shared.servers[0], 10).await?;
            if !events.is_empty() && events.iter().all(|event| event["event"]["id"] != "0") {
                settle(&shared.servers[0], "ack", &events).await?;
                finished += events.len();
            }
        }
        Ok(())
    });
}

async fn open_socket(server: &str) -> turmoil::Result<WebSocketStream<TcpStream>> {
    let stream = TcpStream::connect(server.parse::<SocketAddr>()?).await?;
    Ok(client_async(format!("ws://{server}/v1/topics/{TOPIC}/groups/ws/ws"), stream).await?.0)
}

async fn next_frame(socket: &mut WebSocketStream<TcpStream>) -> turmoil::Result<Value> {
    loop {
        if let Message::Text(text) = timeout(ms(20_000), socket.next()).await?.ok_or("the socket is closed")?? {
            return Ok(serde_json::from_str(&text)?);
        }
    }
}

#[test]
fn a_websocket_consumer_acks_at_another_node_after_a_planned_stop() {
    run_scenario(plan(4332, ms(30_000), vec![(ms(100), Fault::Stop { node: 0 })]), |shared| async move {
        prepare(&shared, &["ws"]).await?;
        let mut socket = open_socket(&shared.servers[0]).await?;
        let running = next_frame(&mut socket).await?;
        shared.phase.send_replace(Phase::Storm);
        assert_eq!(next_frame(&mut socket).await?["type"], "problem");
        drop(socket);

        let mut socket = open_socket(&shared.servers[1]).await?;
        sleep(ms(12_000)).await;
        socket.send(Message::text(json!({"type": "ack", "tokens": [running["token"]]}).to_string())).await?;
        let mut frames = [next_frame(&mut socket).await?, next_frame(&mut socket).await?];
        frames.sort_by_key(|frame| frame["type"] == "event");
        assert_eq!(frames[0], json!({"type": "acked", "ack": 1, "refused": []}));
        assert_eq!(frames[1]["event"]["id"], "next");
        Ok(())
    });
}

#[test]
#[ignore = "for `cargo xtask proof`"]
fn slow_jobs_at_a_webhook_with_one_worker_are_not_dead_lettered() {
    run_scenario(plan(4336, ms(200_000), Vec::new()), |shared| async move {
        let settings = GroupSettings { max_deliveries: Some(3), ..GroupSettings::default() };
        let client = backlog(&shared, 1, settings, (0..9).map(|key| key.to_string())).await?;
        // Like a synchronous server, it also runs the requests that have timed out.
        let free_at = Arc::new(Mutex::new(Instant::now()));
        bind_webhook(&client, "http", move |_| {
            let mut free_at = free_at.lock().expect("no holder panics");
            *free_at = (*free_at).max(Instant::now()) + ms(12_000);
            let end = *free_at;
            async move {
                tokio::time::sleep_until(end).await;
                Response::builder().status(204)
            }
        })
        .await?;
        sleep(ms(130_000)).await;
        until_acked(&client, "http").await;
        assert!(client.groups().parked(TOPIC, "http", "").await?.events.is_empty());
        Ok(())
    });
}

#[test]
fn a_backlog_does_not_queue_in_a_webhook_with_two_workers() {
    run_scenario(Plan::calm(4333), |shared| async move {
        let client = backlog(&shared, 1, GroupSettings::default(), (0..100).map(|key| key.to_string())).await?;
        let workers = Arc::new(Semaphore::new(2));
        let waits = Arc::new(Mutex::new(Vec::new()));
        let recorded = waits.clone();
        bind_webhook(&client, "http", move |_| {
            let workers = workers.clone();
            let waits = recorded.clone();
            async move {
                let arrived = Instant::now();
                let _worker = workers.acquire().await;
                waits.lock().expect("no holder panics").push(arrived.elapsed());
                sleep(ms(500)).await;
                Response::builder().status(204)
            }
        })
        .await?;
        until_acked(&client, "http").await;

        let waits = waits.lock().expect("no holder panics");
        assert!(waits.len() == 100 && waits.iter().all(|wait| *wait < ms(2_000)), "{waits:?}");
        Ok(())
    });
}
