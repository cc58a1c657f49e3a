//! The production host: the operating system's clock, random numbers, sockets and threads.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module implements the I/O abstraction")]

use std::any::Any;
use std::io;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom, SystemRandom};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use weft_cluster_base::ids::Millis;

use super::threads::{Runtimes, Threads};
use super::{BlockingWork, BoxFuture, Connection, Disk, Host, Io, Listener, SocketBuffers, Stage, Workers};

/// The host of a real process.
pub struct Production {
    disk: Arc<dyn Disk>,
    rng: SystemRandom,
    /// The node's own runtimes. Without them, tasks run on the runtime that spawns them.
    runtimes: Option<Runtimes>,
}

impl Production {
    /// Creates a host that uses `disk` and runs all tasks on the caller's runtime.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Production { disk, rng: SystemRandom::new(), runtimes: None }
    }

    /// Creates a host for a node that serves clients, with separate Raft threads and client workers. The calling
    /// runtime, which must come from [`threads::lane`](super::threads::lane), is the control thread.
    ///
    /// # Errors
    /// Fails if the threads cannot be created.
    pub fn serving(disk: Arc<dyn Disk>, threads: Threads) -> io::Result<Self> {
        Ok(Production { runtimes: Some(Runtimes::start(threads)?), ..Production::new(disk) })
    }
}

/// The listen backlog. It is large, because all clients reconnect at once when a node restarts. The system may cap it
/// (net.core.somaxconn).
const BACKLOG: u32 = 4_096;

/// A listening socket.
fn tcp(bind: SocketAddr) -> io::Result<TcpListener> {
    let socket = if bind.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A previous process leaves connections in TIME_WAIT, which would otherwise block the port.
    socket.set_reuseaddr(true)?;
    socket.bind(bind)?;
    socket.listen(BACKLOG)
}

/// The idle time before TCP keepalive probes start, unless the listener sets another.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The connection is closed if the probes go unanswered for this long.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The fewest probes within the timeout, and the most that Linux accepts.
const KEEPALIVE_PROBES_MIN: u32 = 3;
const KEEPALIVE_PROBES_MAX: u32 = 127;

/// TCP keepalive detects a machine that lost power or its network, even if the protocol has no pings.
fn keepalive(after: Duration, timeout: Duration) -> TcpKeepalive {
    // The range that Linux accepts (tcp(7)).
    let allowed = |time: Duration| time.clamp(Duration::from_secs(1), Duration::from_secs(32_767));
    // After an outage, the next probe finds a host that has restarted.
    let probes = (timeout.div_duration_f64(allowed(after)) as u32).clamp(KEEPALIVE_PROBES_MIN, KEEPALIVE_PROBES_MAX);
    TcpKeepalive::new().with_time(allowed(after)).with_interval(allowed(timeout / probes)).with_retries(probes)
}

/// Enables keepalive and disables Nagle's algorithm.
fn tune(stream: &TcpStream, keepalive: &TcpKeepalive) -> io::Result<()> {
    // If keepalive is unavailable, dead connections just stay open for longer.
    let _ = SockRef::from(stream).set_tcp_keepalive(keepalive);
    stream.set_nodelay(true)
}

/// Closes a plain TCP socket with a reset, so that the other end does not take the data so far for complete. Drops any other stream.
pub fn reset(io: Box<dyn Io>) {
    set_reset_on_close(&*io, true);
}

/// Sets whether closing a plain TCP socket resets it, also if the process is killed. Has no effect on any other stream.
pub fn set_reset_on_close(io: &dyn Io, resets: bool) {
    if let Some(stream) = (io as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only if the connection has already ended.
        let _ = SockRef::from(stream).set_linger(resets.then_some(Duration::ZERO));
    }
}

/// Makes a plain TCP socket probe its peer's host when it has been `idle`, and fail once that has not responded for `silence`. Has
/// no effect on any other stream.
pub fn set_keepalive(io: &dyn Io, idle: Duration, silence: Duration) {
    if let Some(stream) = (io as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only if the connection has already ended.
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive(idle, silence.saturating_sub(idle)));
    }
}

