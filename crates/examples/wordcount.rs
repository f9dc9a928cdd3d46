//! Counts the words in the topic `lines`, and writes each word's count to `word-counts`.
//!
//! ```console
//! klamm serve
//! cargo run --example wordcount
//! echo "to be or not to be" | klamm produce lines
//! klamm consume word-counts --from-beginning
//! ```
//!
//! Kill it and start it again: it continues from its local state, and counts no word twice. An argument sets the
//! cluster's address, and further arguments set properties, such as `state.dir=/var/lib/wordcount`.

use klamm_client::{Admin, ErrorCode, NewTopic};
use klamm_streams::{BoxError, Streams, StreamsBuilder, Topology, TopologyError};

fn topology() -> Result<Topology, TopologyError> {
    let builder = StreamsBuilder::new();
    builder
        .stream::<(), Option<String>>("lines")
        .flat_map_values(|line| words(&line.unwrap_or_default()))
        .group_by(|_, word| word.clone())
        .count()
        .stored("counts")
        .to_stream()
        // Text is easier to read in a console than the eight bytes of a number.
        .map_values_with_key(|word, count| count.map(|count| format!("{word} {count}")))
        .to("word-counts");
    builder.build()
}

fn words(line: &str) -> Vec<String> {
    let words = line.split(|character: char| !character.is_alphanumeric());
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

async fn create_topics(address: &str) -> Result<(), BoxError> {
    let topics = ["lines", "word-counts"].map(|name| NewTopic::new(name).partitions(3));
    for (_, created) in Admin::connect(address).await?.create_topics(topics).await? {
        match created {
            Err(error) if error.code() != Some(ErrorCode::TOPIC_ALREADY_EXISTS) => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

async fn run() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let address = arguments.next().unwrap_or_else(|| "127.0.0.1:9092".to_owned());
    create_topics(&address).await?;

    let mut builder =
        Streams::builder(&address, "wordcount", topology()?).set("processing.guarantee", "exactly_once_v2");
    for argument in arguments {
        let (key, value) =
            argument.split_once('=').ok_or(format!("expected KEY=VALUE, found {argument:?}"))?;
        builder = builder.set(key, value);
    }
    let streams = builder.start().await?;
    streams.run_until(tokio::signal::ctrl_c()).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    tracing_subscriber::fmt().init();
    if let Err(error) = run().await {
        eprintln!("error: {error}");
        return std::process::ExitCode::FAILURE;
    }
    std::process::ExitCode::SUCCESS
}
