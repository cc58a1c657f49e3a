//! Fully decoded Thrift values.

use bytes::Bytes;

use crate::value::{Kind, Value};
use crate::walk::{Encoding, Step, Walk};
use crate::{Error, Limits, Protocol, binary, compact, typed_json};

/// A decoded value, including all nested values.
#[derive(Clone, Debug, PartialEq)]
pub enum Tree {
    /// A bool.
    Bool(bool),
    /// An i8, or a byte.
    I8(i8),
    /// An i16.
    I16(i16),
    /// An i32, or an enum.
    I32(i32),
    /// An i64.
    I64(i64),
    /// A double.
    Double(f64),
    /// A string or binary. The wire format does not distinguish them.
    Bytes(Bytes),
    /// A UUID.
    Uuid([u8; 16]),
    /// Fields by their ids, in the order in which they are written.
    Struct(Vec<(i16, Tree)>),
    /// A list's element type and elements.
    List(Kind, Vec<Tree>),
    /// A set's element type and elements.
    Set(Kind, Vec<Tree>),
    /// A map's key type, value type and entries.
    Map(Kind, Kind, Vec<(Tree, Tree)>),
}

impl Tree {
    /// Reads the struct `body` of a message.
    ///
    /// # Errors
    /// The struct is malformed or exceeds `limits`. JSON gives `Untranslatable`: use `of_json`.
    pub fn read(protocol: Protocol, body: &[u8], limits: Limits) -> Result<Tree, Error> {
        Tree::first(protocol, body, limits).map(|(tree, _)| tree)
    }

    /// Reads a struct that must fill `data` exactly.
    ///
    /// # Errors
    /// Those of `read`, and `Trailing` if something follows it.
    pub fn read_all(protocol: Protocol, data: &[u8], limits: Limits) -> Result<Tree, Error> {
        match Tree::first(protocol, data, limits)? {
            (tree, end) if end == data.len() => Ok(tree),
            (_, end) => Err(Error::Trailing(data.len() - end)),
        }
    }

    /// Returns the struct at the start of `body`, and its end offset.
    fn first(protocol: Protocol, body: &[u8], limits: Limits) -> Result<(Tree, usize), Error> {
        let Some(encoding) = protocol.encoding() else {
            return Err(Error::Untranslatable { from: protocol.name(), to: "values" });
        };
        let mut reader = Reader { walk: Walk::new(encoding, 0, limits), body, left: limits.values_max, limits };
        Ok((reader.fields()?, reader.walk.at()))
    }

    /// Reads the struct `body` of a message in JSON. Binary fields stay base64, because only the IDL distinguishes them
    /// from strings.
    ///
    /// # Errors
    /// The struct is malformed or exceeds `limits`.
    pub fn of_json(body: &[u8], limits: Limits) -> Result<Tree, Error> {
        typed_json::read(body, limits)
    }

    /// Encodes the value. For a struct, the result is a message body. For JSON, binary values must already be base64.
    pub fn write(&self, protocol: Protocol) -> Vec<u8> {
        let mut out = Vec::new();
        match protocol.encoding() {
            Some(encoding) => self.put(encoding, &mut out),
            None => {
                let mut text = String::new();
                typed_json::write(&mut text, self);
                out = text.into_bytes();
            }
        }
        out
    }

    /// Counts this value and all nested values.
    pub fn values(&self) -> usize {
        let all = |elements: &[Tree]| elements.iter().map(Tree::values).sum::<usize>();
        1 + match self {
            Tree::Struct(fields) => fields.iter().map(|(_, value)| value.values()).sum(),
            Tree::List(_, elements) | Tree::Set(_, elements) => all(elements),
            Tree::Map(_, _, entries) => entries.iter().map(|(key, value)| key.values() + value.values()).sum(),
            _ => 0,
        }
    }

    /// Returns the wire type.
    pub fn kind(&self) -> Kind {
        self.value().kind()
    }

