//! Token revocation with open streams. The streams end on every node that learns of it, even while another node is
//! down. A partitioned node delivers no new events to the token's holder. Also, what visitors can read.

mod cluster_mode;
mod tenants;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use weft_sdk::{Client, Error, ErrorCode, Permission, Role, StartAt, Token};
use weft_sim::plan::{Fault, Plan};
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "orders";
/// A node's downtime, and the latest time by which it has rejoined, in milliseconds.
const AWAY_MS: u64 = 4_000;
const BACK_MS: u64 = AWAY_MS + 15_000;
/// The time within which a node that knows of a revocation must end the token's streams.
const REVOKED_MS: u64 = 1_000;

/// The node that does not learn of the revocation immediately.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnreachableNode {
    None,
    CutOff(usize),
    Dead(usize),
}

/// When an observer ended, and the events that it had received.
struct Ended {
    at: Instant,
    seen: Vec<String>,
}

/// Observes through one node until the token is rejected. Signals `began` for each event.
async fn observe(shared: WorkloadContext, node: usize, token: Token, began: mpsc::Sender<()>) -> Ended {
    let mut seen = Vec::new();
    loop {
        let watching = async {
            let client = shared.connect_as(node, &token).await?;
            let mut observer = client.subscriber(TOPIC).start(StartAt::Earliest).observe().await?;
            while let Some(observed) = observer.next().await? {
                seen.push(observed.event()?.id);
                // The receiver only waits for the first few signals.
                let _ = began.try_send(());
            }
            Ok::<(), Error>(())
        };
        match watching.await {
            Err(error) if error.code() == ErrorCode::Unauthenticated => return Ended { at: Instant::now(), seen },
            _ => sleep(ms(100)).await,
        }
    }
}

/// Publishes one event, and waits out any downtime of the shard leader.
async fn publish(client: &Client, id: &str) -> anyhow::Result<()> {
    let producer = loop {
        match client.producer(TOPIC).linger(ms(0)).timeout(ms(60_000)).open().await {
            Ok(producer) => break producer,
            Err(Error::Deadline(_)) => {}
            Err(error) => return Err(error.into()),
        }
    };
    let event = weft_sdk::Event { id: id.to_owned(), ..weft_sdk::event("k", "v") };
    producer.send(event).await?.await?;
    Ok(())
}

/// Revokes a token, and retries through registry failovers.
async fn revoke(client: &Client, id: &str) {
    while let Err(error) = client.access().revoke_token(id, false).await {
        if error.code() == ErrorCode::NotFound {
            return;
        }
        sleep(ms(50)).await;
    }
}

async fn client(shared: WorkloadContext, away: UnreachableNode) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    while admin.topics().create(TOPIC, 1).await.is_err() && admin.topics().describe(TOPIC).await.is_err() {
        sleep(ms(100)).await;
    }
    let role = Role { name: "reader".into(), allows: vec![Permission::Subscribe.into()], ..Role::default() };
    admin.access().set_role(role).await?;
    admin.access().grant("reader", "cart").await?;
    let made = admin.access().create_token("cart", Vec::new(), None).await?;
    let token = Token::new(&made.text)?;
    let id = made.token.unwrap_or_default().id;
    publish(&admin, "first").await?;
    let (began, mut all_began) = mpsc::channel(3);
    let observers = [0, 1, 2].map(|node| tokio::spawn(observe(shared.clone(), node, token.clone(), began.clone())));
    for _ in &observers {
        timeout(ms(20_000), all_began.recv()).await?;
    }
    shared.phase.send_replace(Phase::Storm);
    // Wait until the plan's fault, if any, has begun.
    sleep(ms(1_000)).await;
    revoke(&admin, &id).await;
    let revoked = Instant::now();
    publish(&admin, "late").await?;
    for (node, observer) in observers.into_iter().enumerate() {
        let Ended { at, seen } = timeout(ms(60_000), observer).await??;
        let took = at.saturating_duration_since(revoked);
        let is_cut_off = away == UnreachableNode::CutOff(node);
        let max = ms(if is_cut_off || away == UnreachableNode::Dead(node) { BACK_MS } else { REVOKED_MS });
        if took > max {
            return Err(format!("node {node}: a revoked token stayed valid for {took:?} more").into());
        }
        assert!(!is_cut_off || !seen.iter().any(|id| id == "late"), "a partitioned node delivered a new event");
    }
    Ok(())
}

#[test]
fn revocation_ends_open_streams_on_every_node() {
    for seed in seeds([161, 162]) {
        run_scenario(Plan { enforces_access: true, ..plan(seed, ms(10_000), Vec::new()) }, |shared| {
            client(shared, UnreachableNode::None)
        });
    }
}

