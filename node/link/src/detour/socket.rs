//! A QUIC endpoint whose packets travel in a detour, each after its length as a u16.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, ServerConfig, TokioRuntime, UdpPoller};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, split};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Detour;
use crate::peers::code;
use crate::{Inner, MTU_MAX, tls};

/// The address of both ends. QUIC needs one, but no packet is sent to it.
pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
/// The packets that wait in each direction. Further outgoing ones are dropped, which QUIC takes for congestion.
const PACKETS_MAX: usize = 256;

type Packet = Vec<u8>;

/// An endpoint for one connection. Once this value is dropped, the detour ends with that connection.
pub(super) struct DetourEndpoint {
    pub(super) quic: Endpoint,
    _handshake: DropGuard,
}

impl DetourEndpoint {
    pub(super) fn start(inner: &Inner, detour: Detour, server: Option<ServerConfig>) -> io::Result<DetourEndpoint> {
        let (outgoing, unsent) = mpsc::channel(PACKETS_MAX);
        let (received, incoming) = mpsc::channel(PACKETS_MAX);
        let socket = Arc::new(DetourSocket { outgoing, incoming: Mutex::new(incoming) });
        let config = tls::endpoint(&inner.host, &inner.config, &inner.me)?;
        let quic = Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))?;

        let handshake = CancellationToken::new();
        let unused = wait_until_unused(quic.clone(), handshake.clone(), inner.closing.clone());
        let endpoint = quic.clone();
        inner.tasks.spawn("link detour", async move {
            let mut detour = detour;
            let (reader, writer) = split(&mut detour.io);
            tokio::select! {
                _ = read_packets(reader, received) => {}
                _ = write_packets(writer, unsent) => {}
                () = unused => {}
            }
            // QUIC must first read the last packets, which may give the peer's reason for closing.
            tokio::task::yield_now().await;
            endpoint.close(code::SILENT, b"its detour has ended");
        });
        Ok(DetourEndpoint { quic, _handshake: handshake.drop_guard() })
    }
}

async fn wait_until_unused(endpoint: Endpoint, handshake: CancellationToken, closing: CancellationToken) {
    handshake.cancelled().await;
    endpoint.set_server_config(None);
    if closing.run_until_cancelled(endpoint.wait_idle()).await.is_none() {
        endpoint.close(code::STOPPING, b"the node is shutting down");
        endpoint.wait_idle().await;
    }
}

async fn read_packets(mut reader: impl AsyncRead + Unpin, packets: mpsc::Sender<Packet>) -> io::Result<()> {
    loop {
        let length = reader.read_u16().await?;
        if length > MTU_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut packet = vec![0; length.into()];
        reader.read_exact(&mut packet).await?;
        packets.send(packet).await.map_err(io::Error::other)?;
    }
}

async fn write_packets(writer: impl AsyncWrite + Unpin, mut packets: mpsc::Receiver<Packet>) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);
    while let Some(packet) = packets.recv().await {
        writer.write_u16(packet.len() as u16).await?;
        writer.write_all(&packet).await?;
        if packets.is_empty() {
            writer.flush().await?;
        }
    }
    Ok(())
}

#[derive(Debug)]
struct DetourSocket {
    outgoing: mpsc::Sender<Packet>,
    incoming: Mutex<mpsc::Receiver<Packet>>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for DetourSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let _ = self.outgoing.try_send(transmit.contents.to_vec());
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // After the detour's end, its task closes the endpoint.
        let Poll::Ready(Some(packet)) = self.incoming.lock().poll_recv(cx) else { return Poll::Pending };
        let len = packet.len().min(buffers[0].len());
        buffers[0][..len].copy_from_slice(&packet[..len]);
        meta[0] = RecvMeta { addr: ADDRESS, len, stride: len.max(1), ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(ADDRESS)
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read_all(bytes: &[u8]) -> Vec<Packet> {
        let (sender, mut receiver) = mpsc::channel(bytes.len() + 1);
        futures::executor::block_on(read_packets(bytes, sender)).expect_err("the input ends");
        std::iter::from_fn(|| receiver.try_recv().ok()).collect()
    }

    #[test]
    fn a_packet_follows_its_length() {
        assert_eq!(read_all(&[0, 2, 7, 8, 0, 0, 0, 3, 9]), [vec![7, 8], vec![]]);
        let oversized = [&(MTU_MAX + 1).to_be_bytes()[..], &[0; 7_000]].concat();
        assert_eq!(read_all(&oversized), [[0; 0]; 0]);
    }

    proptest! {
        #[test]
        fn packets_arrive_unchanged(packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..2_000), 0..8)) {
            let (sender, receiver) = mpsc::channel(8);
            packets.iter().for_each(|packet| sender.try_send(packet.clone()).expect("the queue has space"));
            drop(sender);
            let mut bytes = Vec::new();
            futures::executor::block_on(write_packets(&mut bytes, receiver)).expect("memory takes all");
            prop_assert_eq!(read_all(&bytes), packets);
        }
    }
}
