//! Copies streams, with their offsets, timestamps, stored offsets and publisher sequences.
//!
//! The source is read by the stream protocol, because RabbitMQ's AMQP consumers skip compressed
//! batches and get converted messages. Each message keeps its offset, so no position needs a
//! translation. The source keeps its messages, and the destination records how far a copy has come.

mod destination;
mod reader;

use std::collections::BTreeMap;
use std::time::Duration;

use leveret_client::amqp::uri::Uri;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::destination::Destination;
use self::reader::Reader;
use super::http::{Http, quote};
use super::live::line;
use super::mover::Outcome;
use super::progress::Progress;
use super::queues::{self, Queue};

/// The pause before the next attempt while the destination blocks publishers.
const BLOCKED_PAUSE: Duration = Duration::from_secs(1);

/// The streams of a source that lets them be copied.
pub struct Streams<'a> {
    source: &'a Http,
    destination: &'a Http,
    listener: Uri,
    is_rabbitmq: bool,
    pub list: Vec<Queue>,
    /// The latest result of each stream, by its index in `list`.
    results: BTreeMap<usize, Result<Copied, String>>,
}

/// The result of one pass over a stream.
struct Copied {
    messages: u64,
    tracking: Value,
    remarks: Vec<String>,
}

/// What one step of a continuous copy has found at the source.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    NothingNew,
    CopiedAll,
    /// The time was over before the stream's end.
    Unfinished,
}

fn tracking_path(stream: &Queue) -> String {
    format!(
        "/stream/{}/{}/tracking",
        quote(&stream.vhost),
        quote(&stream.name)
    )
}

fn at_source(why: impl std::fmt::Display) -> String {
    format!("source: {why}")
}

