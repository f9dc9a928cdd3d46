//! Records as operators see them, and the places that they come from.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::{Header, TopicPartition};

/// A record that passes through a topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<K, V> {
    /// The key.
    pub key: K,
    /// The value.
    pub value: V,
    /// The timestamp, in milliseconds since the Unix epoch.
    pub timestamp: i64,
    /// The headers.
    pub headers: Headers,
}

impl<K, V> Record<K, V> {
    /// Creates a record without headers.
    pub fn new(key: K, value: V, timestamp: i64) -> Self {
        Self { key, value, timestamp, headers: Headers::default() }
    }

    /// Replaces the key, and keeps everything else.
    pub fn with_key<T>(self, key: T) -> Record<T, V> {
        Record { key, value: self.value, timestamp: self.timestamp, headers: self.headers }
    }

    /// Replaces the value, and keeps everything else.
    pub fn with_value<T>(self, value: T) -> Record<K, T> {
        Record { key: self.key, value, timestamp: self.timestamp, headers: self.headers }
    }
}

type OwnedHeader = (Box<[u8]>, Option<Box<[u8]>>);

/// The headers of a record, in order. A name may occur more than once. Cloning is cheap.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Option<Arc<Vec<OwnedHeader>>>);

impl Headers {
    /// Returns the value of the last header called `name`, or `None` if there is none or its value is null.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.iter().rfind(|header| header.0 == name.as_bytes())?.1
    }

    /// Adds a header after the existing ones.
    pub fn push(&mut self, name: &str, value: impl AsRef<[u8]>) {
        let header = (name.as_bytes().into(), Some(value.as_ref().into()));
        Arc::make_mut(self.0.get_or_insert_default()).push(header);
    }

    /// Removes all headers called `name`.
    pub fn remove(&mut self, name: &str) {
        *self = self.iter().filter(|header| header.0 != name.as_bytes()).collect();
    }

    /// Returns the names and values, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Header<'_>> + ExactSizeIterator {
        let headers = self.0.as_deref().map_or(&[][..], Vec::as_slice);
        headers.iter().map(|(name, value)| (&**name, value.as_deref()))
    }

    /// Returns whether there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns an upper bound for the size of the headers in a record batch, which also approximates their memory.
    pub(crate) fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 10;
        self.iter().map(|(name, value)| OVERHEAD_BYTES + name.len() + value.map_or(0, <[u8]>::len)).sum()
    }
}

impl<'a> FromIterator<Header<'a>> for Headers {
    fn from_iter<I: IntoIterator<Item = Header<'a>>>(headers: I) -> Self {
        let headers = headers.into_iter().map(|(name, value)| (name.into(), value.map(Box::from)));
        let headers: Vec<OwnedHeader> = headers.collect();
        Self((!headers.is_empty()).then(|| Arc::new(headers)))
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        f.debug_map().entries(self.iter().map(|(name, value)| (text(name), value.map(text)))).finish()
    }
}

/// The place of an input record in its topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordOrigin {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The offset.
    pub offset: i64,
}

impl fmt::Display for RecordOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, offset {}", self.partition, self.offset)
    }
}

/// An input record as it is stored in its topic. `None` stands for null.
pub type SourceRecord = Record<Option<Bytes>, Option<Bytes>>;

/// Identifies a task, which processes one partition of each topic that a subtopology reads.
///
/// It is displayed as in Java, for example `0_3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId {
    /// The number of the subtopology, as [`Topology::describe`](crate::Topology::describe) shows it.
    pub subtopology: u32,
    /// The index of the partitions.
    pub partition: i32,
}

impl TaskId {
    /// Parses the displayed form.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (subtopology, partition) = text.split_once('_')?;
        Some(Self { subtopology: subtopology.parse().ok()?, partition: partition.parse().ok()? })
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.subtopology, self.partition)
    }
}

/// An update of a table's row. `None` means that the row does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change<V> {
    pub(crate) new: Option<V>,
    /// The previous value. It is always `None` unless a downstream operator needs it.
    pub(crate) old: Option<V>,
}
