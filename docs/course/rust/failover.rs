//! Clients that survive a node's failure.

use std::time::Duration;

use futures_lite::StreamExt;
use lapin::Channel;
use tokio::time::sleep;

use crate::client::{self, Result};

const PORTS: [u16; 3] = [5672, 5673, 5674];
const PAUSE: Duration = Duration::from_millis(200);

async fn on_any_node(mut job: impl AsyncFnMut(&Channel) -> Result) -> Result {
    loop {
        for port in PORTS {
            let attempt = client::with_channel(port, async |channel| {
                client::declare_durable(channel, "numbers").await?;
                println!("Connected to port {port}");
                job(channel).await
            });
            if let Err(error) = attempt.await {
                println!("Port {port} failed: {error}");
            }
            sleep(PAUSE).await;
        }
    }
}

pub async fn count() -> Result {
    let mut number = 1_u64;
    on_any_node(async |channel| {
        loop {
            let body = number.to_string();
            client::publish(channel, "", "numbers", &body, client::persistent()).await?;
            println!("Confirmed {number}");
            number += 1;
            sleep(PAUSE).await;
        }
    })
    .await
}

pub async fn receive() -> Result {
    on_any_node(async |channel| {
        let mut consumer = client::consume(channel, "numbers").await?;
        while let Some(delivery) = consumer.try_next().await? {
            println!("Received {}", String::from_utf8_lossy(&delivery.data));
            delivery.ack(Default::default()).await?;
        }
        Ok(())
    })
    .await
}
