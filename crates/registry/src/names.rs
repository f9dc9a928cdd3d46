//! Subject names within contexts, and the text form of GUIDs.
//!
//! `:.sales:orders-value` is the subject `orders-value` in the context `.sales`. Without such a prefix, the
//! context is `.`.

pub use klamm_schema::subject::{DEFAULT_CONTEXT, context_of, qualified, split};

/// The maximum length of a subject name. It is many times the length of a topic name plus a record's full
/// name.
pub const SUBJECT_BYTES_MAX: usize = 4096;
/// The context whose config and mode apply to all contexts.
pub const GLOBAL: &str = ":.__GLOBAL:";

/// Formats a GUID as a UUID.
pub fn format_guid(guid: [u8; 16]) -> String {
    klamm_schema::SchemaId::Guid(guid).to_string()
}

/// Parses a GUID. This is the inverse of [`format_guid`].
pub fn parse_guid(text: &str) -> Option<[u8; 16]> {
    Some(text.parse::<uuid::fmt::Hyphenated>().ok()?.into_uuid().into_bytes())
}

/// Returns whether `subject` names a whole context. The empty name stands for the default context.
pub fn is_context(subject: &str) -> bool {
    split(subject).1.is_empty()
}

/// Returns the topic whose ACLs apply to a subject.
pub fn topic_of(subject: &str) -> &str {
    let name = split(subject).1;
    name.strip_suffix("-key")
        .or(name.strip_suffix("-value"))
        .filter(|topic| !topic.is_empty())
        .unwrap_or(name)
}

/// Returns whether `subject` matches a `subjectPrefix`. The prefix applies to one context, or to all contexts
/// if it starts with `:*:`.
pub fn has_prefix(subject: &str, prefix: &str) -> bool {
    let (context, name) = split(subject);
    let (prefix_context, name_prefix) =
        prefix.strip_prefix(":*:").map_or(split(prefix), |rest| (context, rest));
    context == prefix_context && name.starts_with(name_prefix)
}

/// Returns whether `subject` is `scope` itself, or is in the context that `scope` names.
pub fn is_within(subject: &str, scope: &str) -> bool {
    scope == GLOBAL || scope == subject || is_context(scope) && context_of(scope) == context_of(subject)
}
