//! Ends a Thrift session, or an HTTP/1.1 or TCP connection, whose instance's host is lost, and never one whose server is only busy.
//!
//! Keepalive tells the two apart, but runs only while no data is pending. The user timeout covers pending data, but also expires if a
//! live server does not read. It is therefore set only while the registry gives a second reason to doubt the instance.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};
use weft_cluster_base::ids::InstanceId;
use weft_cluster_registry::view::ClusterView;
use weft_host::Io;
use weft_net::endpoint::socket;

/// How long the host may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How often the instance's health is read. Watching the registry would wake every session at each change.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A long-lived connection to an instance.
pub(crate) struct WatchedConnection {
    io: Box<dyn Io>,
    view: watch::Receiver<Arc<ClusterView>>,
    instance: InstanceId,
    next_check: Pin<Box<Sleep>>,
    has_user_timeout: bool,
}

impl WatchedConnection {
    pub(crate) fn new(mut io: Box<dyn Io>, view: watch::Receiver<Arc<ClusterView>>, instance: InstanceId) -> Self {
        weft_host::set_keepalive(&**socket(&mut io), SILENCE_MAX / 2, SILENCE_MAX);
        WatchedConnection { io, view, instance, next_check: Box::pin(sleep(CHECK_INTERVAL)), has_user_timeout: false }
    }

    fn check_instance(&mut self) {
        let is_in_doubt = self.view.borrow().registry.instance(self.instance).is_none_or(|instance| !instance.healthy);
        if std::mem::replace(&mut self.has_user_timeout, is_in_doubt) != is_in_doubt {
            weft_host::set_user_timeout(&**socket(&mut self.io), is_in_doubt.then_some(SILENCE_MAX));
        }
    }
}

impl AsyncRead for WatchedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        while read.is_pending() && self.next_check.as_mut().poll(cx).is_ready() {
            self.check_instance();
            self.next_check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        read
    }
}

impl AsyncWrite for WatchedConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};
    use tokio::time::timeout;
    use weft_cluster_base::ids::NodeId;
    use weft_proto::internal::v1::InstanceRecord;

    use super::*;
    use crate::testing::{record, view};

    #[tokio::test(start_paused = true)]
    async fn pending_data_has_a_timeout_only_while_the_instance_is_unhealthy_or_gone() {
        let healthy = record(1, NodeId(1), 80);
        let unhealthy = InstanceRecord { healthy: false, ..healthy.clone() };
        let views = watch::Sender::new(Arc::new(view(NodeId(1), &[], &[])));
        let (near, _far) = duplex(1);
        let mut connection = WatchedConnection::new(Box::new(near), views.subscribe(), InstanceId(1));
        let cases =
            [(vec![healthy.clone()], false), (vec![unhealthy], true), (vec![healthy], false), (Vec::new(), true)];
        for (instances, expected) in cases {
            views.send_replace(Arc::new(view(NodeId(1), &instances, &[])));
            assert!(timeout(2 * CHECK_INTERVAL, connection.read_u8()).await.is_err());
            assert_eq!(connection.has_user_timeout, expected, "{instances:?}");
        }
    }
}
