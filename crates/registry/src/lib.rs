//! The client of any schema registry with Confluent's API.

mod names;
mod recent;
mod remote;

pub use crate::remote::{Decoded, Remote, RemoteError};