    /// Returns the scalar value, or the header of a struct or container.
    fn value(&self) -> Value<'_> {
        let count = |elements: usize| u32::try_from(elements).unwrap_or(u32::MAX);
        match self {
            Tree::Bool(value) => Value::Bool(*value),
            Tree::I8(value) => Value::I8(*value),
            Tree::I16(value) => Value::I16(*value),
            Tree::I32(value) => Value::I32(*value),
            Tree::I64(value) => Value::I64(*value),
            Tree::Double(value) => Value::Double(value.to_bits()),
            Tree::Bytes(bytes) => Value::Bytes(bytes),
            Tree::Uuid(bytes) => Value::Uuid(*bytes),
            Tree::Struct(_) => Value::Struct,
            Tree::List(kind, elements) => Value::List(*kind, count(elements.len())),
            Tree::Set(kind, elements) => Value::Set(*kind, count(elements.len())),
            Tree::Map(key, value, entries) => Value::Map(*key, *value, count(entries.len())),
        }
    }

    fn put(&self, encoding: Encoding, out: &mut Vec<u8>) {
        match encoding {
            Encoding::Binary => binary::put_value(out, &self.value()),
            Encoding::Compact => compact::put_value(out, &self.value()),
        }
        match self {
            Tree::Struct(fields) => {
                let mut last_id = 0;
                for (id, value) in fields {
                    match encoding {
                        Encoding::Binary => binary::put_field(out, *id, value.kind()),
                        Encoding::Compact => compact::put_field(out, last_id, *id, &value.value()),
                    }
                    // In the compact protocol, a bool field's value is encoded in its header.
                    if encoding == Encoding::Binary || value.kind() != Kind::Bool {
                        value.put(encoding, out);
                    }
                    last_id = *id;
                }
                out.push(0);
            }
            Tree::List(_, elements) | Tree::Set(_, elements) => {
                elements.iter().for_each(|element| element.put(encoding, out));
            }
            Tree::Map(_, _, entries) => entries.iter().for_each(|(key, value)| {
                key.put(encoding, out);
                value.put(encoding, out);
            }),
            _ => {}
        }
    }
}

struct Reader<'a> {
    walk: Walk,
    body: &'a [u8],
    /// The number of values that `Limits::values_max` still allows.
    left: usize,
    limits: Limits,
}

