//! MessagePack.

use serde::Serialize;
use serde::de::DeserializeSeed;

use super::value::{Value, ValueBudget, ValueSeed};
use super::{Output, Unconvertible};

pub(super) fn read(data: &[u8]) -> Result<Value, Unconvertible> {
    let mut rest = data;
    let budget = ValueBudget::new();
    let mut from = rmp_serde::Deserializer::new(&mut rest);
    let value = ValueSeed { budget: &budget, depth: 0 }.deserialize(&mut from).map_err(Unconvertible::new)?;
    match rest.len() {
        0 => Ok(value),
        more => Err(Unconvertible(format!("{more} bytes follow its value"))),
    }
}

pub(super) fn write(value: &Value, output: &mut Output) -> Result<(), Unconvertible> {
    value.serialize(&mut rmp_serde::Serializer::new(output)).map_err(Unconvertible::new)
}
