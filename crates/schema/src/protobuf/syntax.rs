//! The syntax tree of a `.proto` file, without comments and with names unresolved.

/// The maximum nesting depth of messages and option values, and the maximum number of parts in a name. protoc
/// has the same limit for messages.
pub(super) const SYNTAX_DEPTH_MAX: usize = 32;
/// The largest field number. A tag has 29 bits for it.
pub(super) const FIELD_NUMBER_MAX: i32 = (1 << 29) - 1;
/// The supported editions, each with its number in descriptors.
pub(super) const EDITIONS: &[(&str, i32)] = &[("2023", 1000), ("2024", 1001)];
/// The visibility keywords. Descriptors number them from one.
pub(super) const VISIBILITIES: &[&str] = &["local", "export"];

#[derive(Clone, Default)]
pub(super) struct File {
    pub(super) syntax: Syntax,
    pub(super) package: String,
    pub(super) imports: Vec<(Import, String)>,
    /// The file's options, messages, enums and extensions, stored as a message without a name or fields.
    pub(super) body: Message,
    pub(super) services: Vec<Service>,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Syntax {
    /// The file has no `syntax` statement, which means proto2.
    #[default]
    Unspecified,
    Proto2,
    Proto3,
    Edition(&'static (&'static str, i32)),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Import {
    Plain,
    Public,
    Weak,
    ForOptions,
}

#[derive(Clone, Default)]
pub(super) struct Message {
    pub(super) name: String,
    pub(super) visibility: Option<&'static str>,
    /// Whether this is a group, which is declared inside its field.
    pub(super) is_group: bool,
    pub(super) reserved: Vec<Reserved>,
    pub(super) options: Options,
    pub(super) fields: Vec<Field>,
    pub(super) oneofs: Vec<Oneof>,
    pub(super) extension_ranges: Vec<(Vec<Range>, Options)>,
    /// The nested messages. Records identify their message by its position in this list.
    pub(super) messages: Vec<Message>,
    pub(super) enums: Vec<Enum>,
    pub(super) extends: Vec<Extend>,
}

#[derive(Clone, Default)]
pub(super) struct Field {
    pub(super) label: Option<Label>,
    /// The key type, if the field is `map<key, type_name>`.
    pub(super) map_key: Option<String>,
    pub(super) type_name: String,
    pub(super) is_group: bool,
    pub(super) name: String,
    pub(super) number: i32,
    /// The field's options, including `default` and `json_name`.
    pub(super) options: Options,
}

/// A field label. The discriminants are the numbers used in descriptors.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Label {
    Optional = 1,
    Required = 2,
    Repeated = 3,
}

#[derive(Clone, Default)]
pub(super) struct Oneof {
    pub(super) name: String,
    pub(super) options: Options,
    pub(super) fields: Vec<Field>,
}

#[derive(Clone)]
pub(super) struct Extend {
    pub(super) extendee: String,
    pub(super) fields: Vec<Field>,
}

/// An inclusive range: the first and the last number.
pub(super) type Range = (i32, i32);

/// One `reserved` statement.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reserved {
    Numbers(Vec<Range>),
    Names(Vec<String>),
}

#[derive(Clone, Default)]
pub(super) struct Enum {
    pub(super) name: String,
    pub(super) visibility: Option<&'static str>,
    pub(super) reserved: Vec<Reserved>,
    pub(super) options: Options,
    pub(super) values: Vec<EnumValue>,
}

#[derive(Clone)]
pub(super) struct EnumValue {
    pub(super) name: String,
    pub(super) number: i32,
    pub(super) options: Options,
}

#[derive(Clone, Default)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) options: Options,
    pub(super) methods: Vec<Method>,
}

#[derive(Clone)]
pub(super) struct Method {
    pub(super) name: String,
    pub(super) input: Parameter,
    pub(super) output: Parameter,
    pub(super) options: Options,
}

#[derive(Clone)]
pub(super) struct Parameter {
    pub(super) is_stream: bool,
    pub(super) type_name: String,
}

/// Option names, such as `(an.extension).field`, with their values.
pub(super) type Options = Vec<(String, Constant)>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Constant {
    /// A number or an identifier, including its sign.
    Word(String),
    Text(Vec<u8>),
    List(Vec<Constant>),
    /// A message literal. Extensions in it are named like `[an.extension]`.
    Message(Options),
}

impl Message {
    /// Returns all fields, each with the index of its `oneof`.
    pub(super) fn all_fields(&self) -> impl Iterator<Item = (&Field, Option<usize>)> {
        let oneofs = self.oneofs.iter().enumerate();
        let in_oneofs =
            oneofs.flat_map(|(index, oneof)| oneof.fields.iter().map(move |field| (field, Some(index))));
        self.fields.iter().map(|field| (field, None)).chain(in_oneofs)
    }

    /// Returns the key and value fields, if this is an explicit map entry message.
    pub(super) fn as_map_entry(&self) -> Option<(&Field, &Field)> {
        let [first, second] = &self.fields[..] else { return None };
        let (key, value) = if first.number == 1 { (first, second) } else { (second, first) };
        let is_plain = |field: &Field| matches!(field.label, None | Some(Label::Optional)) && !field.is_group;
        let is_bare = self.oneofs.is_empty()
            && self.messages.is_empty()
            && self.enums.is_empty()
            && self.extends.is_empty();
        let has_entry_fields = (key.number, value.number) == (1, 2)
            && is_plain(key)
            && is_plain(value)
            && is_map_key(&key.type_name);
        (has_entry_fields
            && is_bare
            && !self.is_group
            && find_word_option(&self.options, "map_entry") == Some("true"))
        .then_some((key, value))
    }
}

impl Field {
    pub(super) fn json_name(&self) -> String {
        match find_option(&self.options, "json_name") {
            Some(Constant::Text(name)) => String::from_utf8_lossy(name).into_owned(),
            _ => camel_case(&self.name),
        }
    }
}

impl Label {
    pub(super) const ALL: [Self; 3] = [Self::Optional, Self::Required, Self::Repeated];

    pub(super) fn keyword(self) -> &'static str {
        match self {
            Self::Optional => "optional",
            Self::Required => "required",
            Self::Repeated => "repeated",
        }
    }
}

impl Reserved {
    pub(super) fn ranges(&self) -> &[Range] {
        if let Self::Numbers(ranges) = self { ranges } else { &[] }
    }

    pub(super) fn names(&self) -> &[String] {
        if let Self::Names(names) = self { names } else { &[] }
    }
}

pub(super) fn find_option<'a>(options: &'a Options, name: &str) -> Option<&'a Constant> {
    options.iter().find(|(option_name, _)| option_name == name).map(|(_, value)| value)
}

pub(super) fn find_word_option<'a>(options: &'a Options, name: &str) -> Option<&'a str> {
    if let Constant::Word(word) = find_option(options, name)? { Some(word) } else { None }
}

pub(super) fn is_map_key(type_name: &str) -> bool {
    let integer = type_name.strip_suffix("32").or(type_name.strip_suffix("64"));
    matches!(type_name, "string" | "bool")
        || matches!(integer, Some("int" | "uint" | "sint" | "fixed" | "sfixed"))
}

pub(super) fn is_identifier(name: &str) -> bool {
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Removes each underscore and capitalizes the letter after it.
pub(super) fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let mut joined = words.next().unwrap_or_default().to_owned();
    for mut letters in words.map(str::chars) {
        joined.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        joined.extend(letters);
    }
    joined
}
