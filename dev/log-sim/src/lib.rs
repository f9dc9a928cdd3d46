//! A seeded crash simulator that checks that everything the log acknowledged survives any power cut.
//!
//! A [`Case`] is a list of steps generated from one seed. [`run`] executes them on the real log, over an
//! in-memory disk that fails calls and loses, tears and reorders unsynced writes. It compares the result with
//! [`model`], a minimal model of a log. A failing case is shrunk with [`minimise`] and printed with
//! [`transcript`].
//!
//! The simulator deliberately has no threads, real time or network, because the broker's own tests simulate
//! the whole broker. [`sabotage`] intentionally breaks the disk's guarantees, to show that the simulation
//! detects such bugs.

pub mod compacted;
pub mod every_step;
pub mod flips;
pub mod model;
pub mod sabotage;

mod minimise;
mod step;
mod world;

pub use minimise::{minimise, transcript};
pub use sabotage::Sabotage;
pub use step::{Case, FaultKind, PlannedStep, PowerCut, Step};
pub use world::{Stats, Violation, run};
