//! Outlier ejection, retries, attempt timeouts and hedging, with instances that pass their health checks but fail calls.

mod service;

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_proto::v1::{Balance, OutlierDetection, Policy, RetryPolicy};
use weft_sim::workload::calls::Call;

use super::instances::TestResult;
use super::scenarios::{ms, seeds};
use service::{Behaviour, FAILURE_MESSAGE, TestService, simulate};

const PLAIN: Call =
    Call { id: 0, service: None, key: None, idempotent: false, work_ms: 0, timeout: None, cancel_after: None };
const IDEMPOTENT: Call = Call { idempotent: true, ..PLAIN };

/// Makes calls for `duration`, about 30 per second, and returns the failures.
async fn trickle(service: &TestService, call: Call, duration: Duration) -> Vec<String> {
    let until = Instant::now() + duration;
    let mut failures = Vec::new();
    while Instant::now() < until {
        let (failed, ()) = tokio::join!(service.calls(call, 3, 3), sleep(ms(100)));
        failures.extend(failed);
    }
    failures
}

async fn ejects_and_readmits(nodes: Vec<String>) -> TestResult<()> {
    let service = TestService::start(&nodes).await?;
    service.set(0, Behaviour::FailInHeaders);
    let failures = service.calls(PLAIN, 1_500, 16).await;
    assert!((5..15).contains(&failures.len()), "under 1% of 1,500 calls fail: {}", failures.len());
    assert_eq!(service.take_received().iter().sum::<usize>(), 1_500, "nothing runs twice");

    // The second of three instances is not ejected, and gets no more than its share.
    service.set(1, Behaviour::FailInTrailers);
    service.calls(PLAIN, 200, 8).await;
    let received = service.take_received();
    assert!(received[0] <= 2 && (40..=125).contains(&received[1]), "{received:?}");

    service.set(0, Behaviour::Succeed);
    service.set(1, Behaviour::Succeed);
    service.configure(Balance::RoundRobin, Vec::new()).await?;
    let began = Instant::now();
    while service.take_received()[0] == 0 {
        assert!(began.elapsed() < ms(17_000), "no probe came");
        trickle(&service, PLAIN, ms(100)).await;
    }
    service.calls(PLAIN, 150, 30).await;
    let warming = service.take_received();
    assert!(warming[0] < 20, "slow start: {warming:?}");
    sleep(ms(10_000)).await;
    assert_eq!(service.calls(PLAIN, 150, 30).await, [""; 0]);
    assert_eq!(service.take_received(), [50, 50, 50]);
    Ok(())
}

#[test]
fn an_instance_that_fails_fast_is_ejected_probed_and_readmitted() {
    for seed in seeds([351, 352]) {
        simulate(seed, ejects_and_readmits);
    }
}

async fn ejects_by_rate(nodes: Vec<String>) -> TestResult<()> {
    let service = TestService::start(&nodes).await?;
    // The failures never come in a row, and a long ejection shows as an instance without calls.
    let detection = OutlierDetection { ejection_ms: 60_000, ..OutlierDetection::default() };
    let policies = vec![Policy { outlier_detection: Some(detection), ..Policy::default() }];
    service.configure(Balance::LeastRequest, policies.clone()).await?;

    // Deadlines that no instance can meet, and cancellations, are the client's own.
    service.calls(PLAIN, 60, 6).await;
    let slow = Call { work_ms: 5_000, ..PLAIN };
    for call in [Call { timeout: Some(ms(300)), ..slow }, Call { cancel_after: Some(ms(1_200)), ..slow }] {
        assert_eq!(service.calls(call, 60, 20).await.len(), 60);
    }
    service.configure(Balance::RoundRobin, policies.clone()).await?;
    service.take_received();
    service.calls(PLAIN, 300, 30).await;
    assert_eq!(service.take_received(), [100, 100, 100]);

    service.configure(Balance::LeastRequest, policies).await?;
    service.set(1, Behaviour::FailEveryOther);
    assert!(!trickle(&service, PLAIN, ms(10_000)).await.is_empty());
    service.take_received();
    assert_eq!(service.calls(PLAIN, 100, 20).await, [""; 0]);
    assert_eq!(service.take_received()[1], 0);
    Ok(())
}

