//! Parses the method, path and query of an HTTP request into an [`ApiRequest`]. All subject names in the
//! result are in their canonical form.

use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::error::{Code, Result, refuse};
use crate::names::{DEFAULT_CONTEXT, SUBJECT_BYTES_MAX, parse_guid, qualified};
use crate::state::{DeletedFilter, State, VersionSelector};

/// The Python client uses its own spelling for two parameters.
const SYNONYMS: [(&str, &str); 2] =
    [("deleted_only", "deletedOnly"), ("reference_format", "referenceFormat")];
const METHODS: [&str; 4] = ["GET", "POST", "PUT", "DELETE"];

pub struct ApiRequest {
    pub route: Route,
    /// The context from a path of the form `/contexts/{context}/…`.
    pub context: Option<String>,
    query: Vec<(String, String)>,
    /// Whether the request has the header `Confluent-Accept-Unknown-Properties: true`.
    pub accepts_unknown_properties: bool,
    /// A JSON object if the route takes a body, and null otherwise.
    pub body: Value,
}

pub enum Route {
    /// A response that depends on neither the caller nor the state.
    Constant(Value),
    ClusterId,
    Contexts,
    Subjects,
    Schemas,
    Id(i32, IdResource),
    Guid([u8; 16]),
    IdsOfGuid([u8; 16]),
    Associations {
        namespace: String,
        name: String,
    },
    /// An action on a subject. For configs and modes, the subject may be a context.
    Subject(String, Action),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IdResource {
    Schema,
    Text,
    Subjects,
    Versions,
}

#[derive(Clone, Copy)]
pub enum Action {
    Register,
    /// Registers a version again with different tags.
    Tag(VersionSelector),
    LookUp,
    Test(Option<VersionSelector>),
    Versions,
    Version(VersionSelector),
    Text(VersionSelector),
    ReferencedBy(VersionSelector),
    WithMetadata,
    Delete(Option<VersionSelector>),
    DeleteContext,
    Config(Verb),
    Mode(Verb),
}

#[derive(Clone, Copy)]
pub enum Verb {
    Get,
    Put,
    Delete,
}

impl ApiRequest {
    pub fn parse(method: &str, path: &str, query: &str, accepts_unknown_properties: bool) -> Result<Self> {
        let decoded =
            path.trim_matches('/').split('/').map(|segment| percent_decode_str(segment).decode_utf8());
        let Ok(decoded) = decoded.collect::<Result<Vec<_>, _>>() else {
            refuse!(BadRequest, "the path is not valid UTF-8")
        };
        let segments = Vec::from_iter(decoded.iter().map(|segment| &**segment));
        let (context, segments) = match &segments[..] {
            ["contexts", name, rest @ ..] if !rest.is_empty() => (Some(parse_context(name)?), rest),
            all => (None, all),
        };

        let routed = |method| route(method, context.as_deref().unwrap_or(DEFAULT_CONTEXT), segments);
        let Some(route) = routed(if method == "HEAD" { "GET" } else { method })? else {
            match Vec::from_iter(METHODS.into_iter().filter(|other| !matches!(routed(other), Ok(None)))) {
                others if others.is_empty() => refuse!(NoRoute, "there is no such route"),
                others => refuse!(WrongMethod, "this route supports only {}", others.join(", ")),
            }
        };

        let pairs = form_urlencoded::parse(query.as_bytes()).map(|(name, value)| {
            let synonym = SYNONYMS.iter().find(|(synonym, _)| *synonym == name);
            (synonym.map_or(&*name, |(_, name)| name).to_owned(), value.into_owned())
        });
        let query = pairs.collect();

        let request = Self { route, context, query, accepts_unknown_properties, body: Value::Null };
        request.reject_unsupported_parameters()?;
        Ok(request)
    }

    /// Rejects the parameters of Confluent's API that this registry would otherwise silently ignore.
    fn reject_unsupported_parameters(&self) -> Result<()> {
        if self.has_value("format", "logical") {
            refuse!(BadRequest, "format=logical is not supported by this registry");
        }
        if self.text("referenceFormat").is_some()
            && !["default", "qualified"].iter().any(|format| self.has_value("referenceFormat", format))
        {
            refuse!(BadRequest, "referenceFormat must be default or qualified");
        }
        let association_filters = ["resourceType", "associationType", "lifecycle"];
        match association_filters.into_iter().find(|name| self.text(name).is_some()) {
            Some(name) if matches!(self.route, Route::Schemas) => {
                refuse!(BadRequest, "this registry does not support {name} when listing schemas")
            }
            _ => Ok(()),
        }
    }

