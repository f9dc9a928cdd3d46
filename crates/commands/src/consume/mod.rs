//! `klamm consume`.

mod args;
mod detection;
mod grep;
mod printer;
mod queue;
mod reader;

use anyhow::Result;
use klamm_client::Properties;

pub use self::args::Consume;
pub(crate) use self::args::EXAMPLES;
pub(crate) use self::reader::rewind;
use crate::support::session::Session;

pub(crate) async fn run(args: Consume, session: &mut Session) -> Result<()> {
    let defaults =
        Properties::new().set("allow.auto.create.topics", false).set("metadata.max.age.ms", 10_000);
    match args.share.clone() {
        Some(group) => queue::run(args, group, defaults, session).await,
        None => reader::run(args, defaults, session).await,
    }
}