#[test]
fn an_instance_that_fails_half_its_calls_is_ejected_but_impatient_clients_eject_none() {
    for seed in seeds([353, 354]) {
        simulate(seed, ejects_by_rate);
    }
}

async fn retries(nodes: Vec<String>) -> TestResult<()> {
    let service = TestService::start(&nodes).await?;
    let configure = async |retry: Option<RetryPolicy>| {
        let outlier_detection = Some(OutlierDetection { disabled: true, ..OutlierDetection::default() });
        service.configure(Balance::RoundRobin, vec![Policy { outlier_detection, retry, ..Policy::default() }]).await
    };
    configure(None).await?;
    // The first instance is local to the client's node, and the second is remote.
    for failure in [Behaviour::FailInHeaders, Behaviour::FailInTrailers] {
        service.set(0, failure);
        service.set(1, failure);
        assert_eq!(service.calls(IDEMPOTENT, 12, 3).await, [""; 0], "{failure:?}");
        assert_eq!(service.take_received()[2], 12);
        assert_eq!(service.calls(PLAIN, 12, 3).await.len(), 8);
        assert_eq!(service.take_received(), [4, 4, 4], "a call that is not idempotent runs once");
    }

    service.set(2, Behaviour::FailInTrailers);
    let failures = service.calls(IDEMPOTENT, 1, 1).await;
    assert!(failures[0].contains(FAILURE_MESSAGE), "the instance's own response: {failures:?}");
    assert_eq!(service.take_received(), [1, 1, 1]);

    configure(Some(RetryPolicy { statuses: vec!["ABORTED".into()], ..RetryPolicy::default() })).await?;
    assert_eq!(service.calls(IDEMPOTENT, 3, 1).await.len(), 3);
    assert_eq!(service.take_received(), [1, 1, 1], "UNAVAILABLE is not listed");

    service.set(0, Behaviour::Succeed);
    service.set(1, Behaviour::Hang);
    service.set(2, Behaviour::Succeed);
    let timeout = RetryPolicy { attempt_timeout_ms: 300, ..RetryPolicy::default() };
    for retry in [timeout, RetryPolicy { hedge_after_ms: 300, ..RetryPolicy::default() }] {
        configure(Some(retry.clone())).await?;
        let began = Instant::now();
        assert_eq!(service.calls(IDEMPOTENT, 9, 9).await, [""; 0], "{retry:?}");
        assert!((ms(300)..ms(600)).contains(&began.elapsed()), "{retry:?}: {:?}", began.elapsed());
        assert_eq!(service.calls(Call { timeout: Some(ms(700)), ..PLAIN }, 3, 3).await.len(), 1);
        let received = service.take_received();
        assert_eq!((received[1], received.iter().sum::<usize>()), (4, 15), "{retry:?}");
        sleep(ms(300)).await;
        assert_eq!(service.hanging(), 0, "abandoned attempts are cancelled: {retry:?}");
    }

    let timeout = Policy { method: "Echo".into(), timeout_ms: 200, ..Policy::default() };
    let outlier_detection = Some(OutlierDetection { disabled: true, ..OutlierDetection::default() });
    service.configure(Balance::RoundRobin, vec![Policy { outlier_detection, ..Policy::default() }, timeout]).await?;
    let failures = service.calls(PLAIN, 3, 3).await;
    assert!(failures.len() == 1 && failures[0].starts_with("Deadline"), "the method's timeout: {failures:?}");

    configure(None).await?;
    (0..3).for_each(|index| service.set(index, Behaviour::FailInHeaders));
    service.take_received();
    let began = Instant::now();
    service.calls(IDEMPOTENT, 400, 40).await;
    let retries = service.take_received().iter().sum::<usize>() - 400;
    let budget = 100 + 400 / 5 + began.elapsed().as_millis() as usize / 100;
    assert!((100..=budget).contains(&retries), "{retries} retries, with a budget of {budget}");
    Ok(())
}

#[test]
fn idempotent_calls_are_retried_by_status_timed_out_and_hedged_within_the_budget() {
    for seed in seeds([355, 356]) {
        simulate(seed, retries);
    }
}
