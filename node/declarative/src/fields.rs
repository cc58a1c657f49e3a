//! Reads and writes a struct from one list of its fields.

use super::syntax::{Syntax, expected};
use super::{Entries, Setting, SettingError, Value};
use crate::nearest_key;

/// A struct whose text form is a table.
pub trait Section: Clone + Default + PartialEq {
    /// Passes each field to `fields`, in the order in which they are written.
    fn visit(&mut self, fields: &mut Fields<'_>);
}

/// Fills the fields of a [`Section`] from a table, or collects them into one.
#[derive(Default)]
pub struct Fields<'a> {
    /// The table that is read. `None` while writing.
    source: Option<&'a Entries>,
    keys: Vec<&'static str>,
    written: Entries,
    /// The first error.
    error: Option<SettingError>,
}

impl Fields<'_> {
    /// Reads or writes a field that is omitted if it has its type's default value.
    pub fn field<T: Default + PartialEq>(&mut self, key: &'static str, slot: &mut T, syntax: &dyn Syntax<T>) {
        self.keys.push(key);
        if self.source.is_none() && *slot != T::default() {
            self.written.push((key.to_owned(), syntax.write(slot).into()));
        }
        match self.get(key).map(|setting| syntax.read(setting)) {
            Some(Ok(value)) => *slot = value,
            Some(Err(error)) => self.fail(error.within(key)),
            None => {}
        }
    }

    /// Reads or writes a field that must be present.
    pub fn required<T: Default + PartialEq>(&mut self, key: &'static str, slot: &mut T, syntax: &dyn Syntax<T>) {
        self.field(key, slot, syntax);
        if self.get(key).is_none() {
            self.reject(key, "this key is required");
            if self.source.is_none() && *slot == T::default() {
                self.written.push((key.to_owned(), syntax.write(slot).into()));
            }
        }
    }

    /// Reports a problem with the field `key`. Has no effect while writing.
    pub fn reject(&mut self, key: &str, problem: &str) {
        let offset = self.get(key).and_then(|setting| setting.offset);
        self.fail(SettingError { offset, field: key.to_owned(), problem: problem.to_owned() });
    }

    /// Returns a field of the table that is read.
    pub(crate) fn get(&self, key: &str) -> Option<&Setting> {
        self.source?.iter().find(|(name, _)| name == key).map(|(_, setting)| setting)
    }

    fn fail(&mut self, error: SettingError) {
        self.error.get_or_insert(error);
    }

    /// An unknown key is reported first, because a misspelled key also makes a required one missing.
    fn finish(self, table: &Setting) -> Result<(), SettingError> {
        let unknown = self.source.into_iter().flatten().find(|(name, _)| !self.keys.contains(&name.as_str()));
        if let Some((name, setting)) = unknown {
            let problem = match nearest_key(name, &self.keys) {
                Some(nearest) => format!("unknown key; did you mean `{nearest}`?"),
                None => format!("unknown key; expected one of {}", self.keys.join(", ")),
            };
            return Err(SettingError::new(setting, problem).within(name));
        }
        self.error.map_or(Ok(()), |error| Err(SettingError { offset: error.offset.or(table.offset), ..error }))
    }
}

/// Reads a section from a table.
///
/// # Errors
/// The setting is not a table, or has an unknown, missing or malformed field.
pub fn read_section<T: Section>(table: &Setting) -> Result<T, SettingError> {
    let Value::Table(entries) = &table.value else {
        return Err(expected(table, &format!("a table with the keys {}", keys_of::<T>().join(", "))));
    };
    let mut fields = Fields { source: Some(entries), ..Fields::default() };
    let mut section = T::default();
    section.visit(&mut fields);
    fields.finish(table).map(|()| section)
}

/// Returns the fields of a section that do not have their default value.
pub fn write_section<T: Section>(section: &T) -> Entries {
    let mut fields = Fields::default();
    section.clone().visit(&mut fields);
    fields.written
}

/// Returns all keys of a section.
pub fn keys_of<T: Section>() -> Vec<&'static str> {
    let mut fields = Fields::default();
    T::default().visit(&mut fields);
    fields.keys
}
