//! The names of subjects within a registry's contexts.
//!
//! `:.sales:orders-value` is the subject `orders-value` in the context `.sales`. Without such a prefix the context is `.`.

/// The context of subjects without a prefix.
pub const DEFAULT_CONTEXT: &str = ".";

/// The context, and the name within it. The name is empty for the context itself.
pub fn split(subject: &str) -> (&str, &str) {
    match subject.strip_prefix(':').filter(|rest| rest.starts_with('.')) {
        Some(rest) => rest.split_once(':').unwrap_or((rest, "")),
        None => (DEFAULT_CONTEXT, subject),
    }
}

/// The context of a subject.
pub fn context_of(subject: &str) -> &str {
    split(subject).0
}

/// The canonical spelling of `subject`, which is in `context` unless it names its own.
pub fn qualified(context: &str, subject: &str) -> String {
    match if subject.starts_with(":.") { split(subject) } else { (context, subject) } {
        (DEFAULT_CONTEXT, name) if !name.starts_with(":.") => name.to_owned(),
        (context, name) => format!(":{context}:{name}"),
    }
}
