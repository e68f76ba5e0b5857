//! A worker whose failed messages are retried.

use futures_lite::StreamExt;
use lapin::Channel;
use lapin::options::BasicRejectOptions;

use crate::client::{self, Result};

pub async fn work(channel: &Channel) -> Result {
    let mut consumer = client::consume(channel, "mail").await?;
    println!("Waiting for mail");
    while let Some(delivery) = consumer.try_next().await? {
        let address = String::from_utf8_lossy(&delivery.data);
        if address.contains('@') {
            println!("Mailed {address}");
            delivery.ack(Default::default()).await?;
        } else {
            println!("Cannot mail {address}");
            delivery
                .reject(BasicRejectOptions { requeue: true })
                .await?;
        }
    }
    Ok(())
}
