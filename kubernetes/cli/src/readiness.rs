//! Finds out whether a pod is ready, while no node can tell its agent.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::probe::Probe;

/// How long a result is reused. It is the kubelet's shortest period.
const RESULT_TTL: Duration = Duration::from_secs(1);

/// The probes on which a pod's readiness depends.
pub struct ReadinessProbes {
    ip: IpAddr,
    probes: Vec<Probe>,
    state: Mutex<ProbeResults>,
}

#[derive(Default)]
struct ProbeResults {
    checked_at: Option<Instant>,
    passing_since: Option<Instant>,
}

impl ReadinessProbes {
    /// Takes the value of `--readiness`.
    ///
    /// # Errors
    /// It is not a list of probes.
    pub fn new(ip: IpAddr, probes: &str) -> serde_json::Result<Arc<ReadinessProbes>> {
        Ok(Arc::new(ReadinessProbes { ip, probes: serde_json::from_str(probes)?, state: Mutex::default() }))
    }

    /// Returns whether all of them pass. Unless the pod `was_ready`, they must have done so for their initial delays, because the agent
    /// cannot tell when a container has started.
    pub async fn pass(self: Arc<Self>, was_ready: bool) -> bool {
        let mut state = self.state.lock().await;
        if state.checked_at.is_none_or(|at| at.elapsed() >= RESULT_TTL) {
            let results = futures::future::join_all(self.probes.iter().map(|probe| probe.run(self.ip))).await;
            let now = Instant::now();
            let passing_since = results.iter().all(Result::is_ok).then_some(state.passing_since.unwrap_or(now));
            *state = ProbeResults { checked_at: Some(now), passing_since };
        }
        let delay = self.probes.iter().map(|probe| probe.initial_delay_seconds).max().unwrap_or(0);
        state.passing_since.is_some_and(|since| was_ready || since.elapsed().as_secs() >= delay.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_pod_is_ready_once_all_its_probes_pass() {
        let ip = IpAddr::from([127, 0, 0, 1]);
        let sockets = [(); 2].map(|()| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((ip, 0).into()).unwrap();
            socket
        });
        let probe = |socket: &TcpSocket| json!({"tcpSocket": {"port": socket.local_addr().unwrap().port()}, "timeoutSeconds": 60});
        let probes = ReadinessProbes::new(ip, &json!(sockets.each_ref().map(probe)).to_string()).unwrap();

        let [first, second] = sockets;
        let first = first.listen(8).unwrap();
        assert!(!probes.clone().pass(false).await && !probes.clone().pass(true).await);
        let _second = second.listen(8).unwrap();
        tokio::time::sleep(RESULT_TTL).await;
        assert!(probes.pass(false).await);

        let mut delayed = json!([{"tcpSocket": {"port": first.local_addr().unwrap().port()}}]);
        delayed[0]["initialDelaySeconds"] = 3_600.into();
        let delayed = ReadinessProbes::new(ip, &delayed.to_string()).unwrap();
        assert!(!delayed.clone().pass(false).await && delayed.pass(true).await);
    }
}
