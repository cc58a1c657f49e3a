//! The definitions in a `.thrift` file.

/// A parsed `.thrift` file. Each list is in source order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Document {
    /// The paths of included files, as written.
    pub includes: Vec<String>,
    /// Type aliases.
    pub typedefs: Vec<Typedef>,
    /// Enums.
    pub enums: Vec<Enum>,
    /// Structs, unions and exceptions.
    pub structs: Vec<Struct>,
    /// Services.
    pub services: Vec<Service>,
}

/// The type of a field, an alias or a return value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// `void`.
    Void,
    /// `bool`.
    Bool,
    /// `i8` or `byte`.
    I8,
    /// `i16`.
    I16,
    /// `i32`.
    I32,
    /// `i64`.
    I64,
    /// `double`.
    Double,
    /// `string`.
    String,
    /// `binary`.
    Binary,
    /// `uuid`.
    Uuid,
    /// `list<T>`.
    List(Box<Type>),
    /// `set<T>`.
    Set(Box<Type>),
    /// `map<K, V>`.
    Map(Box<Type>, Box<Type>),
    /// A user-defined type: `Item`, or `shared.Item` if it is in an included file.
    Named(String),
}

/// A type alias.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Typedef {
    /// The alias.
    pub name: String,
    /// The type that it stands for.
    pub ty: Type,
}

/// An enum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Enum {
    /// The enum's name.
    pub name: String,
    /// The enum's members.
    pub values: Vec<EnumValue>,
}

/// A member of an enum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnumValue {
    /// The member's name.
    pub name: String,
    /// The number on the wire. Without an explicit 32-bit value it is the previous number plus one, starting at 0.
    pub number: i32,
}

/// A struct, a union or an exception. All three have the same wire format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Struct {
    /// The type's name.
    pub name: String,
    /// Whether exactly one field is set.
    pub is_union: bool,
    /// The type's fields.
    pub fields: Vec<Field>,
}

/// A field of a struct, an argument of a function, or an exception that a function throws.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The ID on the wire. Fields without an explicit ID are numbered -1, -2 and so on, as in Apache Thrift.
    pub id: i16,
    /// The field's name.
    pub name: String,
    /// Whether the field must be set.
    pub requiredness: Requiredness,
    /// The field's type.
    pub ty: Type,
}

/// The keyword before a field's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requiredness {
    /// `required`: readers reject a struct without the field.
    Required,
    /// `optional`: the field is written only if it is set.
    Optional,
    /// No keyword: the field is normally written, but readers accept a struct without it.
    Default,
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// The service whose functions it inherits: `Base`, or `shared.Base` if that is in an included file.
    pub extends: Option<String>,
    /// The service's own functions.
    pub functions: Vec<Function>,
}

/// A method of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// The method's name.
    pub name: String,
    /// Whether the server sends no response.
    pub oneway: bool,
    /// The return type.
    pub result: Type,
    /// The arguments.
    pub arguments: Vec<Field>,
    /// The declared exceptions.
    pub throws: Vec<Field>,
}
