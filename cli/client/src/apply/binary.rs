//! The text forms of binary data.

use bytes::Bytes;
use weft_cli_base::encode;
use weft_declarative::syntax::{Optional, Syntax, Text, expected};
use weft_declarative::{Fields, Setting, SettingError, Value};

/// Bytes in base64. Whitespace is ignored.
pub(super) struct Base64;

impl Syntax<Bytes> for Base64 {
    fn read(&self, setting: &Setting) -> Result<Bytes, SettingError> {
        let text: String = Text.read(setting)?.split_whitespace().collect();
        encode::decode(&text).map(Bytes::from).map_err(|_| expected(setting, "base64"))
    }

    fn write(&self, bytes: &Bytes) -> Value {
        Value::Text(encode::encode(bytes))
    }
}

/// Reads or writes bytes as text under `key` if they are UTF-8, or else under `base64_key`.
pub(super) fn text_or_base64(fields: &mut Fields<'_>, key: &'static str, base64_key: &'static str, slot: &mut Bytes) {
    let decoded = String::from_utf8(slot.to_vec());
    let mut binary = decoded.is_err().then(|| slot.clone());
    let mut text = decoded.unwrap_or_default();
    fields.field(key, &mut text, &Text);
    fields.field(base64_key, &mut binary, &Optional(Base64));
    if binary.is_some() && !text.is_empty() {
        fields.reject(base64_key, &format!("`{key}` is also set; keep one of them"));
    }
    *slot = binary.unwrap_or_else(|| text.into());
}
