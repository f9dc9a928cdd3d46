//! The test driver.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use klamm_client::streams::Progress;
use klamm_client::{Offsets, Properties, TopicPartition};

use super::topics::Topics;
use crate::config::Settings;
use crate::data::{BoxError, Data, DataContext};
use crate::error::{Error, QueryError};
use crate::graph::{Application, Clock, Limits, OutputRecord, Route, Subtopology};
use crate::handler::{Decision, Failure, Handler};
use crate::internal_topics;
use crate::operators::topics::decode;
use crate::query::{Request, decode_rows};
use crate::record::{Headers, Record, TaskId};
use crate::state::{MemoryEngine, TaskState, Visibility};
use crate::task::{InputRecord, InputStart, Now, Task};
use crate::topology::Topology;
use crate::windows::millis;

/// Configures a [`TestDriver`]. Create one with [`TestDriver::builder`].
#[must_use]
pub struct TestDriverBuilder {
    topology: Topology,
    properties: Properties,
    handler: Option<Handler>,
    partition_count: i32,
    is_single_task: bool,
    commits_each_record: bool,
    wall_ms: i64,
}

impl TestDriverBuilder {
    /// Sets one of the [properties](crate::properties). `application.id` is `app` unless you set it.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.properties = self.properties.set(key, value);
        self
    }

    /// Sets the handler for failed records. See [`StreamsConnector::on_failure`](crate::StreamsConnector::on_failure).
    pub fn on_failure(mut self, handler: impl Fn(&Failure<'_>) -> Decision + Send + Sync + 'static) -> Self {
        self.handler = Some(Arc::new(handler));
        self
    }

    /// Gives every input and output topic this many partitions. The default is 1.
    ///
    /// Each partition has its own tasks, stores and stream time, so a test with several finds mistakes such as a
    /// missing repartition.
    pub fn partitions(self, partition_count: i32) -> Self {
        Self { partition_count: partition_count.max(1), ..self }
    }

    /// Behaves as Java's `TopologyTestDriver` does: all subtopologies form one task with one stream time, and every
    /// topic has one partition. Use it to port a test whose expected results depend on that.
    pub fn single_task(self) -> Self {
        Self { is_single_task: true, ..self }
    }

    /// Commits only when you call [`TestDriver::commit`], instead of after every record.
    ///
    /// As under exactly-once, output becomes visible at the commit, and a [crash](TestDriver::crash) discards it. The
    /// record cache merges all updates of a key between two commits.
    pub fn commit_manually(self) -> Self {
        Self { commits_each_record: false, ..self }
    }

    /// Sets the wall clock, in milliseconds since the Unix epoch. The default is 0.
    pub fn wall_clock(self, wall_ms: i64) -> Self {
        Self { wall_ms, ..self }
    }

    /// Creates the tasks and initializes their processors.
    ///
    /// # Errors
    ///
    /// Fails if a property is invalid, if joined topics would have different numbers of partitions, or if a processor
    /// fails to initialize.
    pub fn build(self) -> Result<TestDriver, Error> {
        let mut settings =
            Settings::parse(self.properties.get("application.id").unwrap_or("app"), &self.properties)?;
        settings.failures.handler = self.handler;
        // All records that exist are in the queues, so a task never has a reason to wait.
        let limits = Limits { idle_ms_max: None, ..settings.limits };
        let graph = self.topology.0;
        let app = Arc::new(Application::new(
            graph.clone(),
            &settings.application_id,
            settings.failures.clone(),
            limits,
        ));
        let mut topics =
            Topics::new(if self.is_single_task { 1 } else { self.partition_count }, self.wall_ms);
        let subtopologies = if self.is_single_task {
            vec![Arc::new(graph.subtopology_of((0..graph.nodes.len()).collect()))]
        } else {
            topics.partition_counts =
                internal_topics::partition_counts(&app, &settings, self.partition_count)?;
            graph.subtopologies.clone()
        };
        let mut driver = TestDriver {
            app,
            subtopologies,
            topics,
            tasks: Vec::new(),
            fetched: BTreeMap::new(),
            committed: Offsets::new(),
            commits_each_record: self.commits_each_record,
            dropped_count: 0,
        };
        driver.start_tasks()?;
        Ok(driver)
    }
}

