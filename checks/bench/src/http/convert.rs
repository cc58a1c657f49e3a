//! Measures conversion between every pair of formats, on one core and without a node.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use prost_reflect::{DescriptorPool, MessageDescriptor};
use serde_json::{Value, json};
use weft_formats::convert::{Accept, convert};

use crate::figure::Figure;

/// Names and media types.
const FORMATS: [(&str, &str); 5] = [
    ("JSON", "application/json"),
    ("MessagePack", "application/msgpack"),
    ("CBOR", "application/cbor"),
    ("XML", "application/xml"),
    ("protobuf", "application/protobuf"),
];
/// The protobuf type of the sample data: about 4 KiB of short strings, numbers and lists, like a typical event.
const MESSAGE: &str = "weft.v1.ListMembersResponse";
const MEMBERS: usize = 20;

/// Measures microseconds per KiB of input, for `time` per pair of formats.
pub(super) fn all(time: Duration) -> Result<Vec<Figure>> {
    let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).context("the API's descriptors")?;
    let message = pool.get_message_by_name(MESSAGE).context("its message")?;
    let json = Bytes::from(members().to_string());
    let mut figures = Vec::new();
    for (from, of) in FORMATS {
        let data = if of == FORMATS[0].1 { json.clone() } else { converted(&json, FORMATS[0].1, of, &message)? };
        for (to, wanted) in FORMATS.into_iter().filter(|(to, _)| *to != from) {
            let accept = Accept::parse(wanted)?;
            let started = Instant::now();
            let mut times = 0u32;
            converted(&data, of, wanted, &message)?;
            while started.elapsed() < time {
                black_box(convert(black_box(&data), of, &accept, Some(&message)));
                times += 1;
            }
            let kib = f64::from(times) * data.len() as f64 / 1024.0;
            let mut figure = Figure::new(format!("convert {from} to {to}"));
            figure.set("us_per_kib", started.elapsed().as_secs_f64() * 1e6 / kib);
            figures.push(figure);
        }
    }
    Ok(figures)
}

fn members() -> Value {
    let member = |number: usize| {
        json!({
            "name": format!("node-{number}"), "zone": "zone-1", "version": "1.0.0", "voter": true, "replicas": 96,
            "clientAddress": format!("10.0.0.{number}:7400"), "peerAddress": format!("10.0.0.{number}:7401"),
            "shardsOwned": 32, "generation": "1797772608822",
        })
    };
    json!({"members": Value::from_iter((0..MEMBERS).map(member))})
}

/// Converts the data, or fails with the reason that it was left unconverted.
fn converted(data: &Bytes, of: &str, wanted: &str, message: &MessageDescriptor) -> Result<Bytes> {
    let converted = convert(data, of, &Accept::parse(wanted)?, Some(message));
    match converted.unconverted_reason {
        None => Ok(converted.data),
        Some(why) => bail!("cannot convert {of} to {wanted}: {why}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_between_all_format_pairs() {
        let figures = all(Duration::ZERO).expect("all pairs are converted");
        assert_eq!(figures.len(), FORMATS.len() * (FORMATS.len() - 1));
    }
}
