//! Connects to a name that has several addresses: whichever answers first.

use super::{Connection, Host};

impl dyn Host {
    /// Looks up `host:port` and connects to one of its addresses. Names are looked up each time: what has moved is found.
    ///
    /// # Errors
    /// One sentence: why the last address that was tried does not answer.
    pub async fn connect_to(&self, name: &str) -> Result<Connection, String> {
        let found = self.resolve(name).await.map_err(|error| format!("look up {name}: {error}"))?;
        if found.is_empty() {
            return Err(format!("{name} has no address"));
        }
        let connecting = weft_common::address::connect_first(found, |at| self.connect(at), tokio::time::sleep);
        connecting.await.map_err(|error| error.to_string())
    }
}
