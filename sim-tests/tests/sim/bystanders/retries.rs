//! Retries wait for as long as an instance asks them to, in all protocols.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use tokio::time::Instant;
use weft_proto::v1::{Balance, OutlierDetection, Policy, RetryPolicy};
use weft_sim::workload::{Phase, WorkloadContext};

use super::service::{Call, PROTOCOLS, Protocol, Reply, TestService};
use super::simulate;
use crate::scenarios::{ms, seeds};

async fn check_pauses(shared: &WorkloadContext, protocol: Protocol, number: u16) -> Result<()> {
    let service = TestService::new(shared, protocol, number);
    for instance in 0..2 {
        service.add_instance(shared, instance, "v1", 100, Reply::Succeed).await?;
    }
    let statuses = if protocol == Protocol::Http { vec!["429".into(), "503".into()] } else { Vec::new() };
    let policy = Policy {
        retry: Some(RetryPolicy { attempts_max: 3, statuses, ..RetryPolicy::default() }),
        outlier_detection: Some(OutlierDetection { disabled: true, ..OutlierDetection::default() }),
        ..Policy::default()
    };
    service.configure(shared, Balance::RoundRobin, policy).await?;

    // The reply, the requested pause, the client's timeout, and the second in which each attempt starts.
    let cases: &[(Reply, &str, Option<u64>, &[u64])] = match protocol {
        Protocol::Grpc => &[
            (Reply::Fail, "2", None, &[0, 2, 4]),
            (Reply::Fail, "2", Some(3_000), &[0, 2]),
            (Reply::Fail, "-1", None, &[0]),
        ],
        Protocol::Http => &[
            (Reply::Throttle, "2", None, &[0, 2, 4]),
            (Reply::Throttle, "99999999999999999999", None, &[0]),
            (Reply::Throttle, "Tue, 31 Dec 2999 23:59:59 GMT", None, &[0]),
            (Reply::Throttle, "soon", None, &[0, 0, 0]),
            (Reply::Fail, "2", None, &[0, 0, 2]),
        ],
        Protocol::Thrift => &[(Reply::Fail, "2", None, &[0, 0, 2]), (Reply::Fail, "2", Some(1_500), &[0, 0])],
    };
    for &(reply, pause, timeout_ms, expected) in cases {
        let began = Instant::now();
        let call = Call { reply, timeout_ms, ..Call::default() }.with("weft-idempotent", true).with("x-pause", pause);
        ensure!(service.client(0).call(call).await.is_err(), "{protocol:?}: the call succeeded");
        let runs = std::mem::take(&mut *service.runs());
        let seconds: Vec<u64> = runs.iter().map(|run| (run.at - began).as_secs()).collect();
        let is_prompt = runs.last().is_some_and(|run| run.at.elapsed() < ms(400));
        ensure!(seconds == expected && is_prompt, "{protocol:?}, {reply:?} with {pause}: attempts at {seconds:?}");
    }
    Ok(())
}

async fn pauses(shared: WorkloadContext) -> turmoil::Result {
    shared.phase.send_replace(Phase::Storm);
    try_join_all(PROTOCOLS.into_iter().zip(0..).map(|(protocol, number)| check_pauses(&shared, protocol, number)))
        .await?;
    Ok(())
}

#[test]
fn retries_honour_retry_after_and_pushback() {
    for seed in seeds([5_431, 5_432]) {
        simulate(seed, pauses);
    }
}
