//! The object stores behind a backup location.

use std::path::PathBuf;
use std::sync::Arc;

use object_store::ObjectStore;

use crate::store::outage::OutageRetries;

/// The object stores through which a location is accessed.
#[derive(Clone, Debug)]
pub(crate) struct Stores {
    pub(crate) reader: Arc<dyn ObjectStore>,
    pub(crate) writer: Arc<dyn ObjectStore>,
    /// The percent-encoded prefix that release 2 used, if it differs. Only read.
    pub(crate) encoded: Option<Arc<dyn ObjectStore>>,
    /// The path of a local directory, which is listed directly.
    pub(crate) directory: Option<PathBuf>,
    /// Set for a store that is reached over the network.
    pub(crate) retries: Option<Arc<OutageRetries>>,
}

/// The path of a file below the listed directory, with `/` as the separator, and its size in bytes.
pub(crate) type ListedFile = (String, u64);
