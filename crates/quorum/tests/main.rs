//! The quorum's protocol beside controllers that are only played.
//!
//! One executable for all files of this folder, each named here: it is linked once, and its tests run side by side.

mod controllers;

mod leader;
mod member;
mod member_simulation;
mod observer;
mod observer_simulation;
mod recorded;