impl Reader<'_> {
    fn fields(&mut self) -> Result<Tree, Error> {
        let mut fields = Vec::new();
        loop {
            match self.walk.next(self.body)? {
                Step::Value(id, value) => fields.push((id.unwrap_or_default(), self.whole(value)?)),
                Step::End(_) => return Ok(Tree::Struct(fields)),
            }
        }
    }

    fn next(&mut self) -> Result<Tree, Error> {
        match self.walk.next(self.body)? {
            Step::Value(_, value) => self.whole(value),
            Step::End(_) => unreachable!("a container has its elements"),
        }
    }

    fn whole(&mut self, value: Value<'_>) -> Result<Tree, Error> {
        self.left = self.left.checked_sub(1).ok_or(Error::TooManyValues(self.limits.values_max))?;
        Ok(match value {
            Value::Bool(value) => Tree::Bool(value),
            Value::I8(value) => Tree::I8(value),
            Value::I16(value) => Tree::I16(value),
            Value::I32(value) => Tree::I32(value),
            Value::I64(value) => Tree::I64(value),
            Value::Double(bits) => Tree::Double(f64::from_bits(bits)),
            Value::Bytes(bytes) => Tree::Bytes(Bytes::copy_from_slice(bytes)),
            Value::Uuid(bytes) => Tree::Uuid(bytes),
            Value::Struct => self.fields()?,
            Value::List(kind, count) => Tree::List(kind, (0..count).map(|_| self.next()).collect::<Result<_, _>>()?),
            Value::Set(kind, count) => Tree::Set(kind, (0..count).map(|_| self.next()).collect::<Result<_, _>>()?),
            Value::Map(key, value, count) => {
                let entries = (0..count).map(|_| Ok((self.next()?, self.next()?)));
                Tree::Map(key, value, entries.collect::<Result<_, Error>>()?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::translate;

    #[test]
    fn a_tree_is_read_as_it_was_written_in_all_protocols() {
        let inner = Tree::Struct(vec![(1, Tree::Bytes("in".into())), (-3, Tree::I16(-7))]);
        let tree = Tree::Struct(vec![
            (1, Tree::Bool(true)),
            (2, Tree::I8(-1)),
            (3, Tree::I64(i64::MIN)),
            (4, Tree::Double(0.1)),
            (5, Tree::Uuid([7; 16])),
            (6, Tree::List(Kind::Struct, vec![inner.clone(), Tree::Struct(Vec::new())])),
            (7, Tree::Set(Kind::Bool, vec![Tree::Bool(false), Tree::Bool(true)])),
            (8, Tree::Map(Kind::I32, Kind::List, vec![(Tree::I32(9), Tree::List(Kind::I8, Vec::new()))])),
            (300, inner),
        ]);
        let limits = Limits::default();
        let body = Bytes::from(tree.write(Protocol::Binary));
        assert_eq!(Tree::read(Protocol::Binary, &body, limits), Ok(tree.clone()));
        let compact = translate(Protocol::Binary, Protocol::Compact, &body, limits).expect("a whole struct");
        assert_eq!(Tree::read(Protocol::Compact, &compact, limits), Ok(tree.clone()));
        assert_eq!(tree.write(Protocol::Compact), compact);
        assert_eq!(Tree::of_json(&tree.write(Protocol::Json), limits), Ok(tree));
        assert_eq!(Tree::read(Protocol::Binary, &body[..body.len() - 1], limits), Err(Error::Incomplete));
        let longer = [&body[..], b"no"].concat();
        assert_eq!(Tree::read(Protocol::Binary, &longer, limits), Tree::read_all(Protocol::Binary, &body, limits));
        assert_eq!(Tree::read_all(Protocol::Binary, &longer, limits), Err(Error::Trailing(2)));
        let few = Limits { values_max: 5, ..limits };
        assert_eq!(Tree::read(Protocol::Binary, &body, few), Err(Error::TooManyValues(5)));
        assert!(matches!(Tree::read(Protocol::Json, b"{}", limits), Err(Error::Untranslatable { .. })));
    }

    #[test]
    fn fuzz_trees() {
        let seeds = [Tree::Struct(vec![(1, Tree::List(Kind::I8, vec![Tree::I8(1)]))]).write(Protocol::Binary)];
        weft_fuzz::run(&seeds, |input| {
            let Ok(tree) = Tree::read(Protocol::Binary, input, Limits::default()) else { return };
            // Compare bytes instead of trees, because NaN is not equal to itself.
            let written = tree.write(Protocol::Binary);
            let again = Tree::read(Protocol::Binary, &written, Limits::default()).expect("it was written here");
            assert_eq!(again.write(Protocol::Binary), written);
        });
    }

    #[test]
    fn json_matches_the_thrift_libraries() {
        let json = r#"{"1":{"str":"\u00e4\n"},"2":{"tf":1},"3":{"lst":["rec",1,{"1":{"i64":-7}}]},"4":{"map":["i32","str",1,{"9":"x"}]}}"#;
        let tree = Tree::Struct(vec![
            (1, Tree::Bytes("ä\n".into())),
            (2, Tree::Bool(true)),
            (3, Tree::List(Kind::Struct, vec![Tree::Struct(vec![(1, Tree::I64(-7))])])),
            (4, Tree::Map(Kind::I32, Kind::Bytes, vec![(Tree::I32(9), Tree::Bytes("x".into()))])),
        ]);
        assert_eq!(Tree::of_json(json.as_bytes(), Limits::default()), Ok(tree.clone()));
        assert_eq!(String::from_utf8(tree.write(Protocol::Json)).expect("text"), json.replace("\\u00e4", "ä"));
        let few = Limits { values_max: 3, ..Limits::default() };
        assert_eq!(Tree::of_json(json.as_bytes(), few), Err(Error::TooManyValues(3)));
        for (wrong, why) in [
            (r#"{"1":{"str":7}}"#, "7 is not a valid str"),
            (r#"{"1":{"i8":300}}"#, "300 is too large"),
            (r#"{"1":{"text":"a"}}"#, "the type \"text\" is unknown"),
            (r#"{"a":{"str":"a"}}"#, "\"a\" is not a field ID"),
            (r#"{"1":{"lst":[]}}"#, "a container must begin with the types"),
            (r#"{"1":7}"#, "an object with a type"),
            ("{", "EOF"),
        ] {
            let refused = Tree::of_json(wrong.as_bytes(), Limits::default()).expect_err(wrong).to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn fuzz_json_trees() {
        let seeds = [
            br#"{"1":{"str":"a"},"2":{"map":["i32","lst",1,{"9":["uid",0]}]},"3":{"dbl":"NaN"}}"#.to_vec(),
            br#"{"1":{"set":["tf",2,0,1]},"2":{"rec":{"-3":{"i64":5}}}}"#.to_vec(),
        ];
        weft_fuzz::run(&seeds, |input| {
            let Ok(tree) = Tree::of_json(input, Limits::default()) else { return };
            let again = Tree::of_json(&tree.write(Protocol::Json), Limits::default());
            assert!(again.is_ok(), "it was written here: {again:?}");
        });
    }
}
