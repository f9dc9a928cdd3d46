//! HTML forms.
//!
//! Each field shows the value that the request has for its name, so a user's input is preserved without any
//! code in the page.

use super::input::Input;
use super::link::Link;

pub(crate) struct Form {
    pub(super) purpose: Purpose,
    pub(super) action: Link,
    pub(super) button: String,
    pub(super) fields: Vec<Field>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    /// A form that changes nothing and is submitted with GET.
    Query,
    Change,
    Destroy,
    /// A form with two buttons: its own renews the preview, and the one below the preview applies it.
    Preview,
}

/// The HTML ID of a form with [`Purpose::Preview`].
pub(super) const PREVIEW_ID: &str = "previewed";

pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) kind: FieldKind,
    pub(super) hint: &'static str,
    /// The initial value, shown until the user has entered one.
    pub(super) value: String,
}

pub(super) enum FieldKind {
    Text,
    TextArea,
    /// A password field with its `autocomplete` attribute. The entered value is never sent back to the
    /// browser.
    Password(&'static str),
    Select(Vec<String>),
    Checkbox,
    Hidden,
}

impl Field {
    pub(super) fn hidden(name: &'static str, value: String) -> Self {
        Self { name, label: name, kind: FieldKind::Hidden, hint: "", value }
    }
}

impl Form {
    pub(crate) fn query(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Query, action, button: button.into(), fields: Vec::new() }
    }

    pub(crate) fn change(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Change, ..Self::query(action, button) }
    }

    pub(crate) fn destroy(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Destroy, ..Self::query(action, button) }
    }

    pub(crate) fn text(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, FieldKind::Text)
    }

    pub(crate) fn text_area(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, FieldKind::TextArea)
    }

    pub(crate) fn password(
        self,
        name: &'static str,
        label: &'static str,
        autocomplete: &'static str,
    ) -> Self {
        self.field(name, label, FieldKind::Password(autocomplete))
    }

    /// Adds a drop-down list. An empty option is displayed as "any".
    pub(crate) fn select(
        self,
        name: &'static str,
        label: &'static str,
        options: impl IntoIterator<Item: ToString>,
    ) -> Self {
        self.field(
            name,
            label,
            FieldKind::Select(options.into_iter().map(|option| option.to_string()).collect()),
        )
    }

    pub(crate) fn checkbox(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, FieldKind::Checkbox)
    }

    pub(crate) fn hidden(mut self, name: &'static str, value: impl ToString) -> Self {
        self.fields.push(Field::hidden(name, value.to_string()));
        self
    }

    /// Sets the hint of the last field.
    pub(crate) fn hint(mut self, hint: &'static str) -> Self {
        self.fields.last_mut().expect("a field has been added").hint = hint;
        self
    }

    /// Sets the initial value of the last field.
    pub(crate) fn value(mut self, value: impl ToString) -> Self {
        self.fields.last_mut().expect("a field has been added").value = value.to_string();
        self
    }

    /// Returns what a browser submits for the visible fields unless the user edits them.
    pub(super) fn shown_values<'a>(&'a self, input: &'a Input) -> Vec<&'a str> {
        let value = |field: &'a Field| match &field.kind {
            FieldKind::Hidden | FieldKind::Password(_) => "",
            FieldKind::Checkbox => {
                if input.is_set(field.name) {
                    "on"
                } else {
                    ""
                }
            }
            FieldKind::Select(options) if field.value.is_empty() => {
                input.raw(field.name).or(options.first().map(String::as_str)).unwrap_or_default()
            }
            _ => input.raw(field.name).unwrap_or(&field.value),
        };
        self.fields.iter().map(value).collect()
    }

    fn field(mut self, name: &'static str, label: &'static str, kind: FieldKind) -> Self {
        self.fields.push(Field { name, label, kind, hint: "", value: String::new() });
        self
    }
}
