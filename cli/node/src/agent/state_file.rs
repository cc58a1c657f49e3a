//! The file in `--state-dir`, which has the agent's private key, and its substitute in memory.

use std::io::{self, Write};
use std::path::PathBuf;

use parking_lot::Mutex;
use weft_agent::StateStore;

const NAME: &str = "agent.state";

pub(super) struct StateFile {
    pub(super) directory: PathBuf,
}

impl StateStore for StateFile {
    fn load(&self) -> io::Result<Vec<u8>> {
        match std::fs::read(self.directory.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            read => read,
        }
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        // Only its owner can read it.
        let mut file = tempfile::NamedTempFile::new_in(&self.directory)?;
        file.write_all(bytes)?;
        file.as_file().sync_data()?;
        file.persist(self.directory.join(NAME))?;
        Ok(())
    }
}

/// Only a successor can read it.
#[derive(Default)]
pub(super) struct MemoryState(Mutex<Vec<u8>>);

impl StateStore for MemoryState {
    fn load(&self) -> io::Result<Vec<u8>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        *self.0.lock() = bytes.to_vec();
        Ok(())
    }
}