    /// Returns whether a parameter has the given value, ignoring case.
    pub fn has_value(&self, name: &'static str, value: &str) -> bool {
        self.text(name).is_some_and(|given| given.trim().eq_ignore_ascii_case(value))
    }

    /// Returns whether the response requires parsing a stored schema.
    pub fn parses_schemas(&self) -> bool {
        self.text("format").is_some() || self.text("findTags").is_some()
    }

    /// Returns the `subject` parameter, with an alias resolved to its target.
    pub fn subject_parameter(&self, state: &State) -> Option<String> {
        self.qualified_parameter("subject").map(|subject| state.resolve(&subject))
    }

    /// Returns the `subjectPrefix` parameter. If it is absent, all contexts are listed. If it is empty, only
    /// the default context is.
    pub fn subject_prefix(&self) -> Option<String> {
        self.qualified_parameter("subjectPrefix")
            .or_else(|| self.values("subjectPrefix").next().map(|_| String::new()))
    }

    pub fn has_body(&self) -> bool {
        use Action::{Config, LookUp, Mode, Register, Tag, Test};
        matches!(
            self.route,
            Route::Subject(_, Register | Tag(_) | LookUp | Test(_) | Config(Verb::Put) | Mode(Verb::Put))
        )
    }

    pub fn values(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.query.iter().filter(move |(given, _)| given == name).map(|(_, value)| value.as_str())
    }

    pub fn text(&self, name: &'static str) -> Option<&str> {
        self.values(name).find(|value| !value.is_empty())
    }

    /// Returns whether a parameter is `true`, `1` or present without a value. Anything else is false, because
    /// clients send values such as `None` and `undefined`.
    pub fn flag(&self, name: &'static str) -> bool {
        self.values(name)
            .next()
            .is_some_and(|value| matches!(value, "" | "1") || value.eq_ignore_ascii_case("true"))
    }

    pub fn deleted_filter(&self) -> DeletedFilter {
        match (self.flag("deletedOnly"), self.flag("deleted")) {
            (true, _) => DeletedFilter::Deleted,
            (false, true) => DeletedFilter::All,
            (false, false) => DeletedFilter::Live,
        }
    }

    /// Returns a parameter that holds a subject or a subject prefix, qualified with the path's context.
    fn qualified_parameter(&self, name: &'static str) -> Option<String> {
        match (self.context.as_deref(), self.text(name)) {
            (Some(context), given) => {
                Some(qualified(context, given.unwrap_or_default().trim_start_matches(":*:")))
            }
            (None, given) => given.map(|given| qualified(DEFAULT_CONTEXT, given)),
        }
    }

