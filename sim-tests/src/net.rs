//! quinn and TCP over turmoil's sockets.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream, UdpSocket};
use weft_host::{BoxFuture, Connection, Listener};

use crate::firewall::Traffic;
use crate::history::HistoryEvent;
use crate::host::NodeControl;
use crate::trace;
use crate::workload::thrift;

type Readable = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// A QUIC socket on turmoil's UDP. It drops and duplicates datagrams at the rates set in its `NodeControl`.
pub(crate) struct SimUdp {
    control: Arc<NodeControl>,
    at: SocketAddr,
    open: Arc<BoundSocket>,
}

/// A bound socket. The node's `NodeControl` also holds it, so that it can be closed after a crash, as a kernel would,
/// even if leaked state of the dead process still refers to it.
#[derive(Default)]
pub(crate) struct BoundSocket {
    state: Mutex<OpenState>,
}

#[derive(Default)]
struct OpenState {
    socket: Option<Arc<UdpSocket>>,
    readable: Option<Readable>,
}

impl BoundSocket {
    fn state(&self) -> MutexGuard<'_, OpenState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the socket. Call it on the simulated host to which the socket belongs.
    pub(crate) fn close(&self) {
        *self.state() = OpenState::default();
    }
}

impl SimUdp {
    pub(crate) async fn bind(control: Arc<NodeControl>, at: SocketAddr) -> io::Result<Arc<Self>> {
        let socket = UdpSocket::bind(at).await?;
        let at = socket.local_addr()?;
        let open = Arc::new(BoundSocket::default());
        open.state().socket = Some(Arc::new(socket));
        control.opened(open.clone());
        Ok(Arc::new(Self { control, at, open }))
    }
}

impl std::fmt::Debug for SimUdp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "udp {}", self.at)
    }
}

/// turmoil's UDP has no back-pressure on sends.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for SimUdp {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        // max_transmit_segments is 1, so a transmit is one datagram.
        let is_dropped = self.control.is_gone() || self.control.firewall.drops(transmit.destination.ip(), Traffic::Udp);
        let copies = if is_dropped { 0 } else { self.control.copies() };
        let Some(socket) = self.open.state().socket.clone() else { return Ok(()) };
        for _ in 0..copies {
            trace::sent("udp", &self.control.name, Some(transmit.destination), transmit.contents);
            match socket.try_send_to(transmit.contents, transmit.destination) {
                Ok(_) => {}
                // To QUIC, a missing route or listener is packet loss, not a socket error.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [io::IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.open.state();
        let Some(socket) = state.socket.clone() else { return Poll::Pending };
        loop {
            // A pending `readable` holds turmoil's receive lock: it is polled to its end and dropped before
            // `try_recv_from`, which would otherwise report WouldBlock for ever.
            if let Some(readable) = state.readable.as_mut() {
                ready!(readable.as_mut().poll(cx))?;
                state.readable = None;
            }
            let mut count = 0;
            while count < buffers.len().min(meta.len()) {
                match socket.try_recv_from(&mut buffers[count]) {
                    Ok((len, addr)) => {
                        meta[count] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                        count += 1;
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) => return Poll::Ready(Err(error)),
                }
            }
            if count > 0 {
                return Poll::Ready(Ok(count));
            }
            let socket = socket.clone();
            state.readable = Some(Box::pin(async move { socket.readable().await }));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.at)
    }

    fn may_fragment(&self) -> bool {
        false // true turns MTU discovery off
    }
}

/// TCP of a simulated host.
pub(crate) struct SimListener {
    control: Arc<NodeControl>,
    listener: TcpListener,
    at: SocketAddr,
}

impl SimListener {
    pub(crate) async fn bind(control: Arc<NodeControl>, at: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(at).await?;
        let at = listener.local_addr()?;
        Ok(SimListener { control, listener, at })
    }
}

impl Listener for SimListener {
    fn local_addr(&self) -> SocketAddr {
        self.at
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            let (stream, remote) = self.listener.accept().await?;
            let mut io = SimTcp::new(Some(self.control.clone()), stream);
            io.thrift_client = (self.at.port() == thrift::LISTENER_PORT).then_some(remote);
            Ok(Connection { io: Box::new(io), remote })
        })
    }
}

/// Opens a connection from the current host. `control` is `None` for a client.
pub(crate) async fn connect(control: Option<Arc<NodeControl>>, to: SocketAddr) -> io::Result<SimTcp> {
    if control.as_ref().is_some_and(|control| control.firewall.drops(to.ip(), Traffic::Tcp)) {
        std::future::pending::<()>().await;
    }
    Ok(SimTcp::new(control, TcpStream::connect(to).await?))
}

/// A TCP stream whose writes are part of the trace.
pub struct SimTcp {
    control: Option<Arc<NodeControl>>,
    stream: TcpStream,
    /// The remote address, if this is a node's end of a Thrift client's connection.
    thrift_client: Option<SocketAddr>,
    read_bytes: u64,
    pub(crate) written_bytes: u64,
}

impl Drop for SimTcp {
    fn drop(&mut self) {
        if let (Some(client), Some(control)) = (self.thrift_client, &self.control)
            && let Some(history) = control.history.get()
            && turmoil::sim_elapsed().is_some()
        {
            history.add(&control.name, HistoryEvent::ThriftClosed { client, bytes: self.read_bytes });
        }
    }
}

impl SimTcp {
    fn new(control: Option<Arc<NodeControl>>, stream: TcpStream) -> SimTcp {
        SimTcp { control, stream, thrift_client: None, read_bytes: 0, written_bytes: 0 }
    }

    pub(crate) fn local(&self) -> io::Result<SocketAddr> {
        self.stream.local_addr()
    }

    pub(crate) fn remote(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }
}

impl AsyncRead for SimTcp {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.read_bytes += (buffer.filled().len() - filled) as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SimTcp {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.control.as_ref().is_some_and(|control| control.is_gone()) {
            return Poll::Pending;
        }
        if let (Some(control), Ok(remote)) = (&self.control, self.remote())
            && control.firewall.drops(remote.ip(), Traffic::Tcp)
        {
            return Poll::Ready(Ok(data.len()));
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data))?;
        self.written_bytes += written as u64;
        let name = self.control.as_ref().map_or("client", |control| &control.name);
        trace::sent("tcp", name, None, &data[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