impl<'a> Streams<'a> {
    /// Takes the streams out of `skipped`, if the source has both of RabbitMQ's stream plugins.
    pub async fn take(
        source: &'a Http,
        destination: &'a Http,
        skipped: &mut Vec<Queue>,
    ) -> Result<Option<Streams<'a>>, String> {
        let Some(any) = skipped.iter().find(|queue| queue.is_stream) else {
            return Ok(None);
        };
        let overview = source.get("/overview").await?;
        let Some(listener) = source.listener(&overview, "stream")? else {
            return Ok(None);
        };
        if matches!(source.status(&tracking_path(any)).await?, 404 | 405) {
            return Ok(None);
        }
        Ok(Some(Streams {
            source,
            destination,
            listener,
            is_rabbitmq: overview["product_name"] != "Leveret",
            list: skipped.extract_if(.., |queue| queue.is_stream).collect(),
            results: BTreeMap::new(),
        }))
    }

    /// The reasons why a copy would fail. This changes nothing.
    pub async fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for stream in &self.list {
            let checked = self.check(stream).await;
            problems.extend(checked.err().map(|why| format!("stream {stream}: {why}")));
        }
        problems
    }

    async fn check(&self, stream: &Queue) -> Result<(), String> {
        self.tracking(stream).await?;
        let position = self.destination(stream).position().await?;
        let mut reader = self.read(stream, position.next).await?;
        let has_more = reader.next_piece().await.map_err(at_source)?.is_some();
        reader.close().await;
        position.obstacle.filter(|_| has_more).map_or(Ok(()), Err)
    }

    /// Copies all streams. This precedes the queues, whose dead letters could take streams' offsets.
    pub async fn copy_all(&mut self) {
        let mut progress = Progress::new(self.list.iter().map(|stream| stream.messages).sum());
        for (index, stream) in self.list.iter().enumerate() {
            let result = self.copy(stream, &mut progress).await;
            self.results.insert(index, result);
        }
    }

    /// Copies all that has arrived since [`Self::copy_all`], and reports on each stream. A stream
    /// that has changed meanwhile still has clients at the source, so the migration is incomplete.
    pub async fn finish(&self, outcome: &mut Outcome) {
        let mut progress = Progress::new(0);
        for (index, stream) in self.list.iter().enumerate() {
            let failure = match self.copy(stream, &mut progress).await {
                Err(why) => why,
                Ok(copied) => {
                    let count = |kind| copied.tracking[kind].as_object().map_or(0, |all| all.len());
                    let (offsets, writers) = (count("offsets"), count("writers"));
                    line(&format!(
                        "{stream}: the stream is here, with {offsets} stored offsets and {writers} publisher sequences"
                    ));
                    copied
                        .remarks
                        .iter()
                        .for_each(|remark| line(&format!("  {remark}")));
                    match self.results.get(&index) {
                        Some(Ok(before))
                            if copied.messages > 0 || copied.tracking != before.tracking =>
                        {
                            "clients still publish or store offsets at the source".to_owned()
                        }
                        _ => continue,
                    }
                }
            };
            outcome.failures.insert(stream.to_string(), failure);
        }
    }

    /// Copies what is new until the `deadline`, and at least one piece. `known` is the tracking that
    /// the last call has stored.
    pub async fn follow(
        &self,
        stream: &Queue,
        known: &mut Value,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<Step, String> {
        let tracking = self.tracking(stream).await?;
        let (_, step) = self.copy_messages(stream, progress, Some(deadline)).await?;
        if step == Step::Unfinished || tracking == *known {
            return Ok(step);
        }
        if known.is_null() {
            self.destination(stream).finish(&tracking).await?
        } else {
            self.destination(stream).update(&tracking).await?
        };
        *known = tracking;
        Ok(Step::CopiedAll)
    }

    async fn copy(&self, stream: &Queue, progress: &mut Progress) -> Result<Copied, String> {
        // The sequences are read first and stored last, so none covers a message that is missing.
        let tracking = self.tracking(stream).await?;
        let (messages, _) = self.copy_messages(stream, progress, None).await?;
        if messages > 0 {
            progress.line(&format!("{stream}: {messages} messages copied"));
        }
        let remarks = self.destination(stream).finish(&tracking).await?;
        Ok(Copied {
            messages,
            tracking,
            remarks,
        })
    }

    /// Returns the number of copied messages too.
    async fn copy_messages(
        &self,
        stream: &Queue,
        progress: &mut Progress,
        deadline: Option<Instant>,
    ) -> Result<(u64, Step), String> {
        progress.at(&stream.to_string());
        let destination = self.destination(stream);
        let mut reader = self
            .read(stream, destination.position().await?.next)
            .await?;
        let (mut messages, mut step) = (0, Step::NothingNew);
        while let Some(piece) = reader.next_piece().await.map_err(at_source)? {
            if messages > 0 && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                step = Step::Unfinished;
                break;
            }
            step = Step::CopiedAll;
            let mut is_reported = false;
            while let Some(reason) = destination.write(&piece.data).await? {
                if !std::mem::replace(&mut is_reported, true) {
                    progress.line(&format!("The destination blocks publishers: {reason}."));
                }
                tokio::time::sleep(BLOCKED_PAUSE).await;
            }
            messages += piece.messages;
            progress.add(piece.messages);
        }
        reader.close().await;
        Ok((messages, step))
    }

    fn destination<'s>(&'s self, stream: &'s Queue) -> Destination<'s> {
        Destination {
            http: self.destination,
            stream,
        }
    }

    async fn read(&self, stream: &Queue, start: u64) -> Result<Reader, String> {
        let opened = Reader::open(&self.listener, stream, start, self.is_rabbitmq);
        opened.await.map_err(at_source)
    }

    async fn tracking(&self, stream: &Queue) -> Result<Value, String> {
        let listed = self
            .source
            .get(&tracking_path(stream))
            .await
            .map_err(at_source)?;
        let table = |kind: &str| match &listed[kind] {
            table @ Value::Object(_) => Ok(table.clone()),
            Value::Array(items) if items.is_empty() => Ok(json!({})),
            _ => Err(at_source(format!("it does not list the stream's {kind}"))),
        };
        Ok(json!({"offsets": table("offsets")?, "writers": table("writers")?}))
    }
}

/// Says how the clients of the stream protocol move with a bridge, if the source may have any.
pub async fn warn_of_bridge(source: &Http, vhost: Option<&str>) -> Option<()> {
    let overview = source.get("/overview").await.ok()?;
    source.listener(&overview, "stream").ok()??;
    let queues = queues::list(source, vhost).await.ok()?;
    let stream = queues.iter().find(|queue| queue.is_stream)?;
    line(&format!(
        "Warning: the source serves the stream protocol, and has streams such as {stream}. With \
         rabbitmq_stream_management, the bridge copies partitions and unbound streams with their \
         offsets, but only to the new broker: stop all publishers of such a stream, and start them \
         there once its copy is up to date. Other streams get no history, no stored offsets and no \
         messages of stream clients."
    ));
    Some(())
}
