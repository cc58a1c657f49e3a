//! Describes a struct in the JSON format of `thrift --gen json:merge`. Nodes accept this format as a schema, not IDL
//! source.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use weft_thrift_idl::{DEPTH_MAX, Requiredness};

use super::idl::{Fields, Idl, ResolvedType, ScopedType};

impl Idl {
    /// Describes a struct of the main file and every struct that it references.
    ///
    /// # Errors
    /// Fails if there is no such struct, or if it references two different structs with the same name.
    pub(super) fn describe(&self, name: &str) -> Result<Value, String> {
        let mut describing =
            DescriptionBuilder { idl: self, pending: vec![self.structure(name)?], structs: BTreeMap::new() };
        while let Some(fields) = describing.pending.pop() {
            describing.add(fields)?;
        }
        let structs = Value::from_iter(describing.structs.into_values().map(|(_, described)| described));
        Ok(json!({ "structs": structs }))
    }
}

struct DescriptionBuilder<'a> {
    idl: &'a Idl,
    /// Referenced structs still to visit. Some may have been described already.
    pending: Vec<Fields<'a>>,
    /// Finished descriptions by struct name, each with the index of its source file.
    structs: BTreeMap<&'a str, (usize, Value)>,
}

impl<'a> DescriptionBuilder<'a> {
    fn add(&mut self, of: Fields<'a>) -> Result<(), String> {
        match self.structs.get(of.name) {
            Some((source, _)) if *source == of.source => return Ok(()),
            Some(_) => {
                return Err(format!(
                    "the struct uses two types named {} from different files; rename one of them",
                    of.name
                ));
            }
            None => {}
        }
        let mut fields = Vec::new();
        for field in of.all {
            let (id, inner) = self.describe_type(of.field_type(field), 0)?;
            let required = match field.requiredness {
                Requiredness::Required => "required",
                Requiredness::Optional => "optional",
                Requiredness::Default => "req_out",
            };
            let name = field.name.as_str();
            fields.push(json!({"key": field.id, "name": name, "typeId": id, "type": inner, "required": required}));
        }
        let described = json!({"name": of.name, "isUnion": of.is_union, "fields": fields});
        self.structs.insert(of.name, (of.source, described));
        Ok(())
    }

    /// Returns a type's `typeId` and its details, which are null for a primitive type.
    fn describe_type(&mut self, typed: ScopedType<'a>, depth: usize) -> Result<(&'static str, Value), String> {
        // A typedef can contain itself, as in `typedef list<Tree> Tree`.
        if depth > DEPTH_MAX {
            return Err(format!(
                "container types are nested deeper than {DEPTH_MAX} levels; check for a recursive typedef"
            ));
        }
        let plain = |id| Ok((id, Value::Null));
        match self.idl.resolve(typed)? {
            ResolvedType::Void => Err("a field cannot have the type void".to_owned()),
            ResolvedType::Bool => plain("bool"),
            ResolvedType::I8 => plain("i8"),
            ResolvedType::I16 => plain("i16"),
            ResolvedType::I32 | ResolvedType::Enum(_) => plain("i32"),
            ResolvedType::I64 => plain("i64"),
            ResolvedType::Double => plain("double"),
            ResolvedType::Text => plain("string"),
            ResolvedType::Binary => plain("binary"),
            ResolvedType::Uuid => plain("uuid"),
            ResolvedType::Struct(fields) => {
                self.pending.push(fields);
                Ok(("struct", json!({"typeId": "struct", "class": fields.name})))
            }
            ResolvedType::List(of) => Ok(("list", self.elements("list", of, depth)?)),
            ResolvedType::Set(of) => Ok(("set", self.elements("set", of, depth)?)),
            ResolvedType::Map(key, value) => {
                let (key_id, key) = self.describe_type(key, depth + 1)?;
                let (value_id, value) = self.describe_type(value, depth + 1)?;
                let map = json!({
                    "typeId": "map", "keyTypeId": key_id, "keyType": key, "valueTypeId": value_id, "valueType": value,
                });
                Ok(("map", map))
            }
        }
    }

    fn elements(&mut self, id: &str, of: ScopedType<'a>, depth: usize) -> Result<Value, String> {
        let (of_id, of) = self.describe_type(of, depth + 1)?;
        Ok(json!({"typeId": id, "elemTypeId": of_id, "elemType": of}))
    }
}
