//! Subjects within contexts, and GUIDs as text.
//!
//! `:.sales:orders-value` is `orders-value` in the context `.sales`; without such a prefix the context is `.`.

pub use klamm_schema::subject::{DEFAULT_CONTEXT, context_of, qualified, split};

/// A topic's name and a record's full name fit many times.
pub const SUBJECT_BYTES_MAX: usize = 4096;
/// Its config and mode lie over all contexts.
pub const GLOBAL: &str = ":.__GLOBAL:";

/// As a UUID is written.
pub fn guid_text(guid: [u8; 16]) -> String {
    klamm_schema::SchemaId::Guid(guid).to_string()
}

/// The reverse.
pub fn guid_of(text: &str) -> Option<[u8; 16]> {
    let guid = u128::from_str_radix(&text.replace('-', ""), 16).ok()?.to_be_bytes();
    guid_text(guid).eq_ignore_ascii_case(text).then_some(guid)
}

/// Whether it stands for a whole context, as the empty name does for the default one.
pub fn is_context(subject: &str) -> bool {
    split(subject).1.is_empty()
}

/// The topic whose rights count for a subject.
pub fn topic_of(subject: &str) -> &str {
    let name = split(subject).1;
    name.strip_suffix("-key")
        .or(name.strip_suffix("-value"))
        .filter(|topic| !topic.is_empty())
        .unwrap_or(name)
}

/// By a `subjectPrefix`: it is of one context, or with `:*:` in front of all.
pub fn has_prefix(subject: &str, prefix: &str) -> bool {
    let (context, name) = split(subject);
    let (wanted, beginning) = prefix.strip_prefix(":*:").map_or(split(prefix), |rest| (context, rest));
    context == wanted && name.starts_with(beginning)
}

/// Whether `subject` is `scope`, or lies in that context.
pub fn is_within(subject: &str, scope: &str) -> bool {
    scope == GLOBAL || scope == subject || is_context(scope) && context_of(scope) == context_of(subject)
}