/// Kills each node in turn, which covers both the registry's leader and the partition's.
#[test]
fn revocation_ends_open_streams_after_failover() {
    let without = |seed, node| {
        let faults = vec![(ms(500), Fault::Kill { node, away: ms(AWAY_MS) })];
        Plan { enforces_access: true, ..plan(seed, ms(10_000), faults) }
    };
    run_scenario(without(165, 0), |shared| client(shared, UnreachableNode::Dead(0)));
    run_scenario(without(166, 1), |shared| client(shared, UnreachableNode::Dead(1)));
    run_scenario(without(167, 2), |shared| client(shared, UnreachableNode::Dead(2)));
}

#[test]
fn partitioned_node_delivers_no_new_events_to_revoked_token() {
    for seed in seeds([163, 164]) {
        let fault = Fault::Partition { side: vec![2], clients: false, lasts: ms(AWAY_MS) };
        let parted = Plan { enforces_access: true, ..plan(seed, ms(10_000), vec![(ms(500), fault)]) };
        run_scenario(parted, |shared| client(shared, UnreachableNode::CutOff(2)));
    }
}

/// Negative test: one node misses the revocation, while the client expects every node to apply it.
#[test]
#[ignore = "for `cargo xtask proof`"]
#[should_panic(expected = "a revoked token stayed valid for")]
fn check_fails_if_a_node_misses_the_revocation() {
    let fault = Fault::Partition { side: vec![2], clients: false, lasts: ms(3 * AWAY_MS) };
    let parted = Plan { enforces_access: true, ..plan(163, ms(10_000), vec![(ms(500), fault)]) };
    run_scenario(parted, |shared| client(shared, UnreachableNode::None));
}

#[test]
fn visitors_use_what_is_public_and_see_nothing_else() {
    async fn client(shared: WorkloadContext) -> turmoil::Result {
        let admin = super::dead_letters::connect(&shared).await;
        admin.topics().create(TOPIC, 1).await?;
        admin.topics().create("salaries", 1).await?;
        shared.phase.send_replace(Phase::Storm);
        let site =
            Role { allows: vec![Permission::Call.into()], services: vec!["http:site".into()], ..Role::default() };
        let allows = vec![Permission::Publish.into(), Permission::Subscribe.into()];
        for role in [site, Role { allows, topics: vec![TOPIC.into()], ..Role::default() }] {
            let has_topic = !role.topics.is_empty();
            admin
                .access()
                .set_role(Role { name: "visitors".into(), namespaces: vec!["default".into()], ..role })
                .await?;
            admin.access().grant("visitors", "anonymous").await?;
            sleep(ms(REVOKED_MS)).await;
            let connector = weft_sdk::Connector::new(weft_sim::workload::dial);
            let visitor = Client::builder().servers(&shared.servers).connector(connector).connect().await?;

            let reads = [
                visitor.topics().list().await.err(),
                visitor.topics().describe("salaries").await.err(),
                visitor.groups().describe("salaries", "payroll").await.err(),
                visitor.services().list().await.err(),
                visitor.cluster().members().await.err(),
                visitor.cluster().status().await.err(),
            ];
            assert_eq!(reads.map(|error| Some(error?.code())), [Some(ErrorCode::Unauthenticated); 6]);
            if has_topic {
                publish(&visitor, "first").await?;
                let mut consumer = visitor.subscriber(TOPIC).start(StartAt::Earliest).group("public").await?;
                consumer.next().await?.handle.ack_confirmed().await?;
            }
        }
        Ok(())
    }
    run_scenario(Plan { enforces_access: true, ..plan(7501, ms(10_000), Vec::new()) }, client);
}

#[test]
fn a_starting_node_accepts_a_token_that_was_created_while_it_was_down() {
    let faults = vec![(ms(0), Fault::Kill { node: 2, away: ms(AWAY_MS) })];
    run_scenario(Plan { enforces_access: true, ..plan(1019, ms(6_000), faults) }, |shared| async move {
        let admin = shared.connect_pinned(0).await;
        admin.access().grant("admin", "cart").await?;
        shared.phase.send_replace(Phase::Storm);
        sleep(ms(AWAY_MS / 2)).await;
        let token = Token::new(&admin.access().create_token("cart", Vec::new(), None).await?.text)?;

        while turmoil::net::TcpStream::connect(shared.servers[2].as_str()).await.is_err() {
            sleep(ms(1)).await;
        }
        shared.connect_as(2, &token).await?.topics().list().await?;
        Ok(())
    });
}
