//! The Processor API, for logic that the DSL's operators cannot express.

mod context;
mod stores;

use std::marker::PhantomData;

pub use self::context::{Context, Stores};
pub(crate) use self::stores::key_bounds;
pub use self::stores::{
    KeyValueAccess, KeyValueStore, Rows, SessionAccess, SessionStore, StoreHandle, WindowAccess, WindowStore,
};
use crate::data::{BoxError, Payload};
use crate::graph::{Call, NodeContext, Operator, ProcessorInstance, Schedule, take_record};
use crate::record::Record;

/// An operator that you implement yourself. Add it to a topology with [`Stream::process`](crate::Stream::process).
///
/// Each task has its own instance. After a crash or a failed commit, the instance is replaced and the records since
/// the last commit are processed again. Anything that must survive therefore belongs in a store, not in a field.
///
/// # Examples
///
/// This processor passes on a key's value only if it differs from the previous one:
///
/// ```
/// use klamm_streams::{BoxError, Context, KeyValueStore, Processor, Record, StreamsBuilder};
///
/// struct Changes(KeyValueStore<String, String>);
///
/// impl Processor<String, String> for Changes {
///     type Key = String;
///     type Value = String;
///
///     fn process(
///         &mut self,
///         record: Record<String, String>,
///         context: &mut Context<'_, '_, String, String>,
///     ) -> Result<(), BoxError> {
///         let mut last = context.key_value_store(&self.0)?;
///         if last.get(&record.key)?.as_ref() != Some(&record.value) {
///             last.put(&record.key, &record.value)?;
///             context.forward(record);
///         }
///         Ok(())
///     }
/// }
///
/// let builder = StreamsBuilder::new();
/// let last = builder.key_value_store("last-status");
/// let store = last.clone();
/// builder.stream("status").process_values(move || Changes(store.clone()), &[&last]).to("status-changes");
///
/// let mut driver = klamm_streams::testing::TestDriver::new(&builder.build()?)?;
/// for status in ["up", "up", "down"] {
///     driver.input("status").send("host-1", status)?;
/// }
/// assert_eq!(driver.values::<String>("status-changes")?, ["up", "down"]);
/// # Ok::<(), BoxError>(())
/// ```
pub trait Processor<K, V>: Send + 'static {
    /// The type of the keys that the processor forwards.
    type Key: Payload;
    /// The type of the values that the processor forwards.
    type Value: Payload;

    /// Is called once, after the task's stores have been restored. Schedule punctuations here.
    ///
    /// # Errors
    ///
    /// An error stops the application.
    fn init(&mut self, _context: &mut Context<'_, '_, Self::Key, Self::Value>) -> Result<(), BoxError> {
        Ok(())
    }

    /// Is called for each record.
    ///
    /// # Errors
    ///
    /// An error goes to the application's handler.
    fn process(
        &mut self,
        record: Record<K, V>,
        context: &mut Context<'_, '_, Self::Key, Self::Value>,
    ) -> Result<(), BoxError>;

    /// Is called when a [schedule](Context::schedule) is due. `time` is the current time on that schedule's clock.
    ///
    /// # Errors
    ///
    /// An error goes to the application's handler.
    fn punctuate(
        &mut self,
        _schedule: Schedule,
        _time: i64,
        _context: &mut Context<'_, '_, Self::Key, Self::Value>,
    ) -> Result<(), BoxError> {
        Ok(())
    }

    /// Is called once when the task ends, if [`init`](Self::init) has succeeded. Release resources here.
    ///
    /// A task ends when the instance closes or fails, when the task moves or its partitions change, and when a commit
    /// fails. Nothing is committed afterwards, so the processor can no longer forward records or use its stores. A
    /// crash skips this call, and so does dropping the instance.
    ///
    /// # Errors
    ///
    /// An error is logged, and [`TestDriver::close`](crate::testing::TestDriver::close) returns it.
    // Under Java's name, this method would take the calls that are meant for a processor's own `close(&self)`.
    #[doc(alias = "close")]
    fn on_task_end(&mut self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Returns the operator of a node that runs a processor.
pub(crate) fn operator() -> Operator {
    Box::new(|input, cx| cx.call_processor(Call::Process(input)))
}

pub(crate) fn erase<K: Payload, V: Payload, P: Processor<K, V>>(processor: P) -> Box<dyn ProcessorInstance> {
    Box::new(Erased::<K, V, P> { processor, is_initialized: false, types: PhantomData })
}

struct Erased<K, V, P> {
    processor: P,
    is_initialized: bool,
    types: PhantomData<fn(K, V)>,
}

impl<K: Payload, V: Payload, P: Processor<K, V>> ProcessorInstance for Erased<K, V, P> {
    fn call(&mut self, call: Call<'_>, cx: &mut NodeContext<'_>) -> Result<(), BoxError> {
        let context = &mut Context::new(cx);
        match call {
            Call::Init => self.processor.init(context).map(|()| self.is_initialized = true),
            Call::Process(input) => self.processor.process(take_record(input), context),
            Call::Punctuate(schedule, time) => self.processor.punctuate(schedule, time, context),
        }
    }

    fn close(&mut self) -> Result<(), BoxError> {
        if self.is_initialized { self.processor.on_task_end() } else { Ok(()) }
    }
}
