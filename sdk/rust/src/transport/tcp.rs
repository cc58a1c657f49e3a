//! Opens TCP connections to a name with several addresses.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;

use parking_lot::Mutex;
use tokio::net::TcpStream;

/// Starts each connection to a name at the next of its addresses, because a frozen process still accepts connections.
#[derive(Default)]
pub(crate) struct AddressRotation(Mutex<BTreeMap<String, usize>>);

impl AddressRotation {
    /// Connects with `TCP_NODELAY` to whichever address of `name` accepts first.
    ///
    /// # Errors
    /// The name cannot be resolved, or no address accepts.
    pub(crate) async fn connect(&self, name: &str) -> io::Result<TcpStream> {
        let found = tokio::net::lookup_host(name).await?.collect();
        connect(self.order(name, found)).await
    }

    fn order(&self, name: &str, mut found: Vec<SocketAddr>) -> Vec<SocketAddr> {
        // The first connection uses a random address of the family that the resolver prefers.
        let prefers_v6 = found.first().is_some_and(SocketAddr::is_ipv6);
        found.sort_unstable_by_key(|address| (address.is_ipv6() != prefers_v6, *address));
        let preferred = found.iter().filter(|address| address.is_ipv6() == prefers_v6).count();
        if found.len() > 1 {
            let mut turns = self.0.lock();
            let first = || RandomState::new().hash_one(name) as usize % preferred;
            let turn = turns.entry(name.to_owned()).and_modify(|turn| *turn += 1).or_insert_with(first);
            let start = *turn % found.len();
            found.rotate_left(start);
        }
        found
    }
}

async fn connect(found: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let stream = weft_common::address::connect_first(found, TcpStream::connect, tokio::time::sleep).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn unresponsive_address_does_not_block_the_next() {
        // Fill the listen backlog, so that further connection attempts hang.
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let silent = socket.listen(1).expect("it listens");
        let full = silent.local_addr().expect("it is bound");
        let mut held = Vec::new();
        while let Ok(connected) = tokio::time::timeout(Duration::from_millis(100), TcpStream::connect(full)).await {
            held.push(connected.expect("taken"));
            assert!(held.len() < 100, "the backlog is never full");
        }
        let node = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let good = node.local_addr().expect("it is bound");
        let connected = tokio::time::timeout(Duration::from_secs(10), connect(vec![full, good])).await;
        let connected = connected.expect("it does not wait for the first").expect("the second answers");
        assert_eq!(connected.peer_addr().expect("connected"), good);
    }

    #[test]
    fn each_address_of_a_name_gets_its_turn() {
        let addresses = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], 7400)));
        let rotation = AddressRotation::default();
        let mut first = [0, 1, 2].map(|attempt| {
            let mut found = addresses.to_vec();
            // Some resolvers rotate too.
            found.rotate_right(attempt);
            rotation.order("weft.example:7400", found)[0]
        });
        first.sort_unstable();
        assert_eq!(first, addresses);
    }
}
