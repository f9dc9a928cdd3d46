//! One attribute of an MBean, and the text that rules match.

use std::fmt;

/// One value of an MBean.
#[derive(Clone, Copy, Debug)]
pub struct Attribute<'a> {
    /// The MBean's domain, such as `kafka.server`.
    pub domain: &'a str,
    /// The MBean's properties, in Kafka's order.
    pub properties: &'a [(&'a str, &'a str)],
    /// The attribute's name, such as `Count`.
    pub name: &'a str,
    /// Its current value.
    pub value: Value<'a>,
}

/// The value of an attribute. As in Java, only a `double` is displayed with a decimal point.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// An `int` or a `long`.
    Integer(i64),
    /// A `double`.
    Float(f64),
    /// A string, which becomes a series only if a rule supplies a number.
    Text(&'a str),
}

impl Attribute<'_> {
    /// Appends `domain<key=value, …><>`.
    pub(crate) fn write_bean(&self, out: &mut String) {
        out.extend([self.domain, "<"]);
        for (index, (key, value)) in self.properties.iter().enumerate() {
            out.extend([if index == 0 { "" } else { ", " }, key, "=", value]);
        }
        out.push_str("><>");
    }

    pub(crate) fn property(&self, key: &str) -> Option<&str> {
        self.properties.iter().find(|(name, _)| *name == key).map(|(_, value)| *value)
    }
}

impl Value<'_> {
    pub(crate) fn number(self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            Self::Text(_) => None,
        }
    }
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}