/// Runs a topology without a broker. See the [module](super) for an example.
///
/// A method that processes records fails if a record does and no handler skips it. The driver then keeps failing until
/// you call [`crash`](Self::crash), which processes that record again.
pub struct TestDriver {
    app: Arc<Application>,
    subtopologies: Vec<Arc<Subtopology>>,
    topics: Topics,
    tasks: Vec<Task>,
    /// The offset up to which each partition's records have been queued.
    fetched: BTreeMap<TopicPartition, i64>,
    committed: Offsets,
    commits_each_record: bool,
    dropped_count: u64,
}

impl TestDriver {
    /// Creates a driver with one partition for each topic and the default properties.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`TestDriverBuilder::build`].
    pub fn new(topology: &Topology) -> Result<Self, Error> {
        Self::builder(topology).build()
    }

    /// Returns a builder for a driver with other settings.
    pub fn builder(topology: &Topology) -> TestDriverBuilder {
        TestDriverBuilder {
            topology: topology.clone(),
            properties: Properties::new(),
            handler: None,
            partition_count: 1,
            is_single_task: false,
            commits_each_record: true,
            wall_ms: 0,
        }
    }

    /// Begins a record for `topic`. Finish it with [`Input::send`].
    pub fn input<'d>(&'d mut self, topic: &'d str) -> Input<'d> {
        Input {
            timestamp: self.topics.wall_ms,
            driver: self,
            topic,
            partition: None,
            headers: Headers::default(),
        }
    }

    /// Returns the records that were written to `topic` since the last call, in order. The topic may be an internal
    /// one, such as `app-counts-changelog`.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be decoded as `K` and `V`.
    pub fn records<K: Data, V: Data>(&mut self, topic: &str) -> Result<Vec<Record<K, V>>, BoxError> {
        self.topics.take_unread(topic).iter().map(|record| decode(record, topic)).collect()
    }

    /// Like [`records`](Self::records), but returns only the keys and values.
    ///
    /// # Errors
    ///
    /// Fails if a record cannot be decoded as `K` and `V`.
    pub fn output<K: Data, V: Data>(&mut self, topic: &str) -> Result<Vec<(K, V)>, BoxError> {
        Ok(self.records(topic)?.into_iter().map(|record| (record.key, record.value)).collect())
    }

    /// Like [`records`](Self::records), but returns only the values.
    ///
    /// # Errors
    ///
    /// Fails if a value cannot be decoded as `V`.
    pub fn values<V: Data>(&mut self, topic: &str) -> Result<Vec<V>, BoxError> {
        Ok(self.records::<(), V>(topic)?.into_iter().map(|record| record.value).collect())
    }

    /// Returns all rows of a store, sorted by the bytes of their keys. For a window store, `K` must be a
    /// [`Windowed`](crate::Windowed) key.
    ///
    /// # Errors
    ///
    /// Fails if there is no such store, or if a row cannot be decoded as `K` and `V`.
    pub fn rows<K: Data, V: Data>(&self, store: &str) -> Result<Vec<(K, V)>, BoxError> {
        let graph = &self.app.graph;
        let (id, request) = match (graph.find_store(store, "key-value"), graph.find_store(store, "window")) {
            (Some(id), _) => (id, Request::Range { from: Vec::new(), until: None, limit: usize::MAX }),
            (_, Some(id)) => (id, Request::FetchAll { starts: 0..=i64::MAX, limit: usize::MAX }),
            _ => {
                return Err(QueryError::UnknownStore {
                    store: store.to_owned(),
                    kind: "key-value or window",
                }
                .into());
            }
        };
        let mut rows = Vec::new();
        for (_, store) in
            self.tasks.iter().flat_map(|task| task.state().stores()).filter(|(other, _)| *other == id)
        {
            request.read(store, Visibility::Latest, &mut rows)?;
        }
        decode_rows(&self.app.changelogs[id], rows)
    }

    /// Returns the names of the topics that have any records.
    #[must_use]
    pub fn topics(&self) -> Vec<String> {
        self.topics.names().map(str::to_owned).collect()
    }

    /// Returns the committed offsets of the input partitions, with their metadata.
    #[must_use]
    pub fn committed_offsets(&self) -> &Offsets {
        &self.committed
    }

