//! Responds to the kubelet: with the agent's own state, and with the results of the probes and hooks that it runs.
//!
//! With `--serve-pod`, Kubernetes alone decides whether the pod gets calls. With `--serve`, the pod is registered while its readiness
//! probes pass, and is ready only once it is registered.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weft_common::pod_status::PodStatus;
use weft_host::{AcceptMetrics, Acceptor, Connection, ConnectionLimits, ConnectionPermit, Listener, Tasks};

use crate::probe::Probe;

/// The port on which an agent responds to the kubelet.
pub const PROBE_PORT: u16 = 7412;
const LIMITS: ConnectionLimits = ConnectionLimits { connections_max: 512, handshakes_max: 256 };
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between attempts to connect to a starting application.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the first open port waits for the others. A Service may list ports that the application never opens.
const OTHER_PORTS_WAIT: Duration = Duration::from_secs(5);

/// How long a stopping container waits for the deregistration. There is none if it is only being restarted.
const DEREGISTRATION_WAIT: Duration = Duration::from_secs(10);
/// The time after that in which all nodes learn of it, and running calls finish.
const CALLS_WAIT: Duration = Duration::from_secs(5);
/// The longest time by which the agent delays an application's SIGTERM.
pub const STOP_DELAY_SECONDS_MAX: u64 = DEREGISTRATION_WAIT.as_secs() + CALLS_WAIT.as_secs();

/// How long the start of an agent that knows the mesh's addresses waits for its first announcement.
const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(5);

/// How a pod's ports become instances.
pub enum Membership {
    /// Service discovery registers them.
    Discovered {
        status: watch::Receiver<PodStatus>,
        /// Whether the application's connections fail until a node has responded, as they do in a new pod.
        needs_node: bool,
    },
    /// The agent registers them, and sets this value while they are registered.
    Registered(watch::Receiver<bool>),
}

/// The state of an agent's pod.
pub struct PodLifecycle {
    ip: IpAddr,
    probes: BTreeMap<String, Probe>,
    state: Mutex<PodState>,
    serving: watch::Sender<bool>,
    membership: Membership,
    started_at: Instant,
}

#[derive(Default)]
struct PodState {
    is_listening: bool,
    is_terminating: bool,
    /// By the name of the readiness probe.
    containers: BTreeMap<String, ContainerReadiness>,
}

#[derive(Default)]
struct ContainerReadiness {
    is_ready: bool,
    /// The number of results in a row that contradict `is_ready`.
    streak: u32,
}

impl ContainerReadiness {
    fn record(&mut self, has_passed: bool, threshold: u32) {
        self.streak = if has_passed == self.is_ready { 0 } else { self.streak + 1 };
        if self.streak >= threshold {
            *self = ContainerReadiness { is_ready: has_passed, streak: 0 };
        }
    }
}

impl PodLifecycle {
    /// Takes the values of `--probe`.
    ///
    /// # Errors
    /// A probe is invalid.
    pub fn new(ip: IpAddr, flags: &[String], membership: Membership) -> Result<Arc<PodLifecycle>> {
        let mut probes = BTreeMap::new();
        let mut state = PodState::default();
        for flag in flags {
            let (name, probe) = flag.split_once('=').context("--probe must be NAME=JSON")?;
            probes.insert(name.to_owned(), serde_json::from_str(probe).with_context(|| format!("--probe {name}"))?);
            if name.ends_with("/readinessProbe") {
                state.containers.insert(name.to_owned(), ContainerReadiness::default());
            }
        }
        Ok(Arc::new(PodLifecycle {
            ip,
            probes,
            state: Mutex::new(state),
            serving: watch::Sender::new(false),
            membership,
            started_at: Instant::now(),
        }))
    }

    /// Serves probes until the process exits. Returns whether the application, which listens on `ports`, should get calls.
    pub fn start(
        self: Arc<Self>,
        tasks: &Tasks,
        listener: Box<dyn Listener>,
        ports: Vec<SocketAddr>,
    ) -> watch::Receiver<bool> {
        let serving = self.serving.subscribe();
        tasks.spawn("application ports", self.clone().await_ports(ports));
        let acceptor = Acceptor::new("probes", listener, LIMITS, AcceptMetrics::default(), tasks.stopping().clone());
        let serve = move |connection, permit, _| self.clone().serve(connection, permit);
        tasks.spawn("accept probes", acceptor.serve(tasks.clone(), "probe", serve));
        serving
    }

