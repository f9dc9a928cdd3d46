//! Reads the TOML files of `klamm apply` and `klamm gateway`. This module is pure.

mod node;
mod problem;

pub use self::node::{Document, Fields, Node, TYPOGRAPHIC};
pub use self::problem::{Problem, Problems};
