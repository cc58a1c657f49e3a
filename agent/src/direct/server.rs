//! The two paths to the agent of one instance, and the heartbeats on them.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use weft_cluster_agent::Load;
use weft_common::address::connect_first;
use weft_host::{Connection, Io};
use weft_tls::self_issued::peer_fingerprint;
use weft_tunnel::messages::{self, AgentInstance, IdentifiedRequest, PeerHello, PeerVerdict, peer_hello};
use weft_tunnel::{DIRECT_ALPN, agent_tls_name};

use super::DialContext;
use crate::bypasses::MeshAddress;
use crate::heartbeats::{self, HostWatch, Silence};
use crate::nodes::Tunnel;
use crate::socket;
use crate::weak_map::WeakMap;

/// The timeout for reaching the other host. The relay is used after it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest round trip to a host that is known to be up.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The timeout for the TLS handshake. With [`CONNECT_TIMEOUT`], it leaves time for the relay before a grant expires.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for an agent that is the only choice left. Its kernel has accepted the connection, so it is probably just slow.
const LAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long an agent that has not admitted a connection is left to a node, or tried last.
const AVOIDED_FOR: Duration = Duration::from_secs(5);
/// A heartbeat without a response is repeated on a new connection, because TCP's own retransmissions back off.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// A blocked path is probed at doubling intervals up to this one.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);
const TLS_SESSIONS_MAX: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Path {
    Direct,
    Relayed,
}

pub(super) enum PeerStream {
    Direct(Box<dyn Io>, MeshAddress),
    Relayed(Tunnel),
}

impl PeerStream {
    pub(super) fn path(&self) -> Path {
        match self {
            PeerStream::Direct(..) => Path::Direct,
            PeerStream::Relayed(_) => Path::Relayed,
        }
    }

    pub(super) async fn send_hello(&mut self, kind: peer_hello::Kind) -> io::Result<()> {
        self.send(&weft_tunnel::message_frame(&PeerHello { kind: Some(kind) })).await
    }

    async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            PeerStream::Direct(io, _) => {
                io.write_all(bytes).await?;
                io.flush().await
            }
            PeerStream::Relayed(tunnel) => weft_tunnel::send_data(&mut tunnel.io, bytes).await,
        }
    }

    async fn exchange_heartbeat(&mut self) -> io::Result<u8> {
        self.send(&[0]).await?;
        match self {
            PeerStream::Direct(io, _) => io.read_u8().await,
            PeerStream::Relayed(tunnel) => tunnel.io.read_u8().await,
        }
    }
}

pub(super) struct ServerAgent {
    context: Arc<DialContext>,
    instance: AgentInstance,
    /// The agent's address on the direct path.
    address: String,
    pub(super) fingerprint: Vec<u8>,
    /// Each open connection has a clone.
    pub(super) open: Arc<()>,
    identified_tls: Arc<ClientConfig>,
    /// Set by the first grant. An agent of release 0.6 supports only this.
    granted_tls: OnceLock<Arc<ClientConfig>>,
    /// When it last failed to admit a connection, and whether its host was silent.
    failure: Mutex<Option<(Instant, bool)>>,
    tls_name: ServerName<'static>,
    /// Set until a probe finds the direct path open, so that the workload waits for it only once.
    is_blocked: AtomicBool,
    hosts: WeakMap<Path, HostWatch>,
}

impl ServerAgent {
    pub(super) fn new(
        context: Arc<DialContext>,
        instance: AgentInstance,
        address: String,
        fingerprint: &[u8],
    ) -> io::Result<ServerAgent> {
        let mut tls = context.nodes.key.client.clone();
        tls.resumption = Resumption::in_memory_sessions(TLS_SESSIONS_MAX);
        let tls_name = agent_tls_name(&instance.namespace, &instance.service).try_into().map_err(io::Error::other)?;
        Ok(ServerAgent {
            context,
            instance,
            address,
            fingerprint: fingerprint.to_vec(),
            open: Arc::default(),
            identified_tls: Arc::new(tls),
            granted_tls: OnceLock::new(),
            failure: Mutex::default(),
            tls_name,
            is_blocked: AtomicBool::new(false),
            hosts: WeakMap::default(),
        })
    }

