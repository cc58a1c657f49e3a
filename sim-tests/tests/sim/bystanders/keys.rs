//! Serial keys in all protocols: their queues, their cancelled streams, and their calls during a handoff.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};
use weft_proto::v1::{Balance, KeyOwnership, Policy, RetryPolicy};
use weft_sim::workload::{Phase, WorkloadContext};

use super::service::{Call, PROTOCOLS, Protocol, Reply, TestService};
use super::simulate;
use crate::scenarios::{ms, seeds};

/// Starts a serial service with one slot and one instance.
async fn start(
    shared: &WorkloadContext,
    protocol: Protocol,
    number: u16,
    retry: Option<RetryPolicy>,
    drain_timeout_ms: u32,
) -> Result<TestService> {
    let service = TestService::new(shared, protocol, number);
    service.add_instance(shared, 0, "v1", 1, Reply::Succeed).await?;
    let ownership = Some(KeyOwnership { serial: true, slots: 1, drain_timeout_ms });
    service.configure(shared, Balance::Owned, Policy { ownership, retry, ..Policy::default() }).await?;
    Ok(service)
}

fn call(id: u64, work_ms: u64) -> Call {
    Call { id, work_ms, ..Call::default() }.with("weft-key", "cart").with("weft-idempotent", true)
}

/// Makes calls through the nodes in turn, 100 ms apart, and returns the runs as pairs of call and instance.
async fn call_in_order(service: &TestService, calls: impl Iterator<Item = Call>) -> Result<Vec<(u64, u16)>> {
    try_join_all(calls.map(async |call| {
        sleep(ms(100 * call.id)).await;
        service.client(call.id as usize).call(call).await
    }))
    .await?;
    Ok(service.runs().iter().map(|run| (run.call, run.instance)).collect())
}

async fn queue_is_not_an_attempt(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let retry = RetryPolicy { attempt_timeout_ms: 700, attempts_max: 1, ..RetryPolicy::default() };
    let service = start(shared, protocol, number, Some(retry), 0).await?;
    let runs = call_in_order(&service, (0..6).map(|id| call(id, 400))).await?;
    ensure!(runs.iter().map(|run| run.0).eq(0..6), "the runs were {runs:?}");
    for node in 0..3 {
        let slow = Call { work_ms: 1_200, ..Call::default() }.with("weft-key", node).with("weft-idempotent", true);
        ensure!(service.client(node).call(slow).await.is_err(), "the timeout does not apply at node {node}");
    }
    Ok(())
}

async fn handoff_keeps_the_order(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let service = start(shared, protocol, number, None, 0).await?;
    let calls = call_in_order(&service, (0..24).map(|id| call(id, if id == 0 { 2_000 } else { 5 })));
    let join = async {
        sleep(ms(700)).await;
        service.add_instance(shared, 1, "v1", 10_000, Reply::Succeed).await
    };
    let (runs, ()) = tokio::try_join!(calls, join)?;
    ensure!(runs.iter().copied().eq((0..24).map(|id| (id, u16::from(id > 0)))), "the runs were {runs:?}");
    Ok(())
}

/// The slot moves because an instance joins, and then because that one leaves.
async fn nested_calls_pass_a_handoff(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let service = start(shared, protocol, number, None, 0).await?;
    let admin = shared.connect_with_retry(0).await;
    for owner in [0, 1] {
        let began = Instant::now();
        let mut client = service.client(number.into());
        let change = async {
            sleep(ms(300)).await;
            match owner {
                0 => service.add_instance(shared, 1, "v1", 10_000, Reply::Succeed).await,
                _ => Ok(admin.services().deregister(&service.name(), &service.address(1)).await?),
            }
        };
        tokio::try_join!(client.call(call(1, 1_500).with("x-nested", "stock")), change)?;
        ensure!(began.elapsed() < ms(2_500), "the call took {:?}", began.elapsed());
        client.call(call(2, 0)).await?;
        let instances: Vec<u16> = service.runs().drain(..).map(|run| run.instance).collect();
        ensure!(instances == [owner, owner, 1 - owner], "the calls ran at {instances:?}");
    }
    Ok(())
}

async fn a_long_call_outlasts_a_handoff(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let service = start(shared, protocol, number, None, 20_000).await?;
    let calls = call_in_order(&service, [call(0, 14_000), call(9, 0)].into_iter());
    let join = async {
        sleep(ms(300)).await;
        service.add_instance(shared, 1, "v1", 10_000, Reply::Succeed).await
    };
    let (runs, ()) = tokio::try_join!(calls, join)?;
    ensure!(runs == [(0, 0), (9, 1)], "the runs were {runs:?}");
    Ok(())
}

async fn a_cancelled_stream_frees_its_key(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let service = start(shared, protocol, number, None, 0).await?;
    for node in 0..3 {
        let streamed = timeout(ms(1_000), service.client(node).call(Call { reply: Reply::Stream, ..call(0, 0) })).await;
        ensure!(streamed.is_err(), "the stream ended: {streamed:?}");
        // The listener takes a second to distinguish an HTTP/1.1 client that has left from one that has half-closed.
        let wait_ms = if protocol == Protocol::Http { 3_000 } else { 2_000 };
        timeout(ms(wait_ms), service.client(node).call(call(1, 0))).await.context("the key is still blocked")??;
    }
    Ok(())
}

async fn serial_keys(shared: WorkloadContext) -> turmoil::Result {
    shared.phase.send_replace(Phase::Storm);
    let shared = &shared;
    let checks = PROTOCOLS.into_iter().zip((0..).step_by(5)).map(async |(protocol, number)| {
        let has_streams = protocol != Protocol::Thrift;
        let results = tokio::join!(
            queue_is_not_an_attempt(shared, protocol, number),
            handoff_keeps_the_order(shared, protocol, number + 1),
            nested_calls_pass_a_handoff(shared, protocol, number + 2),
            a_long_call_outlasts_a_handoff(shared, protocol, number + 3),
            async {
                if has_streams { a_cancelled_stream_frees_its_key(shared, protocol, number + 4).await } else { Ok(()) }
            },
        );
        let named =
            ["queue", "order", "nested call", "long call", "stream"].into_iter().zip(<[Result<()>; 5]>::from(results));
        named
            .filter_map(|(name, result)| Some(format!("{protocol:?}, {name}: {:#}", result.err()?)))
            .collect::<Vec<_>>()
    });
    let failures = futures::future::join_all(checks).await.concat();
    assert!(failures.is_empty(), "seed {}: {failures:#?}", shared.seed());
    Ok(())
}

#[test]
fn serial_calls_keep_their_order_and_their_time_through_queues_and_handoffs() {
    for seed in seeds([5_421, 5_422, 5_423]) {
        simulate(seed, serial_keys);
    }
}