    /// Returns the number of records that were dropped, for example for being late, or skipped by a handler.
    #[must_use]
    pub fn dropped_records(&self) -> u64 {
        self.dropped_count
    }

    /// Advances the wall clock, and runs the punctuations that become due. It does not close any window, because
    /// windows follow the timestamps of records.
    ///
    /// # Errors
    ///
    /// Fails if a punctuation or a record that it causes fails.
    pub fn advance_wall_clock(&mut self, by: Duration) -> Result<(), Error> {
        self.topics.wall_ms = self.topics.wall_ms.saturating_add(millis(by));
        let now = self.now();
        for task in &mut self.tasks {
            task.punctuate(Clock::Wall, now, &mut self.topics)?;
        }
        self.settle(self.commits_each_record)
    }

    /// Commits, and processes the records that this makes visible in repartition topics, until nothing is left.
    ///
    /// # Errors
    ///
    /// Fails if a record fails.
    pub fn commit(&mut self) -> Result<(), Error> {
        self.settle(true)
    }

    /// Simulates the loss of the instance and its disk. New tasks restore their stores from the changelogs, and
    /// continue at the committed offsets.
    ///
    /// # Errors
    ///
    /// Fails if a record that is processed again fails.
    pub fn crash(&mut self) -> Result<(), Error> {
        self.topics.abort();
        self.start_tasks()
    }

    fn now(&self) -> Now {
        Now { mono_ms: 0, wall_ms: self.topics.wall_ms }
    }

    fn start_tasks(&mut self) -> Result<(), Error> {
        self.tasks.clear();
        for (number, subtopology) in (0..).zip(self.subtopologies.clone()) {
            let counts = subtopology
                .sources
                .iter()
                .map(|(topic, _)| self.topics.partition_count(&self.app.topics[*topic]));
            for partition in 0..counts.max().unwrap_or(0) {
                let id = TaskId { subtopology: number, partition };
                let state = self.restore(&subtopology, partition)?;
                let inputs = self.inputs(&subtopology, partition);
                self.tasks.push(Task::new(self.app.clone(), subtopology.clone(), id, state, inputs));
            }
        }
        let now = self.now();
        self.tasks.iter_mut().try_for_each(|task| task.start(now, &mut self.topics))?;
        self.settle(self.commits_each_record)
    }

    fn restore(&self, subtopology: &Subtopology, partition: i32) -> Result<TaskState, Error> {
        let state =
            TaskState::open(self.app.stores_of(subtopology), Some(Arc::new(MemoryEngine::default())))?;
        let mut state = state.expect("an empty engine fits any stores");
        for &store in &subtopology.stores {
            let changelog = TopicPartition { topic: self.app.changelogs[store].clone(), partition };
            for (offset, record) in self.topics.read(&changelog, 0) {
                let content = Record {
                    key: record.key.as_deref(),
                    value: record.value.as_deref(),
                    timestamp: record.timestamp,
                    headers: record.headers.clone(),
                };
                state.restore(store, (&changelog, offset), &content)?;
            }
        }
        state.commit(self.topics.wall_ms);
        Ok(state)
    }

    fn inputs(&mut self, subtopology: &Subtopology, index: i32) -> Vec<InputStart> {
        let mut inputs = Vec::new();
        for &(topic, source) in &subtopology.sources {
            let partition = TopicPartition { topic: self.app.topics[topic].clone(), partition: index };
            if index < self.topics.partition_count(&partition.topic) {
                let committed = self.committed.get(&partition).cloned();
                let position = committed.as_ref().map_or(0, |committed| committed.offset);
                self.fetched.insert(partition.clone(), position);
                let progress = Progress { position, leader_epoch: None, end: None };
                inputs.push(InputStart { partition, source, progress, committed });
            }
        }
        inputs
    }

    /// Processes records until no task has any left.
    fn settle(&mut self, commits: bool) -> Result<(), Error> {
        let now = self.now();
        loop {
            if commits && self.commits_each_record {
                self.commit_tasks()?;
            }
            self.fetch();
            let mut has_processed = false;
            for task in &mut self.tasks {
                has_processed = task.process(now, &mut self.topics)?;
                self.dropped_count += task.take_dropped_count();
                if has_processed {
                    break;
                }
            }
            let has_progressed = has_processed || commits && self.commit_tasks()?;
            if !has_progressed {
                return Ok(());
            }
        }
    }

