//! The loads of the mix. An episode declares its own queues, accounts for every confirmed message,
//! and deletes its queues.

use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use serde_json::json;

use super::Soak;
use super::http::segment;
use super::link::{Consumer, Publisher};
use crate::error::{Error, Result};
use crate::net::{Client, QueueOptions};
use crate::uri::Uri;
use crate::wire::{Cursor, FieldValue, Properties, id};

/// The stored bytes of a message beside its body, at most.
const MESSAGE_OVERHEAD: u64 = 128;
/// The stored bytes of a message for each queue that holds it, at most.
const TARGET_BYTES: u64 = 26;
/// The most dead letters of one episode, counted once for each target.
const FANOUT_COPIES_MAX: u64 = 1_000_000;
/// Pacing counts this many bytes of a body as one more message.
const BYTES_PER_MESSAGE: u64 = 256;
const BATCH_MESSAGES: u64 = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A queue that has the wrong length for this long has lost or gained messages.
const LENGTH_TIMEOUT: Duration = Duration::from_secs(120);

type Play = fn(&mut Episode<'_>) -> Result<()>;

/// Each episode, and whether it needs the management API.
const EPISODES: [(&str, Play, bool); 13] = [
    ("fanout to dead queues", dead_fanout, false),
    ("priorities", priorities, false),
    ("TTL with dead letters", ttl, false),
    ("length limit", length_limit, false),
    ("interleaved backlog and purge", purge, false),
    ("large message for slow consumers", large_message, false),
    ("stuck consumer", stuck_consumer, false),
    (
        "stuck connection with many consumers",
        stuck_connection,
        false,
    ),
    ("dead letters into a fanout", dead_letter_fanout, false),
    ("many bindings", many_bindings, false),
    ("churn", churn, false),
    ("listings", listings, true),
    ("policy change", policy_change, true),
];

/// The episodes that `--only` names and that the broker's interfaces allow.
fn selected(soak: &Soak) -> impl Iterator<Item = &'static (&'static str, Play, bool)> {
    EPISODES.iter().filter(|(name, _, needs_http)| {
        (soak.http.is_some() || !needs_http) && soak.only.split(',').any(|part| name.contains(part))
    })
}

/// Refuses a selection without any episode.
pub(super) fn check_selection(soak: &Soak) -> Result<()> {
    let names = EPISODES.map(|(name, ..)| name).join(", ");
    let error = Error::Usage(format!("--only selects no episode that can run: {names}"));
    selected(soak).next().map(drop).ok_or(error)
}

/// Plays one episode after another. The seed decides their order and sizes.
pub(super) struct Actor<'a> {
    soak: &'a Soak,
    number: u64,
    rng: Rng,
}

impl<'a> Actor<'a> {
    pub(super) fn new(soak: &'a Soak, seed: u64, number: u64) -> Actor<'a> {
        Actor {
            soak,
            number,
            rng: Rng::with_seed(seed.wrapping_mul(64).wrapping_add(number)),
        }
    }

    /// Returns the names of the episodes that it completed.
    pub(super) fn run(mut self) -> Vec<&'static str> {
        let soak = self.soak;
        let (mut completed, mut left) = (Vec::new(), Vec::new());
        for turn in (0..).take_while(|_| !soak.is_over()) {
            if left.is_empty() {
                left.extend(selected(soak));
                self.rng.shuffle(&mut left);
            }
            let Some(&(name, play, _)) = left.pop() else {
                break;
            };
            let prefix = format!("{}-{}-{turn}", soak.prefix, self.number);
            match Episode::play(soak, self.rng.fork(), prefix.clone(), play) {
                Ok(()) => completed.push(name),
                Err(error) => {
                    soak.fault(format!("{name} ({prefix}): {error}"));
                    crate::stop::sleep(1.0);
                }
            }
        }
        completed
    }
}

struct Episode<'a> {
    soak: &'a Soak,
    rng: Rng,
    prefix: String,
    client: Client,
    durable: bool,
    has_priorities: bool,
    queues: Vec<String>,
    live_bytes: u64,
}

impl<'a> Episode<'a> {
    fn play(soak: &'a Soak, mut rng: Rng, prefix: String, play: Play) -> Result<()> {
        let client = Client::open(any_node(soak, &mut rng)?)?;
        let durable = rng.u8(..4) > 0;
        let mut episode = Episode {
            soak,
            rng,
            prefix,
            client,
            durable,
            has_priorities: false,
            queues: Vec::new(),
            live_bytes: 0,
        };
        let played = play(&mut episode);
        played.and(episode.delete())
    }

