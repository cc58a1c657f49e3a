//! Looks up descriptors by file and by symbol, for Weft's own API and for services registered with descriptors.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorError, DescriptorPool, FileDescriptor};
use prost_types::FileDescriptorSet;

/// The service that handlers implement. Nodes do not serve it, so it is not listed.
const HANDLER: &str = "weft.v1.EventHandler";

/// The descriptors of the node's own services. Decoding them takes several MiB, so it waits for the first request.
pub(super) static BUILT_IN: LazyLock<Descriptors> =
    LazyLock::new(|| Descriptors::own().expect("the built-in descriptors are valid"));

/// Encoded file descriptors, indexed by file name and by symbol.
pub(super) struct Descriptors {
    services: Vec<String>,
    files: HashMap<String, Vec<u8>>,
    /// Symbol to file name.
    symbols: HashMap<String, String>,
}

impl Descriptors {
    /// Builds the descriptors of the node's built-in services.
    fn own() -> Result<Descriptors, DescriptorError> {
        let mut pool = DescriptorPool::new();
        for set in [
            weft_proto::v1::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            pool.decode_file_descriptor_set(set)?;
        }
        Ok(Descriptors::from_pool(&pool))
    }

    /// Decodes a service's registered `google.protobuf.FileDescriptorSet`. Returns `None` if this version cannot decode
    /// it.
    pub(super) fn registered(set: &[u8]) -> Option<Descriptors> {
        let set = FileDescriptorSet::decode(set).ok()?;
        weft_schemas::pool(set.file).ok().as_ref().map(Descriptors::from_pool)
    }

    fn from_pool(pool: &DescriptorPool) -> Descriptors {
        let mut symbols = HashMap::new();
        let mut note = |symbol: &str, file: FileDescriptor| drop(symbols.insert(symbol.into(), file.name().into()));
        for service in pool.services() {
            note(service.full_name(), service.parent_file());
            service.methods().for_each(|method| note(method.full_name(), service.parent_file()));
        }
        for message in pool.all_messages() {
            note(message.full_name(), message.parent_file());
            message.fields().for_each(|field| note(field.full_name(), message.parent_file()));
        }
        pool.all_enums().for_each(|it| note(it.full_name(), it.parent_file()));
        let served = pool.services().filter(|service| service.full_name() != HANDLER);
        let services = served.map(|service| service.full_name().to_owned()).collect();
        let files = pool.files().map(|file| (file.name().to_owned(), file.encode_to_vec())).collect();
        Descriptors { services, files, symbols }
    }

    /// Full names of the services.
    pub(super) fn services(&self) -> impl Iterator<Item = &str> {
        self.services.iter().map(String::as_str)
    }

    pub(super) fn file(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name).map(Vec::as_slice)
    }

    pub(super) fn file_of(&self, symbol: &str) -> Option<&[u8]> {
        self.file(self.symbols.get(symbol)?)
    }
}
