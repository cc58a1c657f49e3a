//! Connects to a name with several addresses, using whichever responds first.

use super::{Connection, Host};

impl dyn Host {
    /// Resolves `host:port` and connects to one of its addresses. The name is resolved on every call, so address
    /// changes are noticed.
    ///
    /// # Errors
    /// Describes why the name does not resolve, or why the last address tried failed.
    pub async fn connect_to(&self, name: &str) -> Result<Connection, String> {
        let found = self.resolve(name).await.map_err(|error| format!("look up {name}: {error}"))?;
        if found.is_empty() {
            return Err(format!("{name} has no address"));
        }
        let connecting = weft_common::address::connect_first(found, |at| self.connect(at), tokio::time::sleep);
        connecting.await.map_err(|error| error.to_string())
    }
}
