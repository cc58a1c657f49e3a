//! A former leader receives old responses from its followers after its successor has acknowledged a write.

use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_sdk::{Client, KeyValue, Retention};
use weft_sim::cluster::{CLIENTS, Cluster};
use weft_sim::history::History;
use weft_sim::plan::Plan;
use weft_sim::workload::WorkloadContext;

use super::host::seeded;
use super::scenarios::{ms, seeds, settings, transfer_leadership};

const TOPIC: &str = "state";
/// The scenario takes a few simulated seconds.
const RUN_MAX: Duration = ms(60_000);
/// After this long, n1 would consider itself isolated and reject the read without asking its followers.
const HOLD_MAX: Duration = ms(4_500);
/// The old responses are delivered one at a time, so that the leader acts on each before it reads the next.
const REPLAY_INTERVAL: Duration = ms(2);

/// What happens to the messages between n1 and the other nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Links {
    Normal,
    /// The followers receive n1's messages, and theirs are held.
    ResponsesHeld,
    AllHeld,
    /// n1 receives the held messages in their order, and its own stay held.
    Replaying,
}

async fn create_topic(client: &Client) {
    let retention = Retention { compacted: Some(true), ..Retention::default() };
    while client.topics().create_kept(TOPIC, 1, 0, Duration::ZERO, retention).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
}

async fn value(store: &KeyValue) -> Result<Option<Vec<u8>>, weft_sdk::Error> {
    Ok(store.get("key").await?.map(|entry| entry.event.data.to_vec()))
}

async fn client(shared: WorkloadContext, links: Rc<Cell<Links>>) -> turmoil::Result {
    let admin = shared.connect_with_retry(1).await;
    create_topic(&admin).await;
    transfer_leadership(&admin, TOPIC, "n1").await;
    // The first client may have moved to any node while the cluster was starting.
    let other = shared.connect_with_retry(1).await;
    assert_eq!(other.connected_to().as_ref(), Some(&shared.servers[1]));
    let at_leader = shared.connect_with_retry(0).await;
    assert_eq!(at_leader.connected_to().as_ref(), Some(&shared.servers[0]));
    let old_store = at_leader.key_value(TOPIC);
    let new_store = other.key_value(TOPIC);
    new_store.put("key", "old").await?;
    assert_eq!(value(&old_store).await?, Some(b"old".into()));
    sleep(ms(200)).await;

    // Several appends are in flight, and the followers have acknowledged them.
    links.set(Links::ResponsesHeld);
    for _ in 0..3 {
        let client = at_leader.clone();
        tokio::spawn(async move {
            client.publish(TOPIC, vec![weft_sdk::event("other", "x")], weft_sdk::Ack::Committed).await
        });
        sleep(ms(20)).await;
    }
    links.set(Links::AllHeld);
    let held_at = Instant::now();
    // A query that is sent on to n1 would wait for its own timeout.
    let owner = async || Some(timeout(ms(200), other.cluster().shards()).await.ok()?.ok()?.remove(0).owner);
    while !matches!(owner().await.as_deref(), Some("n2" | "n3")) {
        sleep(ms(20)).await;
    }
    assert!(held_at.elapsed() < HOLD_MAX, "the election took {:?}", held_at.elapsed());
    new_store.put("key", "new").await?;
    assert!(held_at.elapsed() < HOLD_MAX, "the successor took {:?}", held_at.elapsed());

    let replay = async {
        sleep(ms(30)).await;
        links.set(Links::Replaying);
        sleep(ms(400)).await;
        links.set(Links::Normal);
    };
    let (read, ()) = tokio::join!(value(&old_store), replay);
    assert_ne!(read.ok(), Some(Some(b"old".into())), "the former leader served a stale read");
    Ok(())
}

/// Delivers up to `count` of the held messages on each link of `leader`, either those that it sent or those sent to it.
fn deliver(cluster: &Cluster<'_>, leader: IpAddr, followers: &[IpAddr], is_from_leader: bool, count: usize) {
    cluster.sim.links(|links| {
        for link in links {
            let (one, other) = link.pair();
            if followers.iter().any(|follower| [(leader, *follower), (*follower, leader)].contains(&(one, other))) {
                let held = link.filter(|sent| (sent.pair().0.ip() == leader) == is_from_leader);
                held.take(count).for_each(turmoil::SentRef::deliver);
            }
        }
    });
}

#[test]
fn old_responses_do_not_confirm_a_read_at_a_former_leader() {
    for (seed, in_flight_max) in seeds([(521, 4), (522, 2), (523, 8), (524, 1)]) {
        // The followers elect a leader before the failure detector closes the links.
        let settings = settings(&[
            ("raft.shard_heartbeat", "100ms"),
            ("raft.shard_election", "300ms"),
            ("raft.registry_heartbeat", "50ms"),
            ("raft.registry_election", "200ms"),
            ("raft.quiesce", "false"),
            ("gossip.suspect_to_down", "20s"),
        ]);
        let plan = Plan { shards: 1, in_flight_max, settings, ..Plan::calm(seed) };
        seeded(seed, move || {
            let history = History::default();
            let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
            let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
            let links = Rc::new(Cell::new(Links::Normal));
            cluster.sim.client(CLIENTS, client(shared, links.clone()));
            let leader = cluster.sim.lookup("n1");
            let followers = ["n2", "n3"].map(|name| cluster.sim.lookup(name));

            let mut previous = Links::Normal;
            let mut replay_at = Duration::ZERO;
            while !cluster.tick(false).expect("the client passes") {
                let now = cluster.sim.elapsed();
                assert!(now < RUN_MAX, "seed {seed} is stuck");
                match (std::mem::replace(&mut previous, links.get()), links.get()) {
                    (Links::Normal, Links::Normal) => {}
                    (Links::Normal, _) => followers.iter().for_each(|follower| cluster.sim.hold(leader, *follower)),
                    (_, Links::Normal) => followers.iter().for_each(|follower| cluster.sim.release(leader, *follower)),
                    (_, Links::ResponsesHeld) => deliver(&cluster, leader, &followers, true, usize::MAX),
                    (_, Links::Replaying) if now >= replay_at => {
                        deliver(&cluster, leader, &followers, false, 1);
                        replay_at = now + REPLAY_INTERVAL;
                    }
                    (_, Links::AllHeld | Links::Replaying) => {}
                }
            }
        });
    }
}