    /// Prepares for granted connections. `ca_pem` has the agent's fingerprint.
    pub(super) fn trust(&self, ca_pem: &str) -> io::Result<()> {
        if self.granted_tls.get().is_none() {
            let roots = weft_tls::roots_in(ca_pem).map_err(|reason| io::Error::other(format!("its CA {reason}")))?;
            let mut tls = weft_tls::client(&self.context.nodes.host, Arc::new(roots), &[DIRECT_ALPN])
                .map_err(io::Error::other)?;
            tls.resumption = Resumption::in_memory_sessions(TLS_SESSIONS_MAX);
            self.granted_tls.get_or_init(|| Arc::new(tls));
        }
        Ok(())
    }

    /// Returns whether the host was silent, if an attempt has just failed.
    fn recent_failure(&self) -> Option<bool> {
        self.failure.lock().filter(|(at, _)| at.elapsed() < AVOIDED_FOR).map(|(_, was_silent)| was_silent)
    }

    pub(super) fn load(&self) -> Load {
        let has_failed = self.is_blocked.load(Ordering::Relaxed) || self.recent_failure().is_some();
        Load { open: Arc::strong_count(&self.open) as u32 - 1, has_failed }
    }

    /// Connects on the direct path, and waits for the agent's verdict. A refusal is `PermissionDenied`.
    pub(super) async fn connect_identified(&self, hello: IdentifiedRequest, is_last: bool) -> io::Result<PeerStream> {
        let fail = |was_silent| *self.failure.lock() = Some((Instant::now(), was_silent));
        let (connection, in_mesh) =
            self.dial().await.inspect_err(|error| fail(error.kind() == io::ErrorKind::TimedOut))?;
        let admitting = async {
            let mut io = self.secure(connection, None).await?;
            messages::write(&mut io, &PeerHello { kind: Some(peer_hello::Kind::Identified(hello)) }).await?;
            let PeerVerdict { refusal } = messages::read(&mut io).await?;
            match refusal.is_empty() {
                true => Ok(PeerStream::Direct(io, in_mesh)),
                false => {
                    let reason = weft_common::text::escape(&refusal, &[]).to_string();
                    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
                }
            }
        };
        let within = if is_last { LAST_HANDSHAKE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        let admitted = timeout(within, admitting).await.unwrap_or_else(|late| Err(late.into()));
        admitted.inspect(|_| *self.failure.lock() = None).inspect_err(|_| fail(false))
    }

    /// Connects on the direct path if that works, and otherwise through a node.
    pub(super) async fn connect(self: &Arc<Self>) -> io::Result<PeerStream> {
        if self.is_blocked.load(Ordering::Relaxed) {
            return self.connect_relayed(false).await;
        }
        let error = match self.recent_failure() {
            // The workload has already waited for this path.
            Some(true) => io::ErrorKind::TimedOut.into(),
            _ => match self.connect_directly().await {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            },
        };

        let stream = Box::pin(self.connect_relayed(false)).await?;
        // An outage of both paths may have just ended.
        if let Ok(Ok(dialled)) = timeout(ROUND_TRIP_MAX, self.dial()).await
            && let Ok(direct) = self.secure_path(dialled).await
        {
            *self.failure.lock() = None;
            return Ok(direct);
        }
        if !self.is_blocked.swap(true, Ordering::Relaxed) {
            let AgentInstance { service, address, .. } = &self.instance;
            tracing::warn!(
                service,
                address,
                %error,
                "cannot reach an instance's agent, so a node relays its connections, which end when that node stops"
            );
            self.context.tasks.spawn("path probe", probe_until_open(Arc::downgrade(self)));
        }
        Ok(stream)
    }

    pub(super) async fn refuses_connections(&self) -> bool {
        let dialled = timeout(ROUND_TRIP_MAX, self.dial()).await;
        matches!(dialled, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub(super) async fn is_silent(&self) -> bool {
        self.dial().await.is_err_and(|error| error.kind() != io::ErrorKind::ConnectionRefused)
            && self.connect_relayed(true).await.is_err()
    }

    async fn connect_directly(&self) -> io::Result<PeerStream> {
        self.secure_path(self.dial().await?).await
    }

    async fn dial(&self) -> io::Result<(Connection, MeshAddress)> {
        let host = &self.context.nodes.host;
        let dialling = async {
            let addresses = match self.address.parse() {
                Ok(address) => vec![address],
                Err(_) => host.resolve(&self.address).await?,
            };
            let dial = |address| async move {
                let in_mesh = self.context.mesh_addresses.track(address);
                Ok((host.connect(address).await?, in_mesh))
            };
            connect_first(addresses, dial, sleep).await
        };
        timeout(CONNECT_TIMEOUT, dialling).await?
    }

    async fn secure_path(&self, (connection, in_mesh): (Connection, MeshAddress)) -> io::Result<PeerStream> {
        let io = timeout(HANDSHAKE_TIMEOUT, self.secure(connection, self.granted_tls.get())).await??;
        Ok(PeerStream::Direct(io, in_mesh))
    }

    /// Verifies the agent with `granted_tls`, or else by its fingerprint.
    async fn secure(&self, connection: Connection, granted_tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Io>> {
        weft_host::set_keepalive(&*connection.io, heartbeats::KEEPALIVE_IDLE, heartbeats::AGENT_SILENCE_MAX);
        let connector = TlsConnector::from(granted_tls.unwrap_or(&self.identified_tls).clone());
        let io = connector.connect(self.tls_name.clone(), socket::for_tls(connection.io)).await?;
        if granted_tls.is_none() && peer_fingerprint(io.get_ref().1).is_none_or(|it| self.fingerprint != it) {
            return Err(io::Error::other("another agent has the instance's address"));
        }
        Ok(Box::new(io))
    }

    async fn connect_relayed(&self, is_heartbeat: bool) -> io::Result<PeerStream> {
        let tunnel = self.context.nodes.open_to_agent(self.instance.clone(), is_heartbeat).await;
        tunnel.map(PeerStream::Relayed).map_err(io::Error::other)
    }

    /// Each path has its own heartbeats, because either can fail alone.
    pub(super) fn watch_host(self: &Arc<Self>, path: Path) -> Arc<HostWatch> {
        let server = self.clone();
        let watch = move |silence: Arc<Silence>| async move {
            tokio::select! {
                biased;
                never = Box::pin(server.send_heartbeats(path, &silence)) => match never {},
                never = silence.count(&server.instance.address) => match never {},
            }
        };
        let host = self.hosts.get_or_insert(path, |_| true, || HostWatch::start(&self.context.tasks, watch));
        host.silence.end();
        host
    }

    async fn send_heartbeats(&self, path: Path, silence: &Silence) -> Infallible {
        sleep(heartbeats::INTERVAL).await;
        loop {
            let Err(error) = Box::pin(self.heartbeats_on_one_connection(path, silence)).await;
            // A host that refuses connections is there. If its agent has gone, the connections to it end by themselves.
            if error.kind() == io::ErrorKind::ConnectionRefused {
                silence.end();
            }
            if error.kind() != io::ErrorKind::TimedOut {
                sleep(heartbeats::INTERVAL).await;
            }
        }
    }

    async fn heartbeats_on_one_connection(&self, path: Path, silence: &Silence) -> io::Result<Infallible> {
        let mut stream = match path {
            Path::Direct => {
                let dialled = self.dial().await?;
                silence.end();
                self.secure_path(dialled).await?
            }
            Path::Relayed => self.connect_relayed(true).await?,
        };
        stream.send_hello(peer_hello::Kind::HeartbeatsOf(self.context.nodes.caller_id().into())).await?;
        loop {
            timeout(HEARTBEAT_TIMEOUT, stream.exchange_heartbeat()).await??;
            silence.end();
            sleep(heartbeats::INTERVAL).await;
        }
    }
}

/// Ends when the direct path works, or the agent is forgotten.
async fn probe_until_open(server: Weak<ServerAgent>) {
    let mut interval = Duration::from_secs(1);
    loop {
        sleep(interval).await;
        interval = (interval * 2).min(PROBE_INTERVAL_MAX);
        let Some(server) = server.upgrade() else { return };
        if server.connect_directly().await.is_ok() {
            tracing::info!(address = server.instance.address, "an instance's agent is reachable again");
            *server.failure.lock() = None;
            return server.is_blocked.store(false, Ordering::Relaxed);
        }
    }
}