    fn update(&self, change: impl FnOnce(&mut PodState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let is_serving = state.is_listening && !state.is_terminating && state.containers.values().all(|it| it.is_ready);
        self.serving.send_replace(is_serving);
    }

    async fn await_ports(self: Arc<Self>, mut closed: Vec<SocketAddr>) {
        let mut first_opened: Option<Instant> = None;
        while !closed.is_empty() && first_opened.is_none_or(|opened| opened.elapsed() < OTHER_PORTS_WAIT) {
            sleep(POLL_INTERVAL).await;
            for port in std::mem::take(&mut closed) {
                match TcpStream::connect(port).await {
                    Ok(_) => first_opened = first_opened.or(Some(Instant::now())),
                    Err(_) => closed.push(port),
                }
            }
        }
        self.update(|state| state.is_listening = true);
    }

    async fn serve(self: Arc<Self>, Connection { io, remote }: Connection, permit: ConnectionPermit) {
        // Until its first byte, a connection can be displaced, so idle ones cannot lock the kubelet out.
        let mut io = BufReader::new(io);
        if permit.handshake(REQUEST_TIMEOUT, Box::pin(io.fill_buf())).await.is_none() {
            return;
        }
        let service = service_fn(|request: Request<Incoming>| {
            let pod = self.clone();
            async move {
                let path = request.uri().path();
                let mut response = Response::new(String::new());
                if let Err(error) = pod.handle(path, remote.ip()).await {
                    // The kubelet ignores the status of a hook. Only a broken connection fails it.
                    if is_hook(path) {
                        eprintln!("the HTTP hook {path} has failed: {error:#}");
                        return Err(error);
                    }
                    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                    *response.body_mut() = format!("{error:#}\n");
                }
                Ok(response)
            }
        });

        let mut server = http1::Builder::new();
        server.keep_alive(false).max_buf_size(16 << 10).timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT);
        // A probe that the kubelet has abandoned must still finish, and count as a failure.
        let _ = server.half_close(true).serve_connection(TokioIo::new(io), service).await;
    }

    /// Anyone can reach this port, so nothing of a request is passed to the application, and only its status is returned.
    async fn handle(&self, path: &str, from: IpAddr) -> Result<()> {
        match (path.trim_start_matches('/'), &self.membership) {
            ("started", Membership::Discovered { status, needs_node }) => {
                // A pod that gets ready before it is announced would get plaintext.
                let has_response = status.borrow().is_announced || status.borrow().failure.is_some();
                // An agent that restarts in an outage of Weft must not keep its running pod from being ready.
                let has_waited = !needs_node && self.started_at.elapsed() >= ANNOUNCEMENT_WAIT;
                ensure!(has_response || has_waited, "no node has responded; see the agent's log");
            }
            ("started", Membership::Registered(_)) => {}
            ("ready", Membership::Discovered { status, .. }) => {
                let PodStatus { is_announced, failure, .. } = status.borrow().clone();
                ensure!(
                    is_announced,
                    "the agent is not announced: {}",
                    failure.as_deref().unwrap_or("no node has responded")
                );
            }
            ("ready", Membership::Registered(registered)) => {
                ensure!(self.state.lock().is_listening, "the application accepts no connections on 127.0.0.1");
                ensure!(*self.serving.borrow(), "the application is not ready");
                ensure!(*registered.borrow(), "the pod is not registered; see the agent's log");
            }
            ("deregister", _) => {
                ensure!(from == self.ip, "only the pod itself can deregister");
                self.update(|state| state.is_terminating = true);
            }
            ("drained", Membership::Discovered { status, .. }) => {
                let has_served = status.borrow().has_served;
                if has_served {
                    sleep(CALLS_WAIT).await;
                }
            }
            ("drained", Membership::Registered(registered)) => {
                let mut registered = registered.clone();
                let deregistered = async move { registered.wait_for(|is_registered| !*is_registered).await.is_ok() };
                let _ = timeout(DEREGISTRATION_WAIT, deregistered).await;
                sleep(CALLS_WAIT).await;
            }
            (name, _) => self.run_probe(name).await?,
        }
        Ok(())
    }

