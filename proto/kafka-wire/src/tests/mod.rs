//! Tests that cover every message in every version, and the sample values for them.

mod layouts;
mod limits;

use std::fmt::Debug;

use bytes::Bytes;

use crate::api::CODECS;
use crate::consumer::{Assignment, Subscription};
use crate::{ApiKey, DecodeError, ErrorCode, Message, Reader, RequestHeader, Uuid, Writer};

/// Produces a different value for each field, so that a round trip notices fields that are swapped or dropped.
pub(crate) struct Sampler {
    pub(crate) version: i16,
    /// Makes every nullable field null.
    nulls: bool,
    counter: u8,
}

impl Sampler {
    fn new(version: i16, nulls: bool) -> Self {
        Self { version, nulls, counter: 0 }
    }

    fn number(&mut self) -> u8 {
        self.counter = self.counter.wrapping_add(1);
        self.counter
    }
}

pub(crate) trait Sample {
    fn sample(sampler: &mut Sampler) -> Self;
}

macro_rules! samples {
    ($($type:ty: $from_number:expr,)*) => {$(
        impl Sample for $type {
            fn sample(sampler: &mut Sampler) -> Self {
                let from_number: fn(u8) -> Self = $from_number;
                from_number(sampler.number())
            }
        }
    )*};
}

samples! {
    bool: |number| number & 1 == 1,
    i8: |number| number as i8,
    i16: |number| i16::from(number) << 7,
    i32: |number| i32::from(number) << 23,
    i64: |number| -(i64::from(number) << 55),
    ErrorCode: |number| ErrorCode(number.into()),
    Uuid: |number| Uuid([number; 16]),
    String: |number| format!("é{number}"),
    Bytes: |number| Bytes::from(vec![0xff, number]),
}

impl<T: Sample> Sample for Option<T> {
    fn sample(sampler: &mut Sampler) -> Self {
        (!sampler.nulls).then(|| T::sample(sampler))
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(sampler: &mut Sampler) -> Self {
        vec![T::sample(sampler), T::sample(sampler)]
    }
}

/// One message type, with the type erased.
pub(crate) struct Codec {
    api: ApiKey,
    /// Checks that a sample survives a round trip, and returns its encoding.
    round_trip: fn(Sampler) -> Bytes,
    decode: fn(&mut Reader, i16) -> Result<(), DecodeError>,
}

impl Codec {
    pub(crate) const fn of<M: Message + Sample + PartialEq + Debug>() -> Self {
        Self {
            api: M::API,
            round_trip: round_trip::<M>,
            decode: |reader, version| M::decode(reader, version).map(drop),
        }
    }
}

fn encode(message: &impl Message, version: i16) -> Bytes {
    let mut writer = Writer::new();
    message.encode(&mut writer, version);
    writer.into_bytes()
}

fn round_trip<M: Message + Sample + PartialEq + Debug>(mut sampler: Sampler) -> Bytes {
    let version = sampler.version;
    let message = M::sample(&mut sampler);
    let encoded = encode(&message, version);
    let mut reader = Reader::new(encoded.clone());
    assert_eq!(M::decode(&mut reader, version), Ok(message), "version {version}");
    assert_eq!(reader.remaining(), 0, "{:?} version {version}", M::API);
    encoded
}

fn all_versions() -> impl Iterator<Item = (&'static Codec, i16)> {
    CODECS.iter().flat_map(|codec| codec.api.versions().map(move |version| (codec, version)))
}

/// Fails if decoding needs more memory than a fixed multiple of the input's size. The worst case is a 32-byte buffer handle for
/// each byte of a flexible version, in an array that has just doubled while its old buffer still exists.
fn assert_bounded_allocation(input: &[u8], decode: impl FnOnce(Bytes)) {
    let bytes = Bytes::copy_from_slice(input);
    let allocated = allocation_counter::measure(|| decode(bytes)).bytes_max;
    assert!(allocated <= 1024 + 96 * input.len() as u64, "{allocated} bytes allocated for {}", input.len());
}

#[test]
fn every_message_round_trips_in_every_version() {
    for (codec, version) in all_versions() {
        (codec.round_trip)(Sampler::new(version, false));
        (codec.round_trip)(Sampler::new(version, true));
    }
}

#[test]
fn every_truncated_message_is_rejected() {
    for (codec, version) in all_versions() {
        let encoded = (codec.round_trip)(Sampler::new(version, false));
        for length in 0..encoded.len() {
            let result = (codec.decode)(&mut Reader::new(encoded.slice(..length)), version);
            assert_eq!(result, Err(DecodeError::Truncated), "{:?} version {version}, {length} bytes", codec.api);
        }
    }
}

#[test]
fn fuzz_messages() {
    let codecs: Vec<_> = all_versions().collect();
    // The first two bytes of an input select the message and its version.
    let seed = |(index, (codec, version)): (usize, &(&Codec, i16))| {
        [&(index as u16).to_be_bytes()[..], &(codec.round_trip)(Sampler::new(*version, false))[..]].concat()
    };
    let seeds: Vec<_> = codecs.iter().enumerate().map(seed).collect();
    weft_fuzz::run(&seeds, |input| {
        let Some((index, body)) = input.split_first_chunk() else { return };
        let (codec, version) = codecs[usize::from(u16::from_be_bytes(*index)) % codecs.len()];
        assert_bounded_allocation(body, |body| {
            let _ = (codec.decode)(&mut Reader::new(body), version);
        });
    });
}

#[test]
fn fuzz_request_headers() {
    let seeds = [&b"\0\x12\0\x03\0\0\0\x01\0\x02id\x02\x00\x01a\x05\x02bc"[..], b"\0\0\0\x08\0\0\0\x01\xff\xff"];
    weft_fuzz::run(&seeds.map(<[u8]>::to_vec), |input| {
        assert_bounded_allocation(input, |input| drop(RequestHeader::decode(&mut Reader::new(input))));
    });
}

#[test]
fn fuzz_consumer_payloads() {
    let mut sampler = Sampler::new(0, false);
    let seeds = [Subscription::sample(&mut sampler).encode(), Assignment::sample(&mut sampler).encode()];
    weft_fuzz::run(&seeds.map(Vec::from), |input| {
        assert_bounded_allocation(input, |input| drop(Subscription::decode_with_owned(input)));
        assert_bounded_allocation(input, |input| drop(Assignment::decode(input)));
    });
}