    fn delete(mut self) -> Result<()> {
        // A failure may have closed the episode's channel.
        let mut client = Client::open(self.node()?)?;
        for queue in &self.queues {
            client.delete_queue(queue)?;
        }
        client.delete_exchange(&self.prefix)?;
        self.soak.live_bytes.fetch_sub(self.live_bytes, Relaxed);
        client.close()?;
        self.client.close()
    }

    fn node(&mut self) -> Result<&'a Uri> {
        any_node(self.soak, &mut self.rng)
    }

    /// A random number of messages, up to the backlog divided by `divisor`.
    fn count(&mut self, divisor: u64) -> u64 {
        let most = (self.soak.backlog / divisor).max(10);
        self.rng.u64(most / 10..=most)
    }

    /// The number of consumers, targets or bindings of a wide episode.
    fn width(&self) -> u64 {
        (self.soak.backlog / 30).min(10_000)
    }

    fn queue(&mut self, arguments: &[(&str, FieldValue)]) -> Result<String> {
        let name = format!("{}-{}", self.prefix, self.queues.len());
        let arguments = arguments
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()))
            .collect();
        self.queues.push(name.clone());
        let options = QueueOptions {
            durable: self.durable,
            arguments,
            ..QueueOptions::default()
        };
        self.client.declare_queue(&name, &options)?;
        Ok(name)
    }

    fn priority_queue(&mut self) -> Result<String> {
        self.has_priorities = true;
        self.queue(&[("x-max-priority", FieldValue::Int(9))])
    }

    fn queues(&mut self, count: usize) -> Result<Vec<String>> {
        (0..count).map(|_| self.queue(&[])).collect()
    }

    /// Declares queues that are bound to the episode's fanout exchange.
    fn fanout(&mut self, count: usize) -> Result<Vec<String>> {
        self.client
            .declare_exchange(&self.prefix, "fanout", self.durable)?;
        let queues = self.queues(count)?;
        for queue in &queues {
            self.client.bind_queue(queue, &self.prefix, "")?;
        }
        Ok(queues)
    }

    /// Publishes the numbers below `count` to `queues` in turn, or to the fanout exchange if there are none.
    fn publish(&mut self, queues: &[String], count: u64, size: usize) -> Result<()> {
        let mut publisher = Publisher::open(self.node()?)?;
        let mut properties = Properties {
            delivery_mode: Some(1 + u8::from(self.durable)),
            ..Properties::default()
        };
        let mut targets = queues.iter().cycle();
        let mut pace = Pace::new(self.soak.rate);
        let weight = 1 + size as u64 / BYTES_PER_MESSAGE;
        let batch = (BATCH_MESSAGES / weight).max(1);
        for first in (0..count).step_by(batch as usize) {
            let numbers = first..count.min(first + batch);
            let messages = numbers.end - first;
            for number in numbers {
                properties.priority = self.has_priorities.then(|| self.rng.u8(..10));
                let address = targets
                    .next()
                    .map_or((self.prefix.as_str(), ""), |queue| ("", queue));
                publisher.publish(address, &properties, number, size);
            }
            self.add_live(messages * (size as u64 + MESSAGE_OVERHEAD));
            publisher.confirm()?;
            self.soak.confirmed.fetch_add(messages, Relaxed);
            pace.wait(messages * weight);
        }
        publisher.close()
    }

    fn add_live(&mut self, bytes: u64) {
        self.live_bytes += bytes;
        self.soak.live_bytes.fetch_add(bytes, Relaxed);
    }

    /// Leaves the backlog waiting for a while.
    fn hold(&mut self) {
        let until = Instant::now() + self.soak.hold.mul_f64(self.rng.f64());
        while Instant::now() < until && !self.soak.is_over() {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Consumes a queue that must deliver exactly these ascending numbers, in any order.
    fn drain(&mut self, queue: &str, expected: impl Iterator<Item = u64>) -> Result<()> {
        let expected: Vec<u64> = expected.collect();
        let mut consumer = Consumer::open(self.node()?, queue, 2 * BATCH_MESSAGES as u16)?;
        let mut received = Vec::with_capacity(expected.len());
        let mut pace = Pace::new(2 * self.soak.rate);
        for batch in expected.chunks(BATCH_MESSAGES as usize) {
            for _ in batch {
                let missing = expected.len() - received.len();
                let failed = |error| {
                    Error::Failed(format!(
                        "{missing} messages of {queue} did not arrive: {error}"
                    ))
                };
                received.push(consumer.receive().map_err(failed)?);
            }
            consumer.ack()?;
            pace.wait(batch.len() as u64);
        }
        consumer.close()?;
        received.sort_unstable();
        if received != expected {
            return Err(Error::Failed(format!(
                "{queue} delivered other messages than were confirmed"
            )));
        }
        self.wait_for_length(queue, 0)
    }

    fn wait_for_length(&mut self, queue: &str, expected: u64) -> Result<()> {
        let began = Instant::now();
        loop {
            let length = u64::from(self.client.queue_depth(queue)?);
            if length == expected {
                return Ok(());
            }
            if began.elapsed() > LENGTH_TIMEOUT {
                return Err(Error::Failed(format!(
                    "{queue} holds {length} messages, not {expected}"
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let http = self
            .soak
            .http
            .as_ref()
            .ok_or_else(|| Error::Usage("--http is missing".into()))?;
        http.request(method, path, body)
    }
}

fn any_node<'a>(soak: &'a Soak, rng: &mut Rng) -> Result<&'a Uri> {
    rng.choice(&soak.uris)
        .ok_or_else(|| Error::Usage("--uri is empty".into()))
}

/// Limits a loop to a number of messages per second.
struct Pace {
    due: Instant,
    rate: u64,
}

impl Pace {
    fn new(rate: u64) -> Pace {
        Pace {
            due: Instant::now(),
            rate,
        }
    }

    fn wait(&mut self, messages: u64) {
        self.due += Duration::from_secs_f64(messages as f64 / self.rate as f64);
        thread::sleep(self.due.saturating_duration_since(Instant::now()));
    }
}

fn dead_fanout(episode: &mut Episode<'_>) -> Result<()> {
    let (width, count) = (episode.rng.usize(20..=100), episode.count(60));
    let queues = episode.fanout(width)?;
    episode.publish(&[], count, 1024)?;
    episode.hold();
    episode.hold();
    for (at, queue) in queues.iter().enumerate() {
        if at < 2 {
            episode.drain(queue, 0..count)?
        } else {
            episode.wait_for_length(queue, count)?
        }
    }
    Ok(())
}

fn priorities(episode: &mut Episode<'_>) -> Result<()> {
    let (queue, count) = (episode.priority_queue()?, episode.count(1));
    episode.publish(std::slice::from_ref(&queue), count, 64)?;
    episode.hold();
    episode.drain(&queue, 0..count)
}

fn ttl(episode: &mut Episode<'_>) -> Result<()> {
    let (dead, count) = (episode.queue(&[])?, episode.count(4));
    let ttl_ms = episode.rng.i64(100..3000);
    let queue = episode.queue(&[
        ("x-message-ttl", FieldValue::Int(ttl_ms)),
        ("x-dead-letter-exchange", FieldValue::Text(String::new())),
        ("x-dead-letter-routing-key", FieldValue::Text(dead.clone())),
    ])?;
    episode.publish(&[queue], count, 200)?;
    episode.wait_for_length(&dead, count)?;
    episode.drain(&dead, 0..count)
}

fn dead_letter_fanout(episode: &mut Episode<'_>) -> Result<()> {
    let width = episode.width();
    let count = episode.count(300).min(FANOUT_COPIES_MAX / width);
    let targets = episode.fanout(width as usize)?;
    let exchange = FieldValue::Text(episode.prefix.clone());
    let source = episode.queue(&[
        ("x-message-ttl", FieldValue::Int(1000)),
        ("x-dead-letter-exchange", exchange),
    ])?;
    episode.add_live(width * count * TARGET_BYTES);
    episode.publish(&[source], count, 100)?;
    for queue in &targets {
        episode.wait_for_length(queue, count)?;
    }
    targets
        .iter()
        .take(2)
        .try_for_each(|queue| episode.drain(queue, 0..count))
}

fn stuck_connection(episode: &mut Episode<'_>) -> Result<()> {
    let (width, count) = (episode.width(), 100);
    let queues = episode.fanout(width as usize)?;
    let mut stuck = Client::open(episode.node()?)?;
    for queue in &queues {
        stuck.consume(queue, "", false)?;
    }
    episode.add_live(width * count * TARGET_BYTES);
    episode.publish(&[], count, 4000)?;
    episode.hold();
    drop(stuck);
    queues
        .iter()
        .try_for_each(|queue| episode.wait_for_length(queue, count))
}

/// Makes the metadata large while the other episodes cause checkpoints.
fn many_bindings(episode: &mut Episode<'_>) -> Result<()> {
    let (queues, bindings) = (episode.fanout(10)?, episode.width());
    for (key, queue) in (0..bindings).zip(queues.iter().cycle()) {
        episode
            .client
            .bind_queue(queue, &episode.prefix, &key.to_string())?;
    }
    episode.publish(&[], 100, 100)?;
    episode.hold();
    queues
        .iter()
        .try_for_each(|queue| episode.drain(queue, 0..100))
}

fn length_limit(episode: &mut Episode<'_>) -> Result<()> {
    let count = episode.count(2);
    let limit = episode.rng.u64(1..=count);
    let queue = episode.queue(&[("x-max-length", FieldValue::Int(limit as i64))])?;
    episode.publish(std::slice::from_ref(&queue), count, 500)?;
    episode.wait_for_length(&queue, limit)?;
    episode.hold();
    episode.drain(&queue, count - limit..count)
}

fn purge(episode: &mut Episode<'_>) -> Result<()> {
    let (width, count) = (episode.rng.usize(50..=500), episode.count(1));
    let queues = episode.queues(width)?;
    episode.publish(&queues, count, 32)?;
    episode.hold();
    for (at, queue) in (0..).zip(&queues) {
        let numbers = (at..count).step_by(width);
        if at < 3 {
            episode.drain(queue, numbers)?;
            continue;
        }
        let reply = episode
            .client
            .call(1, id::QUEUE_PURGE, id::QUEUE_PURGE_OK, |m| {
                m.u16(0).short(queue).u8(0)
            })?;
        let (purged, expected) = (Cursor::new(&reply).u32()? as usize, numbers.count());
        if purged != expected {
            return Err(Error::Failed(format!(
                "a purge of {queue} removed {purged} messages, not {expected}"
            )));
        }
    }
    Ok(())
}

fn large_message(episode: &mut Episode<'_>) -> Result<()> {
    let size = (episode.count(1) as usize * 35).min(10 << 20);
    let width = episode.rng.usize(10..=80);
    let queues = episode.fanout(width)?;
    let open = |queue: &String| Consumer::open(episode.node()?, queue, 1);
    let consumers: Vec<Consumer> = queues.iter().map(open).collect::<Result<_>>()?;
    episode.publish(&[], 1, size)?;
    episode.hold();
    for mut consumer in consumers {
        consumer.receive()?;
        consumer.ack()?;
        consumer.close()?;
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn stuck_consumer(episode: &mut Episode<'_>) -> Result<()> {
    let (queue, count) = (episode.queue(&[])?, episode.count(4));
    let mut stuck = Consumer::open(episode.node()?, &queue, 0)?;
    episode.publish(std::slice::from_ref(&queue), count, 2000)?;
    // It takes some messages without an ack, and then stops reading.
    for _ in 0..episode.rng.u64(..count) {
        stuck.receive()?;
    }
    episode.hold();
    drop(stuck);
    episode.drain(&queue, 0..count)
}

fn churn(episode: &mut Episode<'_>) -> Result<()> {
    let options = QueueOptions {
        exclusive: true,
        ..QueueOptions::default()
    };
    for number in 0..episode.count(1000) {
        let queue = format!("{}-{number}", episode.prefix);
        let mut client = Client::open(episode.node()?)?;
        client.declare_queue(&queue, &options)?;
        client.bind_queue(&queue, "amq.topic", &queue)?;
        client.consume(&queue, "", true)?;
        // Half of the clients vanish without a close.
        if episode.rng.bool() {
            client.close()?;
        }
        thread::sleep(POLL_INTERVAL / 10);
    }
    Ok(())
}

fn listings(episode: &mut Episode<'_>) -> Result<()> {
    let width = episode.count(100) as usize;
    let queues = episode.queues(width)?;
    for kind in [
        "queues",
        "definitions",
        "bindings",
        "connections",
        "channels",
        "overview",
    ] {
        let listing = episode.request("GET", &format!("/api/{kind}"), "")?;
        if kind == "queues" && !queues.last().is_some_and(|queue| listing.contains(queue)) {
            return Err(Error::Failed("the listing lacks a declared queue".into()));
        }
    }
    Ok(())
}

fn policy_change(episode: &mut Episode<'_>) -> Result<()> {
    let (queue, count) = (episode.priority_queue()?, episode.count(1));
    episode.publish(std::slice::from_ref(&queue), count, 64)?;
    let path = format!(
        "/api/policies/{}/{}",
        segment(&episode.node()?.vhost),
        segment(&queue)
    );
    let limit = count / 100;
    let policy = json!({"pattern": format!("^{queue}$"), "apply-to": "queues", "priority": 100, "definition": {"max-length": limit}});
    episode.request("PUT", &path, &policy.to_string())?;
    let limited = episode.wait_for_length(&queue, limit);
    episode.request("DELETE", &path, "")?;
    limited
}
