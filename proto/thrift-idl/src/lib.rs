//! A parser for the Thrift interface definition language (IDL).
//!
//! [`parse`] accepts the grammar of Apache Thrift 0.17 and the later `uuid` type. It keeps the parts that define the wire format: types,
//! field IDs and method signatures. Constants, default values, namespaces and annotations are checked for syntax and dropped.
//! The crate does no I/O, so the caller reads included files and resolves type names.

mod document;
mod error;
mod lexer;
mod parser;
#[cfg(test)]
mod tests;

pub use document::{Document, Enum, EnumValue, Field, Function, Requiredness, Service, Struct, Type, Typedef};
pub use error::SyntaxError;
pub use parser::{DEPTH_MAX, parse};
