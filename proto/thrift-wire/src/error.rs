//! Decoding errors.

/// The input is not a valid Thrift message, or is incomplete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input is valid so far, but more bytes are needed.
    #[error("the message is truncated")]
    Incomplete,
    /// Unexpected bytes follow the struct.
    #[error("{0} bytes follow the struct")]
    Trailing(usize),
    /// The first bytes match no supported transport or protocol.
    #[error(
        "data that begins with {0} is not Thrift: use the framed, unframed, THeader or HTTP transport with \
             binary, compact or JSON"
    )]
    Unknown(String),
    /// TSaslTransport authenticates a connection from end to end, and may encrypt it.
    #[error(
        "the SASL transport cannot pass a Thrift port: register the server as a tcp: service, and call it through an agent"
    )]
    Sasl,
    /// A size limit is exceeded.
    #[error("{what} of {bytes} bytes, at most {max}")]
    TooLarge {
        /// The kind of item that is too large.
        what: &'static str,
        /// Its size, or a lower bound.
        bytes: u64,
        /// The limit.
        max: usize,
    },
    /// Structs and containers are nested too deeply.
    #[error("values are nested deeper than {0}")]
    TooDeep(usize),
    /// The message has too many values.
    #[error("a message has more than {0} values")]
    TooManyValues(usize),
    /// A length is negative, or zero where that is invalid.
    #[error("{what} has the length {length}")]
    Length {
        /// The kind of item that has the length.
        what: &'static str,
        /// The invalid length.
        length: i64,
    },
    /// A version of a protocol that is not known.
    #[error("version {version} of the {protocol} protocol is unknown")]
    Version {
        /// The protocol's name.
        protocol: &'static str,
        /// The unknown version.
        version: u32,
    },
    /// The fbthrift variant of the compact protocol. It encodes doubles differently, and uses the UUID type code for
    /// floats.
    #[error("the compact protocol of fbthrift is not supported: use its binary protocol")]
    Fbthrift,
    /// Not a call, reply, exception or oneway.
    #[error("message type {0} is unknown: 1 is a call, 2 a reply, 3 an exception, 4 a oneway call")]
    MessageType(u8),
    /// An unknown type code.
    #[error("a value has the unknown type {0}")]
    ValueType(u8),
    /// A varint is too long for its type.
    #[error("a varint is longer than its type allows")]
    Varint,
    /// An invalid method name.
    #[error("a method's name must be UTF-8 text without quotes, backslashes and control characters")]
    Name,
    /// A malformed message in the JSON protocol.
    #[error("not a message in Thrift's JSON: {0}")]
    Json(&'static str),
    /// A malformed value in the JSON protocol.
    #[error("not a value in Thrift's JSON: {0}")]
    JsonValue(String),
    /// A malformed THeader frame.
    #[error("not a THeader frame: {0}")]
    Header(&'static str),
    /// A transform of THeader other than zlib.
    #[error("THeader transform {0} is not supported: use 1 (zlib)")]
    Transform(u64),
    /// A malformed or unsupported HTTP message.
    #[error("not Thrift over HTTP: {0}")]
    Http(String),
    /// Without the IDL, translation is possible only between the binary and compact protocols.
    #[error("{from} cannot be written as {to} without the IDL")]
    Untranslatable {
        /// The source protocol.
        from: &'static str,
        /// The target protocol.
        to: &'static str,
    },
}
