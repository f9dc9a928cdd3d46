//! The patterns by which sources select their topics.
//!
//! In the graph, a pattern is one external topic whose name no real topic can have. The topics that it stands for are
//! known only while the application runs.

use regex::Regex;

pub(crate) struct Pattern {
    /// The regular expression as the application wrote it.
    pub(crate) text: String,
    anchored: Regex,
}

impl Pattern {
    pub(crate) fn new(text: &str) -> Result<Self, regex::Error> {
        // The enclosing group would make a text such as `a)(b` valid.
        Regex::new(text)?;
        Ok(Self { text: text.to_owned(), anchored: Regex::new(&format!("^(?:{text})$"))? })
    }

    pub(crate) fn matches(&self, topic: &str) -> bool {
        self.anchored.is_match(topic)
    }

    /// Returns the name that stands for the pattern among the graph's topics.
    pub(crate) fn placeholder(&self) -> String {
        // Semicolons separate the subtopologies in the topology's hash.
        format!("/{}/", self.text.replace(';', r"\x3b"))
    }
}
