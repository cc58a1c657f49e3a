//! An empty crate whose dev-dependencies enable every Cargo feature of the workspace build.
//!
//! `cargo xtask` selects it together with the crates under test, so that they reuse the libraries of the workspace build. Cargo
//! resolves the features of all selected packages, but builds only what the selected tests link. The stage `features` fails if
//! `Cargo.toml` misses a dependency or feature.
