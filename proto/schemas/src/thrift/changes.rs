//! Compatibility rules for Thrift structs. Field names matter as well as the wire format, because events may be JSON.

use std::collections::BTreeSet;

use super::description::{Description, Field, Struct, Type};
use crate::{ComparisonBudget, Compatibility, FieldError, at, excerpt, joined};

/// Checks that the struct `new` is a compatible successor of `old`. Each is a description and a struct name.
pub(super) fn check(
    new: (&Description, &str),
    old: (&Description, &str),
    rule: Compatibility,
) -> Result<(), FieldError> {
    let first = Pair { new: new.1.to_owned(), old: old.1.to_owned(), path: String::new() };
    let mut changes = Changes { rule, seen: BTreeSet::new(), waiting: vec![first] };
    let mut budget = ComparisonBudget::new();
    while let Some(Pair { new: is, old: was, path }) = changes.waiting.pop() {
        budget.take(1 + (is.len() + was.len()) / 256)?;
        // Structs can be recursive.
        if changes.seen.insert((is.clone(), was.clone()))
            && let (Some(is), Some(was)) = (new.0.find(&is), old.0.find(&was))
        {
            budget.take(is.fields.len() + was.fields.len())?;
            changes.structs(is, was, &path)?;
        }
    }
    Ok(())
}

/// Structs that are still to be compared, by name.
struct Pair {
    new: String,
    old: String,
    path: String,
}

struct Changes {
    rule: Compatibility,
    seen: BTreeSet<(String, String)>,
    waiting: Vec<Pair>,
}

impl Changes {
    fn structs(&mut self, new: &Struct, old: &Struct, path: &str) -> Result<(), FieldError> {
        if new.is_union != old.is_union {
            return Err(at(path, "it is a union in only one version"));
        }
        for (id, was) in &old.fields {
            let path = excerpt(&joined(path, &was.name));
            match new.fields.get(id) {
                Some(is) => self.field(is, was, &path)?,
                None => {
                    return Err(at(
                        path,
                        format!("the field was removed: keep it, because nothing else reserves id {id}"),
                    ));
                }
            }
        }
        let is_new = |(id, field): &(&i16, &Field)| field.is_required && !old.fields.contains_key(*id);
        match new.fields.iter().find(is_new) {
            Some((_, is)) if self.rule.backward() => {
                Err(at(joined(path, &is.name), "the field is new and required, and old structs do not have it"))
            }
            _ => Ok(()),
        }
    }

    fn field(&mut self, new: &Field, old: &Field, path: &str) -> Result<(), FieldError> {
        if new.name != old.name {
            return Err(at(path, format!("the field was renamed to {}, which breaks JSON structs", new.name)));
        }
        if self.rule.backward() && new.is_required && !old.is_required
            || self.rule.forward() && old.is_required && !new.is_required
        {
            return Err(at(path, "the field is required in only one version"));
        }
        if !self.same(&new.of, &old.of, path) {
            return Err(at(path, format!("the field was {} and is {} now", old.of, new.of)));
        }
        Ok(())
    }

    /// Returns whether two types have the same wire format. Structs match whatever their names, and are queued for
    /// comparison.
    fn same(&mut self, new: &Type, old: &Type, path: &str) -> bool {
        match (new, old) {
            (Type::Struct(new), Type::Struct(old)) => {
                self.waiting.push(Pair { new: new.clone(), old: old.clone(), path: path.to_owned() });
                true
            }
            (Type::List(new), Type::List(old)) | (Type::Set(new), Type::Set(old)) => self.same(new, old, path),
            (Type::Map(new_key, new), Type::Map(old_key, old)) => {
                self.same(new_key, old_key, path) && self.same(new, old, path)
            }
            (new, old) => new == old,
        }
    }
}
