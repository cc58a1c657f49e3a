//! The ACCESS file holds the node's record of the permissions that its clients have used, so that it survives restarts.

use std::io;
use std::sync::Arc;

use super::Storage;
use super::envelope::{self, Magic};

const MAGIC: &Magic = b"WEFTACCS";
const VERSION: u32 = 1;
const FILE: &str = "ACCESS";

impl Storage {
    /// Reads the record. Returns nothing if the file is missing or corrupt, and recording then starts over.
    pub async fn observed_access(&self) -> Vec<u8> {
        let disk = Arc::clone(&self.inner.disk);
        let path = self.inner.dir.join(FILE);
        let read = self.inner.host.run_blocking(move || {
            if !disk.exists(&path) {
                return Ok(Vec::new());
            }
            envelope::unseal(&path, MAGIC, VERSION, &envelope::read_file(&*disk, &path)?)
        });
        read.await.unwrap_or_else(|error: io::Error| {
            tracing::warn!(%error, "the record of used permissions is lost; `weft role suggest` covers only later requests");
            Vec::new()
        })
    }

    /// Replaces the record. Durable on return. Calls must not overlap.
    ///
    /// # Errors
    /// A disk error. The previous record then stays.
    pub async fn save_observed_access(&self, record: Vec<u8>) -> io::Result<()> {
        let disk = Arc::clone(&self.inner.disk);
        let path = self.inner.dir.join(FILE);
        let write = move || envelope::replace(&*disk, &path, &envelope::seal(MAGIC, VERSION, &record)?);
        self.inner.host.run_blocking(write).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_does_not_change() {
        weft_fuzz::golden("folder-access", &envelope::seal(MAGIC, VERSION, &vec![8_u8, 1]).unwrap());
    }
}
