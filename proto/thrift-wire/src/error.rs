//! Why bytes are no Thrift.

/// Why bytes are no Thrift message, or not yet a whole one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// All bytes so far are good, and more belong to them.
    #[error("the message is truncated")]
    Incomplete,
    /// Bytes behind a struct that was to be all.
    #[error("{0} bytes follow the struct")]
    Trailing(usize),
    /// The first bytes are of nothing that is known here.
    #[error(
        "data that begins with {0} is not Thrift: use the framed, unframed, THeader or HTTP transport with \
             binary, compact or JSON"
    )]
    Unknown(String),
    /// TZlibTransport compresses a whole connection.
    #[error("TZlibTransport is not supported: use THeader with its zlib transform, or no compression")]
    Zlib,
    /// It would be larger than its limit.
    #[error("{what} of {bytes} bytes, at most {max}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// How many bytes it has, as far as is known.
        bytes: u64,
        /// The limit.
        max: usize,
    },
    /// Structs and containers within each other.
    #[error("values are nested deeper than {0}")]
    TooDeep(usize),
    /// Values of all kinds in a message.
    #[error("a message has more than {0} values")]
    TooManyValues(usize),
    /// A length below zero, or none where there must be one.
    #[error("{what} has the length {length}")]
    Length {
        /// Whose length.
        what: &'static str,
        /// As written.
        length: i64,
    },
    /// A version of a protocol that is not known.
    #[error("version {version} of the {protocol} protocol is unknown")]
    Version {
        /// Whose version.
        protocol: &'static str,
        /// As written.
        version: u32,
    },
    /// The compact protocol as fbthrift has changed it: other doubles, and floats where UUIDs are.
    #[error("the compact protocol of fbthrift is not supported: use its binary protocol")]
    Fbthrift,
    /// Not a call, reply, exception or oneway.
    #[error("message type {0} is unknown: 1 is a call, 2 a reply, 3 an exception, 4 a oneway call")]
    MessageType(u8),
    /// No type that a value can have.
    #[error("a value has the unknown type {0}")]
    ValueType(u8),
    /// A number of variable length that does not end in time.
    #[error("a varint is longer than its type allows")]
    Varint,
    /// The method's name.
    #[error("a method's name must be UTF-8 text without quotes, backslashes and control characters")]
    Name,
    /// Not the JSON that Thrift writes.
    #[error("not a message in Thrift's JSON: {0}")]
    Json(&'static str),
    /// A value that is not as Thrift's JSON has it.
    #[error("not a value in Thrift's JSON: {0}")]
    JsonValue(String),
    /// Something of the header before a message.
    #[error("not a THeader frame: {0}")]
    Header(&'static str),
    /// A transform of THeader other than zlib.
    #[error("THeader transform {0} is not supported: use 1 (zlib)")]
    Transform(u64),
    /// Something of the HTTP around a message.
    #[error("not Thrift over HTTP: {0}")]
    Http(String),
    /// Without its IDL, only binary and compact can be told apart and written as each other.
    #[error("{from} cannot be written as {to} without the IDL")]
    Untranslatable {
        /// What it is in.
        from: &'static str,
        /// What was asked for.
        to: &'static str,
    },
}
