//! Reads and writes manifests so that they mean the same to `kubectl` afterwards.
//!
//! `kubectl` follows YAML 1.1, in which `0440` is octal and `no` is false. The serde libraries follow YAML 1.2, so this module
//! takes only the syntax from a parser, and resolves scalars itself.

mod read;
mod write;

pub(crate) use read::documents;
pub(crate) use write::document;

#[cfg(test)]
mod tests;
