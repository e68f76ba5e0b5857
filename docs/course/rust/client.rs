//! Connecting, declaring, publishing and consuming with lapin.

use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::ShortString;
use lapin::{BasicProperties, Channel, Connection, Consumer};
use tokio::time::timeout;

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Connects to the node on `port`, and runs `job` on a channel with publisher confirms.
pub async fn with_channel(port: u16, job: impl AsyncFnOnce(&Channel) -> Result) -> Result {
    let url = format!("amqp://guest:guest@127.0.0.1:{port}/%2F?heartbeat=5");
    let connecting = Connection::connect(&url, Default::default());
    let connection = timeout(Duration::from_secs(10), connecting).await??;
    let channel = connection.create_channel().await?;
    channel.confirm_select(Default::default()).await?;
    job(&channel).await?;
    Ok(connection.close(200, "done".into()).await?)
}

pub async fn declare_durable(channel: &Channel, queue: &str) -> Result {
    let options = QueueDeclareOptions {
        durable: true,
        ..Default::default()
    };
    channel
        .queue_declare(queue.into(), options, Default::default())
        .await?;
    Ok(())
}

/// Declares a queue that ends with the connection, and returns the name that the broker chose.
pub async fn declare_exclusive(channel: &Channel) -> Result<ShortString> {
    let options = QueueDeclareOptions {
        exclusive: true,
        ..Default::default()
    };
    let queue = channel
        .queue_declare("".into(), options, Default::default())
        .await?;
    Ok(queue.name().clone())
}

pub fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}

/// Publishes a message, and waits for its confirm.
pub async fn publish(
    channel: &Channel,
    exchange: &str,
    key: &str,
    body: &str,
    properties: BasicProperties,
) -> Result {
    let confirm = channel
        .basic_publish(
            exchange.into(),
            key.into(),
            Default::default(),
            body.as_bytes(),
            properties,
        )
        .await?;
    if !confirm.await?.is_ack() {
        return Err("The broker refused the message".into());
    }
    Ok(())
}

/// Starts a consumer with manual acks and a prefetch count of 1.
pub async fn consume(channel: &Channel, queue: &str) -> Result<Consumer> {
    channel.basic_qos(1, Default::default()).await?;
    let (options, arguments) = Default::default();
    Ok(channel
        .basic_consume(queue.into(), "".into(), options, arguments)
        .await?)
}
