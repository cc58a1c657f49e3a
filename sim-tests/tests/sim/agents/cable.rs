//! A host whose outgoing connections to some ports can be cut, as by a pulled cable: nothing arrives, not even a reset.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use weft_cluster_base::ids::Millis;
use weft_host::{BlockingWork, Disk, Io, SocketBuffers, Workers};

use super::*;

#[derive(Clone, Default)]
pub(super) struct Cable(Arc<Mutex<BTreeSet<u16>>>);

impl Cable {
    /// Cuts exactly the connections to these ports.
    pub(super) fn cut(&self, ports: &[u16]) {
        *self.0.lock().unwrap() = ports.iter().copied().collect();
    }

    fn is_cut(&self, port: u16) -> bool {
        self.0.lock().unwrap().contains(&port)
    }

    async fn repaired(&self, port: u16) {
        while self.is_cut(port) {
            sleep(ms(100)).await;
        }
    }

    pub(super) fn of(&self, host: &Arc<dyn Host>) -> Arc<dyn Host> {
        Arc::new(CabledHost { host: host.clone(), cable: self.clone() })
    }
}

struct CabledHost {
    host: Arc<dyn Host>,
    cable: Cable,
}

impl Host for CabledHost {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            self.cable.repaired(to.port()).await;
            let io = Some(self.host.connect(to).await?.io);
            let io = CabledIo { io, port: to.port(), cable: self.cable.clone(), retry: Box::pin(sleep(ms(0))) };
            Ok(Connection { io: Box::new(io), remote: to })
        })
    }

    fn disk(&self) -> Arc<dyn Disk> {
        self.host.disk()
    }

    fn quic(
        &self,
        bind: SocketAddr,
        buffers: SocketBuffers,
        config: quinn::EndpointConfig,
        server: quinn::ServerConfig,
    ) -> BoxFuture<'_, io::Result<(quinn::Endpoint, SocketBuffers)>> {
        self.host.quic(bind, buffers, config, server)
    }

    fn listen(&self, bind: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.host.listen(bind)
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        self.host.resolve(name)
    }

    fn wall(&self) -> Millis {
        self.host.wall()
    }

    fn entropy(&self, buffer: &mut [u8]) {
        self.host.entropy(buffer);
    }

    fn blocking(&self, work: BlockingWork) -> BoxFuture<'static, ()> {
        self.host.blocking(work)
    }

    fn spawn(&self, on: Workers, task: BoxFuture<'static, ()>) -> tokio::task::JoinHandle<()> {
        self.host.spawn(on, task)
    }

    fn abort(&self, reason: &str) -> ! {
        self.host.abort(reason)
    }
}

struct CabledIo {
    io: Option<Box<dyn Io>>,
    port: u16,
    cable: Cable,
    retry: Pin<Box<Sleep>>,
}

impl CabledIo {
    fn poll_io<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Box<dyn Io>>, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if !self.cable.is_cut(self.port) {
            return poll(Pin::new(self.io.as_mut().expect("it is not dropped")), cx);
        }
        while self.retry.as_mut().poll(cx).is_ready() {
            self.retry.as_mut().reset(Instant::now() + ms(100));
        }
        Poll::Pending
    }
}

impl Drop for CabledIo {
    fn drop(&mut self) {
        if self.cable.is_cut(self.port)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (io, cable, port) = (self.io.take(), self.cable.clone(), self.port);
            runtime.spawn(async move {
                cable.repaired(port).await;
                drop(io);
            });
        }
    }
}

impl AsyncRead for CabledIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll_io(cx, |io, cx| io.poll_read(cx, buffer))
    }
}

impl AsyncWrite for CabledIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_io(cx, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(cx, |io, cx| io.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(cx, |io, cx| io.poll_shutdown(cx))
    }
}
