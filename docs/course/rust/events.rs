//! Publish and subscribe.

use futures_lite::StreamExt;
use lapin::options::ExchangeDeclareOptions;
use lapin::{Channel, ExchangeKind};

use crate::client::{self, Result};

async fn declare_exchange(channel: &Channel) -> Result {
    let options = ExchangeDeclareOptions {
        durable: true,
        ..Default::default()
    };
    channel
        .exchange_declare(
            "events".into(),
            ExchangeKind::Topic,
            options,
            Default::default(),
        )
        .await?;
    Ok(())
}

pub async fn publish(channel: &Channel, key: &str, text: &str) -> Result {
    declare_exchange(channel).await?;
    client::publish(channel, "events", key, text, Default::default()).await
}

pub async fn subscribe(channel: &Channel, pattern: &str) -> Result {
    declare_exchange(channel).await?;
    let queue = client::declare_exclusive(channel).await?;
    let mut consumer = client::consume(channel, queue.as_str()).await?;
    let (options, arguments) = Default::default();
    channel
        .queue_bind(queue, "events".into(), pattern.into(), options, arguments)
        .await?;
    println!("Waiting for {pattern}");
    while let Some(delivery) = consumer.try_next().await? {
        let text = String::from_utf8_lossy(&delivery.data);
        println!("{}: {text}", delivery.routing_key);
        delivery.ack(Default::default()).await?;
    }
    Ok(())
}
