//! The reasons why a converter cannot read or write a record. They name fields and types, but never show values.

pub type ConvertResult<T> = Result<T, ConvertError>;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    #[error("{field}: {cause}")]
    InField { field: String, cause: Box<Self> },

    #[error("the record has too many values")]
    TooManyValues,
    #[error("the record has properties or types that its schema does not declare")]
    Undeclared,

    // Reading JSON.
    #[error("the data is not JSON, because it is not valid UTF-8")]
    NotUtf8,
    #[error("the data is not JSON: {syntax_error}")]
    NotJson { syntax_error: String },
    #[error(
        "the JSON does not consist of \"schema\" and \"payload\"; to read plain JSON, set the converter's \
         schemas.enable to false"
    )]
    NoEnvelope,
    #[error("the value does not match its type, {expected}")]
    WrongJsonType { expected: &'static str },
    #[error("a map entry must be an array of a key and a value")]
    InvalidMapEntry,

    // Reading the schema in a JSON envelope.
    #[error("invalid schema: {0}")]
    InvalidSchema(Box<Self>),
    #[error("a schema must be an object")]
    SchemaNotObject,
    #[error("\"{0}\" is missing")]
    MissingProperty(&'static str),
    #[error("\"fields\" must be an array")]
    FieldsNotArray,
    #[error("a field has no name")]
    UnnamedField,
    #[error("{0:.50} is not a type")]
    UnknownType(String),

    // Reading Avro.
    #[error("the schema is not Avro")]
    NotAvro,
    #[error("{syntax_error}")]
    UnreadableSchema { syntax_error: String },
    #[error("the schema has more than {types_max} types or {depth_max} levels")]
    SchemaTooLarge { types_max: usize, depth_max: usize },
    #[error("the type {0} contains itself, which is not supported")]
    RecursiveType(String),
    #[error("{0}")]
    InvalidAvro(&'static str),

    // Writing.
    #[error("expected {expected}, but found {found}")]
    WrongType { expected: &'static str, found: &'static str },
    #[error("a required value is null")]
    RequiredIsNull,
    #[error("a struct has no schema")]
    SchemalessStruct,
    #[error("the record has no header {0}")]
    MissingHeader(&'static str),
    #[error("header {header}: ByteArrayConverter cannot write {found}")]
    HeaderNotBinary { header: String, found: &'static str },
    #[error("the data of a CloudEvent must be a struct, but is {found}")]
    EventNotStruct { found: &'static str },
}

impl ConvertError {
    pub(super) fn in_field(self, field: &str) -> Self {
        Self::InField { field: field.to_owned(), cause: Box::new(self) }
    }
}
