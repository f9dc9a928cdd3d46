//! Tests of the quorum protocol against simulated controllers.
//!
//! All files in this folder are modules of one executable, so it is linked once and its tests run in
//! parallel.

mod controllers;

mod leader;
mod member;
mod member_simulation;
mod observer;
mod observer_simulation;
mod recorded;