    fn fetch(&mut self) {
        for queue in self.tasks.iter_mut().flat_map(Task::queues_mut) {
            let partition = queue.partition.clone();
            let fetched = self.fetched.get_mut(&partition).expect("every input partition has a position");
            for (offset, record) in self.topics.read(&partition, *fetched) {
                queue.push(InputRecord { record: record.clone(), offset, leader_epoch: None });
                *fetched = offset + 1;
            }
        }
    }

    /// Commits the tasks that need it, and returns whether there were any.
    fn commit_tasks(&mut self) -> Result<bool, Error> {
        let now = self.now();
        let mut tasks: Vec<&mut Task> = self.tasks.iter_mut().filter(|task| task.needs_commit()).collect();
        for task in &mut tasks {
            task.flush_caches(true, now, &mut self.topics)?;
            self.dropped_count += task.take_dropped_count();
        }
        self.topics.commit();
        for task in &mut tasks {
            task.collect_offsets(&mut self.committed);
            task.finish_commit(now);
        }
        Ok(!tasks.is_empty())
    }
}

/// A record that is about to be sent to a [`TestDriver`].
#[must_use = "the record is not sent until you call `send`"]
pub struct Input<'d> {
    driver: &'d mut TestDriver,
    topic: &'d str,
    partition: Option<u32>,
    timestamp: i64,
    headers: Headers,
}

impl Input<'_> {
    /// Sets the timestamp, in milliseconds since the Unix epoch. The default is the driver's wall clock.
    pub fn at(self, timestamp: i64) -> Self {
        Self { timestamp, ..self }
    }

    /// Sets the partition, modulo the partition count. By default, it follows from the key.
    pub fn partition(self, partition: u32) -> Self {
        Self { partition: Some(partition), ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.headers.push(name, value);
        self
    }

    /// Sends the record, and processes it. Pass `()` for a null key or value.
    ///
    /// # Errors
    ///
    /// Fails if the topology does not read the topic, if encoding fails, or with an [`Error`] if processing does.
    pub fn send(self, key: impl TestData, value: impl TestData) -> Result<(), BoxError> {
        let Self { driver, topic, partition, timestamp, headers } = self;
        if !driver.fetched.keys().any(|input| *input.topic == *topic) {
            return Err(format!("the topology does not read the topic {topic}").into());
        }
        let (key, partition_bytes) = key.encode_for_test(&DataContext::key(topic, Some(&headers)))?;
        let (value, _) = value.encode_for_test(&DataContext::value(topic, Some(&headers)))?;
        driver.topics.append(OutputRecord {
            topic,
            route: partition.map_or(Route::KeyPrefix(partition_bytes), Route::Modulo),
            timestamp: Some(timestamp),
            key: key.as_deref(),
            value: value.as_deref(),
            headers: &headers,
        });
        Ok(driver.settle(driver.commits_each_record)?)
    }
}

/// A key or value for [`Input::send`]: any [`Data`], or a `&str`.
pub trait TestData {
    /// Returns the bytes, and how many of them determine the partition.
    #[doc(hidden)]
    fn encode_for_test(&self, context: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError>;
}

impl<T: Data> TestData for T {
    fn encode_for_test(&self, context: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError> {
        let bytes = context.encode(self)?;
        let partition_bytes = bytes.as_ref().map_or(0, Vec::len).saturating_sub(T::UNPARTITIONED_BYTES);
        Ok((bytes, partition_bytes))
    }
}

impl TestData for &str {
    fn encode_for_test(&self, _: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError> {
        Ok((Some(self.as_bytes().to_vec()), self.len()))
    }
}

impl fmt::Debug for TestDriverBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestDriverBuilder").field("properties", &self.properties).finish_non_exhaustive()
    }
}

impl fmt::Debug for TestDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestDriver").field("committed", &self.committed).finish_non_exhaustive()
    }
}

impl fmt::Debug for Input<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Input").field("topic", &self.topic).finish_non_exhaustive()
    }
}