/// Makes a plain TCP socket on Linux fail once data has stayed unacknowledged for `timeout`, instead of about 16 minutes. That
/// includes data that a live peer does not read. Has no effect on any other stream.
pub fn set_user_timeout(io: &dyn Io, timeout: Option<Duration>) {
    #[cfg(target_os = "linux")]
    if let Some(stream) = (io as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only if the connection has already ended.
        let _ = SockRef::from(stream).set_tcp_user_timeout(timeout);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (io, timeout);
}

/// Makes a plain TCP socket on Linux buffer little unsent data. Has no effect on any other stream.
///
/// Otherwise it becomes writable only after a third of up to 4 MB has left, and a slow reader looks like a stalled one.
pub fn limit_unsent(io: &dyn Io) {
    #[cfg(target_os = "linux")]
    if let Some(stream) = (io as &dyn Any).downcast_ref::<TcpStream>() {
        // This fails only if the connection has already ended.
        let _ = SockRef::from(stream).set_tcp_notsent_lowat(256 << 10);
    }
    #[cfg(not(target_os = "linux"))]
    let _ = io;
}

/// Makes the calling runtime poll a plain TCP socket. Otherwise the runtime that accepted it is woken for all of its traffic. Any
/// other stream is returned unchanged.
///
/// # Errors
/// Fails if the socket cannot be registered.
pub fn move_to_this_runtime(io: Box<dyn Io>) -> io::Result<Box<dyn Io>> {
    if !(&*io as &dyn Any).is::<TcpStream>() {
        return Ok(io);
    }
    let stream = (io as Box<dyn Any>).downcast::<TcpStream>().expect("its type was checked");
    Ok(Box::new(TcpStream::from_std(stream.into_std()?)?))
}

impl Host for Production {
    fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    fn quic<'a>(
        &'a self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'a, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        Box::pin(async move {
            let (socket, granted) = udp(bind, buffers)?;
            let endpoint = quinn::Endpoint::new(config, Some(server), socket, Arc::new(QuicRuntime))?;
            Ok((endpoint, granted))
        })
    }

    fn listen<'a>(&'a self, bind: SocketAddr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = tcp(bind)?;
            let local = listener.local_addr()?;
            let keepalive = keepalive(KEEPALIVE_IDLE, KEEPALIVE_TIMEOUT);
            Ok(Box::new(Tcp { listener, local, keepalive }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, to: SocketAddr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let stream = TcpStream::connect(to).await?;
            refuse_self_connection(&stream, to)?;
            tune(&stream, &keepalive(KEEPALIVE_IDLE, KEEPALIVE_TIMEOUT))?;
            Ok(Connection { io: Box::new(stream), remote: to })
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
    }

    fn source_ip(&self, to: SocketAddr) -> io::Result<IpAddr> {
        let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0))?;
        // For UDP this only looks up the route.
        socket.connect(to)?;
        Ok(socket.local_addr()?.ip())
    }

    fn wall(&self) -> Millis {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Millis(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
    }

    fn entropy(&self, buffer: &mut [u8]) {
        if self.rng.fill(buffer).is_err() {
            self.abort("the system's random number generator failed");
        }
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        let running = tokio::task::spawn_blocking(work);
        Box::pin(async move {
            match running.await {
                Ok(()) => {}
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down and dropped the work. The caller must not continue as if it had run.
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        match &self.runtimes {
            Some(runtimes) => runtimes.of(on).spawn(task),
            None => tokio::spawn(task),
        }
    }

    fn runtime(&self, of: Workers) -> Handle {
        self.runtimes.as_ref().map_or_else(Handle::current, |runtimes| runtimes.of(of).clone())
    }

    fn threads(&self) -> Threads {
        self.runtimes.as_ref().map_or(Threads::SINGLE, Runtimes::threads)
    }

    fn abort(&self, reason: &str) -> ! {
        tracing::error!(reason, "aborting the node");
        // The log may be buffered or disabled, so also write to stderr.
        let mut err = io::stderr().lock();
        let _ = writeln!(err, "weft: abort: {reason}");
        let _ = err.flush();
        std::process::abort()
    }
}

/// quinn's tokio runtime, with its tasks attributed to `Stage::Quic`.
#[derive(Debug)]
struct QuicRuntime;

impl quinn::Runtime for QuicRuntime {
    fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn quinn::AsyncTimer>> {
        quinn::TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(Stage::Quic.of(task));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn quinn::AsyncUdpSocket>> {
        quinn::TokioRuntime.wrap_udp_socket(socket)
    }
}

struct Tcp {
    listener: TcpListener,
    local: SocketAddr,
    keepalive: TcpKeepalive,
}

impl Listener for Tcp {
    fn local_addr(&self) -> SocketAddr {
        self.local
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, remote) = self.listener.accept().await?;
            tune(&stream, &self.keepalive)?;
            Ok(Connection { io: Box::new(stream), remote })
        })
    }

    fn keep_alive(&mut self, after: Duration, timeout: Duration) {
        self.keepalive = keepalive(after, timeout);
    }
}

/// Binds a UDP socket with the requested buffer sizes. Also returns the granted sizes.
fn udp(bind: SocketAddr, buffers: SocketBuffers) -> io::Result<(UdpSocket, SocketBuffers)> {
    let socket = Socket::new(Domain::for_address(bind), Type::DGRAM, Some(Protocol::UDP))?;
    if bind.is_ipv6() {
        // `[::]` serves IPv4 too where the system allows it.
        let _ = socket.set_only_v6(false);
    }
    // A refusal only means smaller buffers, which is reported below.
    let _ = socket.set_recv_buffer_size(buffers.receive_bytes);
    let _ = socket.set_send_buffer_size(buffers.send_bytes);
    socket.set_nonblocking(true)?;
    socket.bind(&bind.into())?;
    let granted = SocketBuffers {
        receive_bytes: usable(socket.recv_buffer_size()?),
        send_bytes: usable(socket.send_buffer_size()?),
    };
    Ok((socket.into(), granted))
}

/// Linux reports twice the granted size, and uses the other half for bookkeeping (socket(7)).
fn usable(reported: usize) -> usize {
    if cfg!(target_os = "linux") { reported / 2 } else { reported }
}

/// A socket connects to itself if the kernel gives it the port of a local server that is down. An ordinary close would then keep the
/// server from binding that port for a minute.
fn refuse_self_connection(stream: &TcpStream, to: SocketAddr) -> io::Result<()> {
    if stream.local_addr()? == to {
        crate::set_reset_on_close(stream, true);
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn a_connection_to_itself_is_refused_and_frees_its_port() -> io::Result<()> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        let address = socket.local_addr()?;
        let stream = socket.connect(address).await?;
        assert!(refuse_self_connection(&stream, address).is_err());
        drop(stream);
        tokio::net::TcpSocket::new_v4()?.bind(address)
    }

    #[test]
    fn blocking_work_that_a_shutdown_cancels_never_resolves() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let handle = runtime.handle().clone();
        runtime.shutdown_background();
        let _entered = handle.enter();
        let mut work = Production::new(Arc::new(crate::disk::OsDisk)).blocking(Box::new(|| {}));
        assert!(work.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());
    }

    #[test]
    fn this_machine_is_reached_from_itself() {
        let host = Production::new(Arc::new(crate::disk::OsDisk));
        let to = SocketAddr::from(([127, 0, 0, 1], 9));
        assert_eq!(host.source_ip(to).expect("loopback is up"), to.ip());
    }

    #[tokio::test]
    async fn sets_keepalive_within_system_limits() {
        let listener = tcp(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port");
        let stream = TcpStream::connect(listener.local_addr().expect("it is bound")).await.expect("it connects");
        let socket = SockRef::from(&stream);
        let seconds = Duration::from_secs;
        for (after, timeout, time, interval) in [
            (KEEPALIVE_IDLE, KEEPALIVE_TIMEOUT, KEEPALIVE_IDLE, seconds(10)),
            (Duration::from_millis(10), Duration::from_millis(10), seconds(1), seconds(1)),
            (seconds(20), seconds(880), seconds(20), seconds(20)),
            (seconds(604_800), seconds(604_800), seconds(32_767), seconds(32_767)),
        ] {
            tune(&stream, &keepalive(after, timeout)).expect("it is open");
            assert!(socket.keepalive().expect("it is open"));
            let set = (socket.tcp_keepalive_time(), socket.tcp_keepalive_interval());
            assert_eq!((set.0.expect("it is open"), set.1.expect("it is open")), (time, interval));
        }
    }

    #[tokio::test]
    async fn many_clients_may_wait_to_be_accepted() {
        let listener = tcp(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a free port");
        let at = listener.local_addr().expect("it is bound");
        let connecting = async {
            let mut waiting = Vec::new();
            for _ in 0..400 {
                waiting.push(TcpStream::connect(at).await.expect("it connects"));
            }
            waiting
        };
        let waiting = tokio::time::timeout(Duration::from_secs(20), connecting).await.expect("all fit in the backlog");
        assert_eq!(waiting.len(), 400);
    }
}
