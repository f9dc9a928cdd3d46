//! A YAML document whose nodes know their lines. Scalars stay text, so that a label such as `0.50` keeps its form.

use std::collections::BTreeMap;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle};

/// The exporter's deepest setting is at level 5.
const DEPTH_MAX: usize = 16;
/// The limit of the exporter's own YAML reader is 50. An alias can multiply the work of reading a file.
const ALIASES_MAX: usize = 200;
/// Each line that has to be indented costs one more pass over the file.
const REPAIRS_MAX: usize = 200;

/// The reason why a file cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct ConfigError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong, and how to fix it.
    pub problem: String,
}

pub(crate) type Map = BTreeMap<String, Node>;

#[derive(Clone)]
pub(crate) struct Node {
    line: usize,
    content: Rc<Content>,
}

enum Content {
    Null,
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

impl Node {
    /// Returns `None` if the text has no document.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, ConfigError> {
        // Unlike the standard, the exporter's reader does not require the lines between brackets to be indented.
        let mut lines = Vec::from_iter(text.split('\n').map(str::to_owned));
        let mut repair_count = 0;
        loop {
            let result = Self::parse_strictly(&lines.join("\n"));
            let unindented = result.as_ref().err().filter(|error| {
                error.problem.trim_end_matches(" in flow construct") == "invalid indentation"
            });
            match unindented.and_then(|error| lines.get_mut(error.line.checked_sub(1)?)) {
                Some(line) if repair_count < REPAIRS_MAX => line.insert_str(0, "        "),
                _ => return result,
            }
            repair_count += 1;
        }
    }

    fn parse_strictly(text: &str) -> Result<Option<Self>, ConfigError> {
        let mut events = Parser::new_from_str(text).map(|event| match event {
            Ok((event, span)) => Ok((event, span.start.line())),
            Err(error) => Err(ConfigError { line: error.marker().line(), problem: error.info().to_owned() }),
        });
        let mut reader = Reader { events: &mut events, anchors: BTreeMap::new(), alias_count: 0 };

        let root = reader.next_node(0)?;
        while let Some(other) = reader.next_node(0)? {
            if !other.is_null() {
                return Err(other.error("a second document starts here; keep only one"));
            }
        }
        Ok(root)
    }

    pub(crate) fn error(&self, problem: impl Into<String>) -> ConfigError {
        ConfigError { line: self.line, problem: problem.into() }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(*self.content, Content::Null)
    }

    pub(crate) fn text(&self) -> Result<&str, ConfigError> {
        match &*self.content {
            Content::Null => Ok(""),
            Content::Text(text) => Ok(text),
            _ => Err(self.error("expected a single value; put it in quotes if it has a colon or brackets")),
        }
    }

    pub(crate) fn flag(&self) -> Result<bool, ConfigError> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            _ => Err(self.error("expected true or false")),
        }
    }

    pub(crate) fn list(&self) -> Result<&[Self], ConfigError> {
        match &*self.content {
            Content::List(items) => Ok(items),
            _ => Err(self.error("expected a list, with a - before each item")),
        }
    }

    pub(crate) fn map(&self) -> Result<Map, ConfigError> {
        match &*self.content {
            Content::Null => Ok(Map::new()),
            Content::Map(entries) => Ok(entries.clone()),
            _ => Err(self.error("expected lines of the form `key: value`")),
        }
    }
}

struct Reader<'a, 'input> {
    events: &'a mut dyn Iterator<Item = Result<(Event<'input>, usize), ConfigError>>,
    anchors: BTreeMap<usize, Node>,
    alias_count: usize,
}

impl Reader<'_, '_> {
    /// Returns `None` at the end of a list, a map or the text.
    fn next_node(&mut self, depth: usize) -> Result<Option<Node>, ConfigError> {
        loop {
            let Some((event, line)) = self.events.next().transpose()? else { return Ok(None) };
            let error = |problem: String| ConfigError { line, problem };

            let (anchor, content) = match event {
                _ if depth > DEPTH_MAX => {
                    return Err(error(format!("more than {DEPTH_MAX} levels are nested")));
                }
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => return Ok(None),
                Event::Alias(_) if self.alias_count == ALIASES_MAX => {
                    return Err(error(format!("the file has more than {ALIASES_MAX} aliases")));
                }
                Event::Alias(anchor) => {
                    self.alias_count += 1;
                    let node = self.anchors.get(&anchor).cloned();
                    return node
                        .map(Some)
                        .ok_or_else(|| error("an alias refers to its own value".to_owned()));
                }
                Event::Scalar(text, ScalarStyle::Plain, anchor, _) if ["", "~", "null"].contains(&&*text) => {
                    (anchor, Content::Null)
                }
                Event::Scalar(text, _, anchor, _) => (anchor, Content::Text(text.into_owned())),
                Event::SequenceStart(anchor, _) => (anchor, Content::List(self.items(depth + 1)?)),
                Event::MappingStart(anchor, _) => (anchor, Content::Map(to_map(&self.items(depth + 1)?)?)),
                _ => continue,
            };

            let node = Node { line, content: Rc::new(content) };
            self.anchors.insert(anchor, node.clone());
            return Ok(Some(node));
        }
    }

    fn items(&mut self, depth: usize) -> Result<Vec<Node>, ConfigError> {
        std::iter::from_fn(|| self.next_node(depth).transpose()).collect()
    }
}

/// Pairs up keys and values. As in the exporter, the last of two equal keys wins, and `<<` includes other maps.
fn to_map(items: &[Node]) -> Result<Map, ConfigError> {
    let mut map = Map::new();
    for [key, value] in items.as_chunks().0 {
        if key.text()? != "<<" {
            map.insert(key.text()?.to_owned(), Node { line: key.line, ..value.clone() });
            continue;
        }
        for included in value.list().unwrap_or(std::slice::from_ref(value)) {
            for (key, value) in included.map()? {
                map.entry(key).or_insert(value);
            }
        }
    }
    Ok(map)
}
