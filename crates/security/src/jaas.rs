//! JAAS texts: `sasl.jaas.config`, and the file that `java.security.auth.login.config` names (S11).
//!
//! **Invariant:** an error holds nothing of the text, which has passwords.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use klamm_protocol::ordered::TryCollectOrdered;
use regex::Regex;

/// The login modules that are known, which are never loaded.
pub const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";
/// See [`PLAIN_MODULE`].
pub const SCRAM_MODULE: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";
/// See [`PLAIN_MODULE`].
pub const OAUTHBEARER_MODULE: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";

/// `MODULE required key="value" …;`
#[derive(Clone, PartialEq, Eq)]
pub struct Module {
    /// Its class name.
    pub class: String,
    /// Its options.
    pub options: BTreeMap<String, String>,
}

/// A text that is no JAAS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot be read; write MODULE required key=\"value\" …; with the semicolon")]
pub struct Malformed;

/// A placeholder without a value. It is not named, because it may be part of a password that only looks like one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("has a ${{NAME}} that is not set; add -DNAME=VALUE to KAFKA_OPTS")]
pub struct UnsetProperty;

/// The modules of a `sasl.jaas.config`.
///
/// # Errors
/// [`Malformed`].
pub fn parse(text: &str) -> Result<Vec<Module>, Malformed> {
    modules(&tokens(text))
}

/// The modules of a file, by the name of their section.
///
/// # Errors
/// [`Malformed`].
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<Module>>, Malformed> {
    let tokens = tokens(text);
    let (mut rest, mut sections) = (&tokens[..], BTreeMap::new());
    while let [name, "{", inner @ ..] = rest {
        let end = inner.iter().position(|token| *token == "}").ok_or(Malformed)?;
        sections.insert(value(name)?, modules(&inner[..end])?);
        rest = inner[end + 1..].strip_prefix(&[";"]).ok_or(Malformed)?;
    }
    if rest.is_empty() { Ok(sections) } else { Err(Malformed) }
}

/// Replaces each `${name}` in an option of a JAAS file with that system property, as Java does.
///
/// # Errors
/// A property is not set.
pub fn expand(value: &str, properties: &BTreeMap<String, String>) -> Result<String, UnsetProperty> {
    let mut expanded = String::new();
    let mut rest = value;
    while let Some((before, inner)) = rest.split_once("${") {
        // Java leaves `${{…}}` and an unclosed `${` as they are.
        let end = if inner.starts_with('{') { "}}" } else { "}" };
        let Some((name, after)) = inner.split_once(end) else { break };
        expanded += before;
        match name {
            _ if end == "}}" => expanded.extend(["${", name, end]),
            "/" => expanded.push('/'),
            _ => expanded += properties.get(name).ok_or(UnsetProperty)?,
        }
        rest = after;
    }
    Ok(expanded + rest)
}

fn tokens(text: &str) -> Vec<&str> {
    static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r#"//.*|/\*(?s:.*?)\*/|("(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[^\s=;{}"']+|\S)"#)
            .expect("valid")
    });
    TOKEN.captures_iter(text).filter_map(|found| Some(found.get(1)?.as_str())).collect()
}

fn modules(tokens: &[&str]) -> Result<Vec<Module>, Malformed> {
    let module = |tokens: &[&str]| {
        let [class, flag, options @ .., ";"] = tokens else { return Err(Malformed) };
        if !["required", "requisite", "sufficient", "optional"].contains(&flag.to_lowercase().as_str()) {
            return Err(Malformed);
        }
        let options = options.chunks(3).map(|option| match option {
            [key, "=", text] => Ok((value(key)?, value(text)?)),
            _ => Err(Malformed),
        });
        Ok(Module { class: value(class)?, options: options.try_collect_ordered()? })
    };
    tokens.split_inclusive(|token| *token == ";").map(module).collect()
}

/// A word, or what stands between quotes.
fn value(token: &str) -> Result<String, Malformed> {
    let Some(quoted) = token.strip_prefix(['"', '\'']) else { return Ok(token.to_owned()) };
    let mut characters = quoted.strip_suffix(['"', '\'']).ok_or(Malformed)?.chars();
    let unescaped = std::iter::from_fn(|| {
        Some(match characters.next()? {
            '\\' => match characters.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                other => other,
            },
            other => other,
        })
    });
    Ok(unescaped.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_expanded_as_in_java() {
        let properties = BTreeMap::from([("bob.pw".to_owned(), "${x}".to_owned())]);
        assert_eq!(expand("a${bob.pw}${/}${{b}}$c${d", &properties).as_deref(), Ok("a${x}/${{b}}$c${d"));
        assert_eq!(expand("${ann.pw}", &properties), Err(UnsetProperty));
    }

    #[test]
    fn s11_texts_are_read_as_people_write_them() {
        let file = "/* two\r\nlines */ inside.KafkaServer {\r\n a.B Required // why\r\n user_a = \"p;\\\"//}\" user_b='x' c=d-1;\r\n};";
        let options = &parse_file(file).unwrap()["inside.KafkaServer"][0].options;
        assert_eq!(options.values().collect::<Vec<_>>(), ["d-1", "p;\"//}", "x"]);
        for text in ["a.B required", "a.B;", "a.B required a=;", "a.B required a=\"b;", "a.B a=b;"] {
            assert_eq!(parse(text).err(), Some(Malformed), "{text}");
        }
    }
}