    /// Applies the `offset` and `limit` parameters.
    pub fn paginate<T>(&self, items: impl IntoIterator<Item = T>) -> Result<impl Iterator<Item = T>> {
        let number = |name| match self.text(name).map(str::parse::<i64>).transpose() {
            Ok(number) => Ok(number.and_then(|number| usize::try_from(number).ok())),
            Err(_) => refuse!(BadRequest, "{name} must be a number"),
        };
        let limit = number("limit")?.filter(|limit| *limit > 0);
        Ok(items.into_iter().skip(number("offset")?.unwrap_or(0)).take(limit.unwrap_or(usize::MAX)))
    }
}

impl Action {
    /// Returns the subject that the action applies to. An alias has its own config and mode; every other
    /// action applies to the alias's target.
    pub fn target(self, state: &State, subject: &str) -> String {
        match self {
            Self::Config(_) | Self::Mode(_) | Self::DeleteContext => subject.to_owned(),
            _ => state.resolve(subject),
        }
    }
}

fn route(method: &str, context: &str, segments: &[&str]) -> Result<Option<Route>> {
    let id = |text: &str| {
        text.parse().map_err(|_| Code::UnknownSchema.because(format!("'{text}' is not a valid schema id")))
    };
    let guid = |text: &str| {
        parse_guid(text).ok_or_else(|| Code::UnknownSchema.because(format!("'{text}' is not a valid GUID")))
    };

    Ok(Some(match (method, segments) {
        ("GET" | "POST", [""]) => Route::Constant(serde_json::json!({})),
        ("GET", ["schemas", "types"]) => Route::Constant(["JSON", "PROTOBUF", "AVRO"].into()),
        ("GET", ["v1", "metadata", "version"]) => {
            Route::Constant(serde_json::json!({ "version": env!("CARGO_PKG_VERSION"), "commitId": "klamm" }))
        }
        ("GET", ["v1", "metadata", "id"]) => Route::ClusterId,
        ("GET", ["v1", "metadata", "deployment"]) => Route::Constant(serde_json::json!({ "attributes": [] })),
        ("GET", ["contexts"]) => Route::Contexts,
        ("DELETE", ["contexts", name]) => {
            Route::Subject(qualified(&parse_context(name)?, ""), Action::DeleteContext)
        }
        ("GET", ["subjects"]) => Route::Subjects,
        ("GET", ["schemas"]) => Route::Schemas,
        ("GET", ["schemas", "ids", text]) => Route::Id(id(text)?, IdResource::Schema),
        ("GET", ["schemas", "ids", text, "schema"]) => Route::Id(id(text)?, IdResource::Text),
        ("GET", ["schemas", "ids", text, "subjects"]) => Route::Id(id(text)?, IdResource::Subjects),
        ("GET", ["schemas", "ids", text, "versions"]) => Route::Id(id(text)?, IdResource::Versions),
        ("GET", ["schemas", "guids", text]) => Route::Guid(guid(text)?),
        ("GET", ["schemas", "guids", text, "ids"]) => Route::IdsOfGuid(guid(text)?),
        ("GET", ["associations", "resources", namespace, name]) => {
            Route::Associations { namespace: (*namespace).to_owned(), name: (*name).to_owned() }
        }
        _ => match action(method, segments)? {
            Some((subject, _)) if context.len() + subject.len() > SUBJECT_BYTES_MAX => {
                refuse!(InvalidSubject, "a subject name can have at most {SUBJECT_BYTES_MAX} bytes")
            }
            Some((subject, action)) => Route::Subject(qualified(context, subject), action),
            None => return Ok(None),
        },
    }))
}

fn action<'a>(method: &str, segments: &[&'a str]) -> Result<Option<(&'a str, Action)>> {
    Ok(Some(match (method, segments) {
        ("POST", ["subjects", subject]) => (subject, Action::LookUp),
        ("POST", ["subjects", subject, "versions"]) => (subject, Action::Register),
        ("POST", ["subjects", subject, "versions", version, "tags"]) => {
            (subject, Action::Tag(parse_version(version)?))
        }
        ("POST", ["compatibility", "subjects", subject, "versions"]) => (subject, Action::Test(None)),
        ("POST", ["compatibility", "subjects", subject, "versions", version]) => {
            (subject, Action::Test(Some(parse_version(version)?)))
        }
        ("GET", ["subjects", subject, "metadata"]) => (subject, Action::WithMetadata),
        ("GET", ["subjects", subject, "versions"]) => (subject, Action::Versions),
        ("GET", ["subjects", subject, "versions", version]) => {
            (subject, Action::Version(parse_version(version)?))
        }
        ("GET", ["subjects", subject, "versions", version, "schema"]) => {
            (subject, Action::Text(parse_version(version)?))
        }
        ("GET", ["subjects", subject, "versions", version, "referencedby"]) => {
            (subject, Action::ReferencedBy(parse_version(version)?))
        }
        ("DELETE", ["subjects", subject]) => (subject, Action::Delete(None)),
        ("DELETE", ["subjects", subject, "versions", version]) => {
            (subject, Action::Delete(Some(parse_version(version)?)))
        }
        (_, [what @ ("config" | "mode"), scope @ ..]) if scope.len() <= 1 => {
            let verb = match method {
                "GET" => Verb::Get,
                "PUT" => Verb::Put,
                "DELETE" => Verb::Delete,
                _ => return Ok(None),
            };
            (
                scope.first().unwrap_or(&""),
                if *what == "config" { Action::Config(verb) } else { Action::Mode(verb) },
            )
        }
        _ => return Ok(None),
    }))
}

fn parse_version(text: &str) -> Result<VersionSelector> {
    match text.parse() {
        Ok(number @ 1..) => Ok(VersionSelector::Number(number)),
        _ if text == "-1" || text.eq_ignore_ascii_case("latest") => Ok(VersionSelector::Latest),
        _ => refuse!(
            InvalidVersion,
            "The specified version '{text}' is not a valid version id. Use a number from 1 to 2147483647, or latest"
        ),
    }
}

/// Parses a context name in the form `sales`, `.sales` or `:.sales:`.
fn parse_context(text: &str) -> Result<String> {
    match text.trim_matches(':') {
        name if name.contains(':') => refuse!(InvalidSubject, "a context name cannot contain a colon"),
        name => Ok(format!(".{}", name.strip_prefix('.').unwrap_or(name))),
    }
}
