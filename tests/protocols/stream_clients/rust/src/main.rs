//! The worker of `test_stream_clients.py`, with `rabbitmq-stream-client`.

use futures::StreamExt;
use rabbitmq_stream_client::Environment;
use rabbitmq_stream_client::types::{Message, OffsetSpecification};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments = Vec::from_iter(std::env::args());
    let [_, port, stream, mode] = arguments.as_slice() else {
        return Err("usage: stream-worker PORT STREAM MODE".into());
    };
    let environment = Environment::builder()
        .host("127.0.0.1")
        .port(port.parse()?)
        .load_balancer_mode(mode == "load-balancer")
        .build()
        .await?;
    let mut producer = environment.producer().name("writer").build(stream).await?;
    let mut consumer = environment
        .consumer()
        .name("reader")
        .offset(OffsetSpecification::First)
        .enable_single_active_consumer(true)
        .consumer_update(|_, context| async move {
            let (client, stream) = (context.client(), context.stream());
            match client.query_offset(context.name(), &stream).await {
                Ok(stored) => OffsetSpecification::Offset(stored + 1),
                Err(_) => OffsetSpecification::First,
            }
        })
        .build(stream)
        .await?;

    for line in std::io::stdin().lines() {
        let line = line?;
        let (first, last) = line.split_once(' ').ok_or("expected FIRST LAST")?;
        let (first, last): (u64, u64) = (first.parse()?, last.parse()?);
        let messages = (first..=last).map(|number| {
            let message = Message::builder().body(number.to_string());
            message.publishing_id(number).build()
        });
        for status in producer.batch_send_with_confirm(messages.collect()).await? {
            assert!(status.confirmed(), "{status:?}");
        }
        let mut numbers = Vec::<u64>::new();
        let offset = loop {
            let delivery = consumer.next().await.ok_or("the consumer ended")??;
            let body = delivery.message().data().ok_or("no body")?;
            numbers.push(std::str::from_utf8(body)?.parse()?);
            if numbers.last() == Some(&last) {
                break delivery.offset();
            }
        };
        consumer.store_offset(offset).await?;
        while consumer.query_offset().await.ok() != Some(offset) {}
        println!("{numbers:?}");
    }
    producer.close().await?;
    Ok(consumer.handle().close().await?)
}
