//! The generated types of Weft's protocols.
//!
//! `v1` is the public API. `internal` holds the messages that nodes exchange and write to their journals. The files
//! under `proto/` document every field.
//!
//! `opentelemetry` is OTLP 1, for exporting traces. Its files are the published ones, unchanged.

#![allow(clippy::all, clippy::unwrap_used, unreachable_pub, missing_docs)]

mod large_messages;
mod signing_keys;

/// The public API, package `weft.v1`.
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/weft.v1.rs"));

    /// The encoded descriptors of this package, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/weft_v1.bin"));

    include!(concat!(env!("OUT_DIR"), "/error_meaning.rs"));
}

/// The service that `weft dev` starts.
pub mod demo {
    /// The first version, package `weft.demo.v1`.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/weft.demo.v1.rs"));

        /// The encoded descriptors of this package, for gRPC reflection.
        pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/weft_demo_v1.bin"));
    }
}

/// Messages between nodes and on disk, package `weft.internal.v1`.
pub mod internal {
    /// The first version.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/weft.internal.v1.rs"));

        // With this, two `Arc`s of one record compare by address. Each shard leader compares registry states after every change.
        impl Eq for TopicRecord {}
    }
}

/// OTLP's traces, packages below `opentelemetry.proto`.
#[cfg(feature = "grpc")]
pub mod opentelemetry {
    /// The modules mirror the package names, because the generated code refers to them by relative paths.
    pub mod proto {
        pub mod collector {
            pub mod trace {
                pub mod v1 {
                    include!(concat!(env!("OUT_DIR"), "/opentelemetry.proto.collector.trace.v1.rs"));
                }
            }
        }
        pub mod common {
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/opentelemetry.proto.common.v1.rs"));
            }
        }
        pub mod resource {
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/opentelemetry.proto.resource.v1.rs"));
            }
        }
        pub mod trace {
            pub mod v1 {
                include!(concat!(env!("OUT_DIR"), "/opentelemetry.proto.trace.v1.rs"));
            }
        }
    }
}
