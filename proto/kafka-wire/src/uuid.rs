//! The protocol's 16-byte identifiers.

/// A UUID, such as a topic's ID. The default is [`Uuid::ZERO`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl Uuid {
    /// Stands for "no ID".
    pub const ZERO: Self = Self([0; 16]);
}
