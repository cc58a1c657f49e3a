//! The load generator of `weft bench` and of the project's benchmarks.

mod bytes_codec;
mod echo;
mod events;
mod meter;
mod run;
mod schedule;

pub use bytes_codec::BytesCodec;
pub use echo::{Echo, MESSAGE_BYTES_MAX};
pub use events::{Events, KEYS};
pub use hdrhistogram::Histogram;
pub use meter::{Progress, Report, micros};
pub use run::{LoadClient, LoadPlan, LoadRun};
pub use schedule::Schedule;
