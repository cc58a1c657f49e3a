//! Changes of settings and quotas. None of them permits Weft to lose or repeat accepted work.

use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::sleep;
use weft_proto::v1::Balance;
use weft_sdk::{ConfigureServiceRequest, DurableCalls, GroupSettings, Quota, Retention};

use super::Operator;
use crate::mix::Activity;
use crate::plan::Expectation;
use crate::workload::durable::service::{self, HOUR_MS};
use crate::workload::pipeline::stages;
use crate::workload::{TOPIC, calls, consume, ms};

impl Operator {
    /// Changes one setting of a topic, a group or a service.
    pub(super) async fn change_setting(&self, rng: &mut StdRng) -> String {
        let plan = &self.shared.plan;
        let (topic, group) = match &self.pipeline {
            Some(pipeline) if rng.random_bool(0.5) => (pipeline.topics[0].as_str(), stages::GROUP),
            _ => (TOPIC, consume::GROUP),
        };
        match rng.random_range(0..6) {
            0 => {
                let retention =
                    Retention { partition_bytes: Some(rng.random_range(0..3) << 30), ..Retention::default() };
                self.request(async |client| client.topics().retention(topic, retention).await).await;
                format!("the retention of {topic}")
            }
            1 => {
                let bytes = rng.random_range(1..64) << 12;
                self.request(async |client| client.topics().event_bytes_max(topic, bytes).await).await;
                format!("the event size of {topic}")
            }
            2 => {
                for paused in [true, false] {
                    self.configure_group(topic, group, GroupSettings { paused: Some(paused), ..Default::default() })
                        .await;
                    sleep(ms(rng.random_range(0..500))).await;
                }
                format!("a pause of {group}")
            }
            3 => {
                let ack_deadline_ms = Some(rng.random_range(800..3_000));
                let max_in_flight = Some([0, 4, 64][rng.random_range(0..3)]);
                self.configure_group(
                    topic,
                    group,
                    GroupSettings { ack_deadline_ms, max_in_flight, ..Default::default() },
                )
                .await;
                // Not repeated, because a cluster rejects it until its upgrade is finalized.
                let limits = GroupSettings {
                    max_concurrent: Some([0, 24, 200][rng.random_range(0..3)]),
                    rate_limit: Some([0, 1_000][rng.random_range(0..2)]),
                    fair_header: Some(["", "tenant"][rng.random_range(0..2)].into()),
                    ..Default::default()
                };
                let _ = self.client.groups().configure(topic, group, limits).await;
                format!("the limits of {group}")
            }
            4 if plan.has(Activity::KeyedCalls) || plan.has(Activity::QueuedCalls) => {
                let idempotency_window_ms = rng.random_range(HOUR_MS / 6..HOUR_MS * 2);
                let settings = service::settings(DurableCalls { idempotency_window_ms, ..DurableCalls::default() });
                self.request(async |client| client.services().update(settings.clone()).await).await;
                format!("the window of {}", service::SERVICE)
            }
            _ => {
                let settings = ConfigureServiceRequest {
                    service: calls::SERVICE.into(),
                    balance: [Balance::LeastRequest, Balance::RoundRobin][rng.random_range(0..2)].into(),
                    timeout_ms: Some(rng.random_range(10_000..20_000)),
                    ..ConfigureServiceRequest::default()
                };
                self.request(async |client| client.services().update(settings.clone()).await).await;
                format!("the balancing of {}", calls::SERVICE)
            }
        }
    }

    async fn configure_group(&self, topic: &str, group: &str, settings: GroupSettings) {
        self.request(async |client| client.groups().configure(topic, group, settings.clone()).await).await;
    }

    /// Sets a quota for a few seconds. The workload exceeds it only if the plan allows requests to fail.
    pub(super) async fn impose_quota(&self, rng: &mut StdRng) -> String {
        let plan = &self.shared.plan;
        let mut quota = Quota {
            publish_bytes_per_second: 16 << 20,
            calls_per_second: 2_000,
            stored_bytes_max: 1 << 30,
            ..Quota::default()
        };
        if plan.expects == Expectation::Recovery {
            match rng.random_range(0..3) {
                0 if !plan.measures_write_gaps() => quota.publish_bytes_per_second = 8 << 10,
                1 if !plan.measures_write_gaps() => quota.stored_bytes_max = 1 << 10,
                _ => quota.calls_per_second = 10,
            }
        }

        self.request(async |client| client.access().set_quota(quota.clone()).await).await;
        sleep(ms(rng.random_range(1_000..6_000))).await;
        self.request(async |client| client.access().set_quota(Quota::default()).await).await;
        format!("{quota:?}")
    }
}
