//! Rolling restarts and drains, as the manual describes them.

use tokio::time::sleep;
use weft_sdk::InstanceBuilder;

use super::{Operator, ignore_missing};
use crate::history::HistoryEvent;
use crate::mix::Activity;
use crate::plan::Fault;
use crate::workload::calls::SLOW_WORK_MS;
use crate::workload::{Phase, RETRY_DELAY, WorkloadContext, ms, now_us};

/// One service's instance on one of the instances' hosts.
#[derive(Clone)]
pub(super) struct DeployedInstance {
    host: usize,
    service: String,
    address: String,
    registration: InstanceBuilder,
}

impl WorkloadContext {
    /// Includes an instance in the rolling restart, if the plan has one.
    pub(in crate::workload) fn deployed(
        &self,
        host: usize,
        service: &str,
        address: &str,
        registration: &InstanceBuilder,
    ) {
        if self.plan.has(Activity::RestartInstances) {
            let instance = DeployedInstance {
                host,
                service: service.into(),
                address: address.into(),
                registration: registration.clone(),
            };
            self.operations().instances.push(instance);
        }
    }
}

impl Operator {
    /// Stops a node once the cluster is healthy, and waits until it is back.
    pub(super) async fn restart_node(&self, node: usize) -> Option<String> {
        let _turn = self.maintenance.lock().await;
        self.wait_until_healthy(node).await;
        if self.shared.phase() != Phase::Storm {
            return None;
        }

        let name = format!("n{}", node + 1);
        let started = format!("{name} starts");
        let stopped_us = now_us();
        self.shared.operations().requested.push(Fault::Stop { node });
        while !self
            .shared
            .history
            .has_since(stopped_us, |what| matches!(what, HistoryEvent::Fault { text } if *text == started))
        {
            sleep(RETRY_DELAY).await;
        }
        self.wait_until_healthy(node).await;
        Some(name)
    }

    async fn wait_until_healthy(&self, node: usize) {
        let cluster = self.shared.connect_pinned(node).await.cluster();
        // A plan's wrong clocks are never corrected.
        let has_wrong_clock = self.shared.plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Clock { .. }));
        let is_expected = |problem: &String| has_wrong_clock && problem.contains("the clock of");
        while !cluster.status().await.is_ok_and(|status| status.problems.iter().all(is_expected)) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Drains the first node, which shares its zone with the fourth.
    pub(super) async fn drain(&self) -> String {
        const NODE: &str = "n1";
        let _turn = self.maintenance.lock().await;
        self.request(async |client| client.cluster().drain(NODE).await).await;
        loop {
            let members = self.request(async |client| client.cluster().members().await).await;
            if members.iter().filter(|it| it.name == NODE).all(|it| it.replicas == 0 && it.instances == 0 && !it.voter)
            {
                return NODE.to_owned();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Deregisters a host's instances, lets their calls finish, restarts the host, and registers them again.
    pub(super) async fn restart_instance(&self, host: usize) -> String {
        let instances: Vec<_> =
            self.shared.operations().instances.iter().filter(|it| it.host == host).cloned().collect();
        for DeployedInstance { service, address, .. } in &instances {
            self.request(async |client| ignore_missing(client.services().deregister(service, address).await)).await;
        }
        sleep(ms(SLOW_WORK_MS.end + 500)).await;

        self.shared.operations().requested.push(Fault::Instance { instance: host, away: RETRY_DELAY });
        sleep(2 * RETRY_DELAY).await;
        for instance in &instances {
            self.request(async |_| instance.registration.register_once().await).await;
        }
        // Their first health checks must pass before the next host's turn.
        sleep(ms(1_000)).await;
        format!("i{}", host + 1)
    }
}
