//! Runs the examples from the client's README in order: `cargo run -p klamm-testing --example tour`.

use klamm_client::{
    Acknowledge, Admin, Class, CommitError, Consumer, NewTopic, Order, Parallel, Producer, Record, Retry,
    ShareConsumer, TopicPartition, TransactionalProducer,
};

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = klamm_testing::Cluster::start().await;
    write(cluster.address()).await?;
    read(cluster.address()).await?;
    copy(cluster.address()).await?;
    handle(cluster.address()).await?;
    let beginning = [(TopicPartition::new("shouts", 0), 0)].into();
    cluster.admin().alter_share_group_offsets("clerks", beginning).await?.all()?;
    work(cluster.address()).await?;
    Ok(administer(cluster.address()).await?)
}

async fn write(address: &str) -> Result<(), Box<dyn std::error::Error>> {
    let producer = Producer::connect(address).await?;

    // `send` waits until the record is acknowledged.
    let written = producer.send(Record::to("greetings").key("en").value("hello")).await?;
    println!("partition {}, offset {}", written.partition, written.offset);

    // `enqueue` only waits for buffer memory, and `flush` reports whether all records were acknowledged.
    for line in ["hallo", "hej", "bye"] {
        producer.enqueue(Record::to("greetings").value(line)).await?;
    }
    Ok(producer.flush().await?)
}

async fn read(address: &str) -> Result<(), Box<dyn std::error::Error>> {
    let builder = Consumer::builder(address).group("readers").from_beginning();
    let mut consumer = builder.subscribe(["greetings"]).connect().await?;
    while let Some(records) = consumer.poll().await? {
        for record in &records {
            println!("{}: {}", record.offset(), record.decode::<&str>()?);
            if record.value() == Some(b"bye") {
                consumer.stop(); // from another task: consumer.handle().stop()
            }
        }
    }
    Ok(consumer.close().await?)
}

async fn copy(address: &str) -> Result<(), klamm_client::Error> {
    let builder = Consumer::builder(address).group("shouters").from_beginning();
    let builder = builder.set("enable.auto.commit", false).set("isolation.level", "read_committed");
    let mut consumer = builder.subscribe(["greetings"]).connect().await?;
    let mut producer = TransactionalProducer::connect(&consumer, "shouter-1").await?;
    while let Some(records) = consumer.poll().await? {
        let transaction = producer.begin_with(&consumer).await?;
        for record in &records {
            let loud = record.decode::<&str>()?.to_uppercase();
            transaction.enqueue(Record::to("shouts").key(record.key()).value(loud)).await?;
        }
        match transaction.commit().await {
            Ok(()) if records.iter().any(|record| record.value() == Some(b"bye")) => break,
            Ok(()) => {}
            // After an abort, for example in a rebalance, the consumer returns the same records again.
            Err(CommitError::Aborted(why)) if why.root_cause().class() == Class::Retriable => {}
            Err(error) => return Err(error.into()),
        }
    }
    consumer.close().await
}

async fn handle(address: &str) -> Result<(), klamm_client::Error> {
    let builder = Consumer::builder(address).group("workers").from_beginning();
    let consumer = builder.subscribe(["shouts"]).connect().await?;
    let producer = Producer::connect(&consumer).await?;
    let handle = consumer.handle();
    let parallel = Parallel::new(consumer).order(Order::Key).concurrency(64);
    let parallel = parallel.retry(Retry::exponential(5)).dead_letter(&producer, "shouts-dlt");
    let working = parallel.run(move |record| {
        let handle = handle.clone();
        async move {
            if record.decode::<&str>()? == "BYE" {
                handle.stop();
            }
            Ok(())
        }
    });
    working.await
}

async fn work(address: &str) -> Result<(), klamm_client::Error> {
    let builder = ShareConsumer::builder(address).group("clerks");
    let mut consumer = builder.subscribe(["shouts"]).connect().await?;
    while let Some(records) = consumer.poll().await? {
        for record in &records {
            match record.decode::<&str>() {
                Ok("BYE") => consumer.stop(),
                Ok(text) => println!("{text}, attempt {:?}", record.delivery_count()),
                Err(_) => consumer.acknowledge(&record, Acknowledge::Reject)?,
            }
        }
    }
    consumer.close().await
}

async fn administer(address: &str) -> Result<(), klamm_client::Error> {
    let admin = Admin::connect(address).await?;
    admin.create_topics([NewTopic::new("orders").partitions(3)]).await?.all()?;
    println!("{:?}", admin.group_offsets(["readers"]).await?.one()?);
    Ok(())
}
