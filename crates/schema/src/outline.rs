//! The names and types of a record's fields, for mapping them to another type system such as a table's columns.

/// Each use of a named type is a copy in an outline, so nested records are expanded only within these limits.
pub(crate) const OUTLINE_STEPS_MAX: usize = 100_000;
pub(crate) const OUTLINE_DEPTH_MAX: usize = 16;

/// The type of a value in the JSON that [`Schema::decode`](crate::Schema::decode) writes. Any value may be missing or null.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outline {
    /// True or false.
    Boolean,
    /// An integer that fits an `i32`.
    Int32,
    /// An integer that fits an `i64`, or any integer of JSON Schema.
    Int64,
    /// An integer that fits a `u64`.
    Unsigned64,
    /// An `f32`.
    Float32,
    /// An `f64`.
    Float64,
    /// A number of any size and precision.
    Number,
    /// Text, or a value of an enum.
    String,
    /// Bytes in Base64.
    Bytes,
    /// A time in the form of RFC 3339.
    Timestamp,
    /// A message, or an object with declared properties.
    Record(Vec<OutlineField>),
    /// A message that is text in the [readable form](crate::JsonForm::Readable), with its fields in the standard form.
    Logical(LogicalMessage, Vec<OutlineField>),
    /// An array, with the type of its items.
    List(Box<Outline>),
    /// An object with any names, with the type of its values.
    Map(Box<Outline>),
    /// Embedded JSON, or a record that is not expanded because it is recursive or too large.
    Collection,
    /// A value whose type the schema does not determine.
    Unknown,
}

/// The meaning of a built-in Protobuf message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum LogicalMessage {
    Decimal,
    Date,
    TimeOfDay,
}

/// A field of [`Outline::Record`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutlineField {
    /// The name in the schema.
    pub name: String,
    /// The name in JSON.
    pub json_name: String,
    /// The field's type.
    pub outline: Outline,
}
