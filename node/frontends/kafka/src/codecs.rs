//! Chooses the codecs in which batches are stored and fetched.

use weft_batch::{Batch, Compression};
use weft_kafka_wire::records::Codec;
use weft_proto::internal::v1::TopicRecord;

/// The first version of Fetch whose response may have zstd (KIP-110).
const ZSTD_VERSION: i16 = 10;
/// Smaller batches are fetched uncompressed. They shrink by little more than a codec's framing.
const COMPRESSED_BYTES_MIN: usize = 512;
/// The same if gzip only replaces a faster codec, because starting its encoder is slow.
const SUBSTITUTED_BYTES_MIN: usize = 2 << 10;

/// A topic's `compression.type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TopicCompression {
    #[default]
    Producer,
    Uncompressed,
    Fixed(Codec),
}

/// The codecs that a client library has without optional packages. Consumers do not report theirs, and one that lacks a codec is stuck.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientCodecs {
    #[default]
    Gzip,
    AllButZstd,
    All,
}

impl TopicCompression {
    pub(crate) fn of(topic: &TopicRecord) -> TopicCompression {
        match topic.kafka_settings.get("compression.type").map(String::as_str) {
            Some("uncompressed") => TopicCompression::Uncompressed,
            Some("gzip") => TopicCompression::Fixed(Codec::Gzip),
            Some("snappy") => TopicCompression::Fixed(Codec::Snappy),
            Some("lz4") => TopicCompression::Fixed(Codec::Lz4),
            Some("zstd") => TopicCompression::Fixed(Codec::Zstd),
            _ => TopicCompression::Producer,
        }
    }

    /// Returns the compression in which a produced batch is stored. `configured` is `events.compression`.
    pub(crate) fn stored(self, produced: Option<Codec>, configured: Compression) -> Compression {
        let codec = if let TopicCompression::Fixed(codec) = self { Some(codec) } else { produced };
        match (codec, configured) {
            (Some(Codec::Zstd | Codec::Gzip), _) => Compression::Zstd,
            (Some(_), Compression::None) => Compression::Lz4,
            _ => configured,
        }
    }

    /// Returns the codec in which a client fetches a stored batch.
    pub(crate) fn fetched(self, batch: &Batch, client: ClientCodecs) -> Option<Codec> {
        let origin = || Codec::from_id(batch.origin_codec()).ok().flatten();
        let wanted = match (self, batch.header().compression) {
            (TopicCompression::Fixed(codec), _) => codec,
            (TopicCompression::Uncompressed, _) | (_, Compression::None) => return None,
            (_, Compression::Lz4) => origin().unwrap_or(Codec::Lz4),
            (_, Compression::Zstd) => origin().unwrap_or(Codec::Zstd),
        };
        let codec = match (client, wanted) {
            (ClientCodecs::Gzip, _) | (ClientCodecs::AllButZstd, Codec::Zstd) => Codec::Gzip,
            _ => wanted,
        };
        let bytes_min = if codec == wanted { COMPRESSED_BYTES_MIN } else { SUBSTITUTED_BYTES_MIN };
        (batch.plain_len() >= bytes_min).then_some(codec)
    }
}

impl ClientCodecs {
    /// Looks up the `client_software_name` of ApiVersions.
    pub(crate) fn of_software(name: &str) -> ClientCodecs {
        match name {
            "apache-kafka-java" | "kgo" | "sarama" => ClientCodecs::All,
            // Confluent's packages include a complete build of librdkafka. In other builds, zstd is optional.
            _ if name.starts_with("confluent-kafka-") => ClientCodecs::All,
            "librdkafka" => ClientCodecs::AllButZstd,
            _ => ClientCodecs::Gzip,
        }
    }

    /// Returns the codecs that a version of Fetch allows.
    pub(crate) fn in_version(self, version: i16) -> ClientCodecs {
        if self == ClientCodecs::All && version < ZSTD_VERSION { ClientCodecs::AllButZstd } else { self }
    }
}
