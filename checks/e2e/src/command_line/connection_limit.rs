//! The CLI's error when a node has reached its connection limit.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use weft_e2e::cluster::{Cluster, weft};

use super::until;

const CONNECTIONS_MAX: usize = 4;

/// Commands name the limit, whether they use the SDK's client or a plain channel.
pub(super) async fn is_named() -> Result<()> {
    let cluster = Cluster::start_with(1, &[("WEFT_API__CONNECTIONS_MAX", &CONNECTIONS_MAX.to_string())]).await?;
    let node = &cluster.addresses()[0];
    let held = std::cell::RefCell::new(Vec::new());
    until("all connections are taken", || {
        let mut connection = TcpStream::connect(node)?;
        connection.write_all(b"GET /v1/topics HTTP/1.1\r\nhost: weft\r\n\r\n")?;
        let mut status = [0; 12];
        connection.read_exact(&mut status)?;
        if status.ends_with(b"200") {
            held.borrow_mut().push(connection);
        }
        Ok(held.borrow().len() == CONNECTIONS_MAX)
    })?;
    for arguments in [&["call", "shop.Cart/Get"][..], &["publish", "orders", "--data", "x", "--timeout", "2s"]] {
        let error = weft(&[&["--server", node], arguments].concat()).err().context("the limit is not enforced")?;
        ensure!(error.to_string().contains("api.connections_max"), "{error:#}");
    }
    Ok(())
}
