//! An HTTP service works on an event for longer than its group's ack deadline.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};

use weft_proto::v1::{ConfigureServiceRequest, HandlerState};

use super::*;
use crate::scenarios::transfer_leadership;

const ACK_DEADLINE_MS: u32 = 1_000;
const JOB_MS: u64 = 6_000;

/// The number of jobs that the service has started.
type Starts = Arc<AtomicU64>;

async fn serve_slowly(starts: Starts) -> turmoil::Result {
    let listener = turmoil::net::TcpListener::bind(("0.0.0.0", PORT)).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        let starts = starts.clone();
        let service = tower::service_fn(move |_: Request<Incoming>| {
            starts.fetch_add(1, Ordering::Relaxed);
            async {
                sleep(ms(JOB_MS)).await;
                Ok::<_, Infallible>(Response::new(String::new()))
            }
        });
        tokio::spawn(async move {
            let server = auto::Builder::new(TokioExecutor::new());
            // The connection fails when a call times out.
            let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
        });
    }
}

async fn bound_client(shared: &WorkloadContext) -> turmoil::Result<Client> {
    let client: Client = shared.connect_with_retry(0).await;
    while client.topics().create(TOPIC, 1).await.is_err() {
        sleep(ms(100)).await;
    }
    client.handlers().bind(TOPIC, "billing", &format!("{HTTP_SERVICE}/events"), Binding::default()).await?;
    let settings = GroupSettings { ack_deadline_ms: Some(ACK_DEADLINE_MS), ..GroupSettings::default() };
    client.groups().configure(TOPIC, "billing", settings).await?;
    let address = format!("{}:{PORT}", turmoil::lookup(BILLING));
    client.services().instance(HTTP_SERVICE, &address).ttl(ms(0)).register_once().await?;
    Ok(client)
}

async fn long_jobs(shared: WorkloadContext, starts: Starts) -> turmoil::Result {
    let client = bound_client(&shared).await?;
    let producer = client.producer(TOPIC).open().await?;
    shared.phase.send_replace(Phase::Storm);

    for number in 0..8 {
        producer.push(event(number)).await?;
    }
    producer.flush().await?;
    for node in ["n1", "n2", "n3"] {
        sleep(ms(700)).await;
        transfer_leadership(&client, TOPIC, node).await;
    }
    // A node starts with one call, so the last jobs begin only when the first have ended.
    sleep(ms(3 * JOB_MS)).await;
    assert_eq!(client.groups().describe(TOPIC, "billing").await?.cursors[0].lag, 0, "the jobs are acked");
    assert_eq!(starts.load(Ordering::Relaxed), 8, "each job runs once");

    let timeout = ConfigureServiceRequest {
        service: HTTP_SERVICE.into(),
        timeout_ms: Some(2_000),
        ..ConfigureServiceRequest::default()
    };
    client.services().update(timeout).await?;
    sleep(ms(500)).await;
    producer.push(event(8)).await?;
    producer.flush().await?;
    sleep(ms(3_000)).await;
    let handler = client.handlers().list(None).await?.remove(0);
    assert_eq!(handler.state(), HandlerState::Failing);
    assert!(handler.problem.contains("raise the service's timeout"), "{}", handler.problem);
    Ok(())
}

/// A node learns of a pause before its shard does. Events that it returned with their credit would come back in the same instant,
/// and the simulation would never advance.
async fn paused_backlog(shared: WorkloadContext, _: Starts) -> turmoil::Result {
    let client = bound_client(&shared).await?;
    let producer = client.producer(TOPIC).open().await?;
    shared.phase.send_replace(Phase::Storm);
    for round in 0..4 {
        for number in 0..100 {
            producer.push(Event { key: format!("{round}-{number}").into(), ..event(number) }).await?;
        }
        producer.flush().await?;
        for is_paused in [true, false] {
            let settings = GroupSettings { paused: Some(is_paused), ..GroupSettings::default() };
            client.groups().configure(TOPIC, "billing", settings).await?;
            sleep(ms(200)).await;
        }
    }
    let before = client.groups().describe(TOPIC, "billing").await?.cursors[0].lag;
    sleep(ms(JOB_MS + 1_000)).await;
    assert!(client.groups().describe(TOPIC, "billing").await?.cursors[0].lag < before);
    Ok(())
}

fn run<F: Future<Output = turmoil::Result> + 'static>(seed: u64, client: fn(WorkloadContext, Starts) -> F) {
    seeded(seed, move || {
        let plan = Plan::calm(seed);
        let history = History::default();
        let mut cluster = Cluster::new(&plan, history.clone()).expect("a cluster");
        let starts = Starts::default();
        let counted = starts.clone();
        cluster.sim.host(BILLING, move || serve_slowly(counted.clone()));
        let shared = WorkloadContext::new(&plan, cluster.client_addresses(), Vec::new(), history);
        cluster.sim.client(CLIENTS, client(shared, starts));
        while !cluster.tick(false).expect("the client passes") {}
    });
}

#[test]
fn only_the_services_timeout_limits_a_job() {
    run(67, long_jobs);
}

#[test]
fn a_pause_does_not_make_waiting_events_circulate() {
    run(68, paused_backlog);
}