    async fn run_probe(&self, name: &str) -> Result<()> {
        let probe = self.probes.get(name).context("there is no such probe")?;
        if is_hook(name) {
            return probe.run_as_hook(self.ip).await;
        }
        let result = probe.run(self.ip).await;
        self.update(|state| {
            if let Some(container) = state.containers.get_mut(name) {
                container.record(result.is_ok(), probe.threshold(result.is_ok()));
            }
        });
        result
    }
}

fn is_hook(name: &str) -> bool {
    name.ends_with("/lifecycle/postStart") || name.ends_with("/lifecycle/preStop")
}

/// Makes the agent of this pod deregister. A sidecar gets SIGTERM only after the application has exited, which is too late.
///
/// # Errors
/// The agent does not respond.
pub async fn deregister(ip: IpAddr) -> Result<()> {
    let request =
        json!({"httpGet": {"port": PROBE_PORT, "path": "/deregister"}, "timeoutSeconds": REQUEST_TIMEOUT.as_secs()});
    serde_json::from_value::<Probe>(request)?.run(ip).await.context("cannot reach the pod's agent")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_pod_starts_once_a_node_responds_and_is_ready_once_it_is_announced() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let status = watch::Sender::new(PodStatus::default());
        let [pod, restarted] = [true, false].map(|needs_node| {
            PodLifecycle::new(ip, &[], Membership::Discovered { status: status.subscribe(), needs_node }).unwrap()
        });
        restarted.handle("/started", ip).await.unwrap_err();
        sleep(ANNOUNCEMENT_WAIT).await;
        restarted.handle("/started", ip).await.unwrap();
        pod.handle("/started", ip).await.unwrap_err();

        status.send_modify(|status| status.failure = Some("nodes cannot reach the pod".into()));
        pod.handle("/started", ip).await.unwrap();
        pod.handle("/ready", ip).await.unwrap_err();

        for (has_served, delay) in [(false, Duration::ZERO), (true, CALLS_WAIT)] {
            status.send_replace(PodStatus { is_announced: true, failure: None, has_served });
            pod.handle("/ready", ip).await.unwrap();
            let began = Instant::now();
            pod.handle("/drained", ip).await.unwrap();
            assert_eq!(began.elapsed(), delay);
        }
    }

    #[tokio::test]
    async fn the_pod_gets_calls_while_its_probe_passes_and_it_is_not_terminating() {
        let application = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = application.local_addr().unwrap();
        let kubelet = IpAddr::from([192, 0, 2, 1]);
        let probe = json!({"tcpSocket": {"port": address.port()}, "failureThreshold": 2, "timeoutSeconds": 60});
        let registered = watch::Sender::new(false);
        let [pod, deleted] = [(); 2].map(|()| {
            let membership = Membership::Registered(registered.subscribe());
            PodLifecycle::new(address.ip(), &[format!("a/readinessProbe={probe}")], membership).unwrap()
        });
        for pod in [&pod, &deleted] {
            pod.clone().await_ports(vec![address]).await;
            assert!(!*pod.serving.borrow());
            pod.handle("/a/readinessProbe", kubelet).await.unwrap();
            assert!(*pod.serving.borrow());
            pod.handle("/ready", kubelet).await.unwrap_err();
        }

        registered.send_replace(true);
        pod.handle("/deregister", kubelet).await.unwrap_err();
        pod.handle("/ready", kubelet).await.unwrap();
        deleted.handle("/deregister", address.ip()).await.unwrap();
        deleted.handle("/a/readinessProbe", kubelet).await.unwrap();
        assert!(!*deleted.serving.borrow());

        drop(application);
        for is_serving in [true, false] {
            pod.handle("/a/readinessProbe", kubelet).await.unwrap_err();
            assert_eq!(*pod.serving.borrow(), is_serving);
        }
    }
}
