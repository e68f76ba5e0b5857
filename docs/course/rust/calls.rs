//! Calls with replies.

use std::time::Duration;

use futures_lite::StreamExt;
use lapin::{BasicProperties, Channel};
use tokio::time::timeout;

use crate::client::{self, Result};

pub async fn serve(channel: &Channel) -> Result {
    client::declare_durable(channel, "requests").await?;
    let mut consumer = client::consume(channel, "requests").await?;
    println!("Waiting for requests");
    while let Some(request) = consumer.try_next().await? {
        if let Some(reply_to) = request.properties.reply_to() {
            let id = request.properties.correlation_id().clone();
            let reply = BasicProperties::default().with_correlation_id(id.unwrap_or_default());
            let text = String::from_utf8_lossy(&request.data).to_uppercase();
            client::publish(channel, "", reply_to.as_str(), &text, reply).await?;
        }
        request.ack(Default::default()).await?;
    }
    Ok(())
}

pub async fn call(channel: &Channel, text: &str) -> Result {
    client::declare_durable(channel, "requests").await?;
    let replies = client::declare_exclusive(channel).await?;
    let mut consumer = client::consume(channel, replies.as_str()).await?;
    let request = BasicProperties::default()
        .with_reply_to(replies)
        .with_correlation_id("1".into())
        .with_expiration("10000".into());
    client::publish(channel, "", "requests", text, request.clone()).await?;
    while let Ok(Some(reply)) = timeout(Duration::from_secs(10), consumer.next()).await {
        let reply = reply?;
        reply.ack(Default::default()).await?;
        if reply.properties.correlation_id() == request.correlation_id() {
            println!("{}", String::from_utf8_lossy(&reply.data));
            return Ok(());
        }
    }
    Err("No reply within 10 s".into())
}
