//! A work queue.

use futures_lite::StreamExt;
use lapin::Channel;

use crate::client::{self, Result};

pub async fn send(channel: &Channel, tasks: &[&str]) -> Result {
    client::declare_durable(channel, "tasks").await?;
    for task in tasks {
        client::publish(channel, "", "tasks", task, client::persistent()).await?;
        println!("Sent {task}");
    }
    Ok(())
}

pub async fn work(channel: &Channel) -> Result {
    client::declare_durable(channel, "tasks").await?;
    let mut consumer = client::consume(channel, "tasks").await?;
    println!("Waiting for tasks");
    while let Some(delivery) = consumer.try_next().await? {
        println!("Done: {}", String::from_utf8_lossy(&delivery.data));
        delivery.ack(Default::default()).await?;
    }
    Ok(())
}
