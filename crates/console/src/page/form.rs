//! Forms. A field shows what the request has brought under its name, so input is kept without a page's doing.

use super::link::Link;

pub(crate) struct Form {
    pub(super) purpose: Purpose,
    pub(super) action: Link,
    pub(super) button: String,
    pub(super) fields: Vec<Field>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    /// By GET.
    Ask,
    Change,
    Destroy,
}

pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) kind: Kind,
    pub(super) hint: &'static str,
    /// Before anything is typed.
    pub(super) value: String,
}

pub(super) enum Kind {
    Line,
    Lines,
    /// With its `autocomplete`. It is never sent back.
    Password(&'static str),
    Choice(Vec<String>),
    Check,
    Hidden,
}

impl Form {
    pub(crate) fn ask(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Ask, action, button: button.into(), fields: Vec::new() }
    }

    pub(crate) fn change(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Change, ..Self::ask(action, button) }
    }

    pub(crate) fn destroy(action: Link, button: impl Into<String>) -> Self {
        Self { purpose: Purpose::Destroy, ..Self::ask(action, button) }
    }

    pub(crate) fn line(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, Kind::Line)
    }

    pub(crate) fn lines(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, Kind::Lines)
    }

    pub(crate) fn password(
        self,
        name: &'static str,
        label: &'static str,
        autocomplete: &'static str,
    ) -> Self {
        self.field(name, label, Kind::Password(autocomplete))
    }

    /// An empty option reads "any".
    pub(crate) fn choice(
        self,
        name: &'static str,
        label: &'static str,
        all: impl IntoIterator<Item: ToString>,
    ) -> Self {
        self.field(name, label, Kind::Choice(all.into_iter().map(|it| it.to_string()).collect()))
    }

    pub(crate) fn check(self, name: &'static str, label: &'static str) -> Self {
        self.field(name, label, Kind::Check)
    }

    pub(crate) fn hidden(self, name: &'static str, value: impl ToString) -> Self {
        self.field(name, name, Kind::Hidden).value(value)
    }

    /// Of the last field.
    pub(crate) fn hint(mut self, hint: &'static str) -> Self {
        self.fields.last_mut().expect("a field comes first").hint = hint;
        self
    }

    /// Of the last field.
    pub(crate) fn value(mut self, value: impl ToString) -> Self {
        self.fields.last_mut().expect("a field comes first").value = value.to_string();
        self
    }

    fn field(mut self, name: &'static str, label: &'static str, kind: Kind) -> Self {
        self.fields.push(Field { name, label, kind, hint: "", value: String::new() });
        self
    }
}
