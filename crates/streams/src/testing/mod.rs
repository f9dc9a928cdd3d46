//! Runs a topology in a test, without a broker.
//!
//! A [`TestDriver`] runs the same tasks as a real instance, on topics that it keeps in memory. Everything happens in
//! the calling thread, and time moves only when you say so. Each call returns when all its consequences have been
//! processed, including those that pass through repartition topics.
//!
//! ```
//! use klamm_streams::StreamsBuilder;
//! use klamm_streams::testing::TestDriver;
//!
//! let builder = StreamsBuilder::new();
//! builder.stream::<String, i64>("sales").group_by_key().reduce(|sum, amount| sum + amount).stored("totals");
//!
//! let mut driver = TestDriver::builder(&builder.build()?).partitions(3).build()?;
//! driver.input("sales").send("north", 20_i64)?;
//! driver.crash()?;
//! driver.input("sales").send("north", 22_i64)?;
//! assert_eq!(driver.rows::<String, i64>("totals")?, [("north".to_owned(), 42)]);
//! # Ok::<(), klamm_streams::BoxError>(())
//! ```
//!
//! To test against a real broker in the same process, use the `klamm-testing` crate.

mod driver;
mod input;
mod patterns;
mod topics;

pub use self::driver::{TestDriver, TestDriverBuilder};
pub use self::input::{Input, TestData};
