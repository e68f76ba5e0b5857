//! The well-behaved client: it sends itself one small persistent message at a time through each node.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::Soak;
use super::link::{Consumer, Publisher};
use crate::error::{Error, Result};
use crate::net::{Client, QueueOptions};
use crate::uri::Uri;
use crate::wire::Properties;

const PAUSE: Duration = Duration::from_millis(20);
const BODY_BYTES: usize = 100;

/// Runs until `done` is set.
pub(super) fn run(soak: &Soak, done: &AtomicBool) {
    thread::scope(|scope| {
        for (node, uri) in soak.uris.iter().enumerate() {
            scope.spawn(move || {
                let queue = format!("{}-bystander-{node}", soak.prefix);
                if let Err(error) = exchange_messages(soak, uri, &queue, done) {
                    soak.fault(format!("the well-behaved client: {error}"));
                }
            });
        }
    });
}

fn exchange_messages(soak: &Soak, uri: &Uri, queue: &str, done: &AtomicBool) -> Result<()> {
    let mut client = Client::open(uri)?;
    client.delete_queue(queue)?;
    client.declare_queue(
        queue,
        &QueueOptions {
            durable: true,
            ..QueueOptions::default()
        },
    )?;
    let persistent = Properties {
        delivery_mode: Some(2),
        ..Properties::default()
    };
    let (mut publisher, mut consumer) = (Publisher::open(uri)?, Consumer::open(uri, queue, 10)?);
    for number in (0..).take_while(|_| !done.load(Relaxed)) {
        let began = Instant::now();
        publisher.publish(("", queue), &persistent, number, BODY_BYTES);
        publisher.confirm()?;
        let received = consumer.receive()?;
        soak.longest_wait_us
            .fetch_max(began.elapsed().as_micros() as u64, Relaxed);
        if received != number {
            return Err(Error::Failed(format!(
                "message {received} arrived in place of {number}"
            )));
        }
        consumer.ack()?;
        thread::sleep(PAUSE);
    }
    publisher.close()?;
    consumer.close()?;
    client.delete_queue(queue)?;
    client.close()
}
