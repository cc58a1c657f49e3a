//! A TCP relay between a client and a node. Cutting it looks to the node like a client process that was killed.

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

pub(super) struct Relay {
    /// Where the client connects.
    pub(super) address: String,
    /// Dropping it closes all connections.
    running: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Relay {
    pub(super) async fn to(node: &str) -> Result<Relay> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let node = node.to_owned();
        let (running, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            let accept = async {
                while let Ok((client, _)) = listener.accept().await {
                    connections.spawn(forward(client, node.clone()));
                }
            };
            tokio::select! {
                () = accept => {}
                _ = stopped => {}
            }
            connections.shutdown().await;
        });
        Ok(Relay { address, running, task })
    }

    /// Closes all connections, without any message of their protocol.
    pub(super) async fn cut(self) -> Result<()> {
        drop(self.running);
        Ok(self.task.await?)
    }
}

async fn forward(mut client: TcpStream, node: String) -> Result<()> {
    let mut node = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut node).await?;
    Ok(())
}
