//! Reads a service's descriptor from .proto files, for servers without reflection.

use std::path::{Path, PathBuf};

use prost_reflect::{DescriptorPool, ServiceDescriptor};
use weft_cli_base::failure::Failure;

/// Compiles `file` and returns the descriptor of `service`. Imports are resolved in `include_dirs`, then in the file's
/// own directory.
pub(super) fn read(file: &Path, include_dirs: &[PathBuf], service: &str) -> Result<ServiceDescriptor, Failure> {
    let invalid = |error: &dyn std::fmt::Display| Failure::invalid(format!("--proto {}: {error}", file.display()));
    let files = crate::proto_source::compile(file, include_dirs).map_err(|error| invalid(&error))?;
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_set(files).map_err(|error| invalid(&error))?;
    pool.get_service_by_name(service).ok_or_else(|| {
        let known: Vec<String> = pool.services().map(|service| service.full_name().to_owned()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        invalid(&format_args!("service {service} is not defined; defined services: {known}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_service_and_resolves_imports() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).expect("write");
            path
        };
        write("item.proto", "syntax = \"proto3\"; package shop; message Item { string id = 1; }");
        let cart =
            "syntax = \"proto3\"; package shop; import \"item.proto\"; service Cart { rpc Get(Item) returns (Item); }";
        let cart = write("cart.proto", cart);
        let service = read(&cart, &[], "shop.Cart").expect("it is there");
        assert_eq!(service.methods().map(|method| method.name().to_owned()).collect::<Vec<_>>(), ["Get"]);
        let message = |file: &Path, service: &str| read(file, &[], service).expect_err("refused").message;
        assert!(message(&cart, "shop.Card").contains("shop.Cart"));
        let broken = write("broken.proto", "syntax = \"proto3\"; message {");
        assert!(message(&broken, "shop.Cart").contains("broken.proto"));
    }
}
