//! Runs one replay, move, copy or delete.
//!
//! The first pass checks every match and changes nothing. The second reserves a batch, publishes
//! its copies, and removes the messages whose copies are committed.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use leveret_audit::Pending;
use leveret_host::Age;
use leveret_topology::{Overflow, QueueInfo, QueueType, Refusal};
use parking_lot::Mutex;

use super::jobs::{Order, Status};
use super::publish::{Destination, Publisher};
use super::{Caller, Messages, Result, record};
use crate::QueueReports;
use crate::queues::search::{Mode, Page, Removal, Scan, unavailable};

/// The limit on the queues that a status names.
const DESTINATIONS_MAX: usize = 100;
/// The batches a second of a job with a rate limit.
const BATCHES_A_SECOND: u64 = 10;
/// The time for which a job waits for the length of a destination.
const LENGTH_TIMEOUT: Duration = Duration::from_secs(30);

/// The messages and bytes that each destination would hold, by queue id.
type Loads = BTreeMap<u64, Option<(u64, u64)>>;

pub(super) struct Job {
    pub tools: Arc<Messages>,
    pub caller: Caller,
    pub status: Arc<Mutex<Status>>,
    pub started: Instant,
    /// The second of the job in which an external backend's decisions were last discarded.
    pub checked_s: AtomicU64,
    /// Identifies the job's reservations.
    pub number: u64,
    pub queue: Arc<QueueInfo>,
    pub order: Order,
    pub destination: Option<Destination>,
}

impl Job {
    pub fn publisher(&self) -> Option<Publisher<'_>> {
        let destination = self.destination.as_ref()?;
        Some(Publisher {
            tools: &self.tools,
            caller: &self.caller,
            source: &self.queue,
            destination,
            is_move: self.removes(),
        })
    }

    pub fn run(self, audit: Option<Pending>) {
        let result = self.check().and_then(|scan| match self.order.dry_run {
            true => Ok(()),
            false => self.execute(scan),
        });
        let state = match result {
            Err(_) => "failed",
            Ok(()) if self.is_cancelled() => "cancelled",
            Ok(()) => "done",
        };
        if let Some(mut pending) = audit {
            let status = self.status.lock();
            pending.note(&format!(
                "job={} messages={} state={state}",
                status.id, status.done
            ));
            drop(status);
            record(pending, &result);
        }
        let mut status = self.status.lock();
        status.state = state;
        status.error = result.err().map(|refusal| refusal.text);
        status.ended_at = Some(self.tools.wall_ms());
    }

    /// Whether the matches leave their queue. A stream keeps the messages that are replayed from it.
    fn removes(&self) -> bool {
        self.order.action != "copy" && self.queue.kind != QueueType::Stream
    }

    /// The length of a destination in messages and bytes, or `None` if the job cannot make it
    /// drop or dead-letter any for a length limit.
    fn initial_load(&self, target: &QueueInfo) -> Result<Option<(u64, u64)>> {
        let settings = &target.settings;
        let is_limited = settings.max_length.is_some() || settings.max_length_bytes.is_some();
        if !is_limited || matches!(settings.overflow, Overflow::RejectPublish) {
            return Ok(None);
        }
        // Retention keeps a stream at its limit, so only the matches must fit.
        if target.kind == QueueType::Stream {
            return Ok(Some((0, 0)));
        }
        let reports = QueueReports::new(&self.tools.base, &self.tools.queues);
        let mut length = None;
        // A new queue, or one without a leader, has no stats yet.
        self.tools.finder.wait(LENGTH_TIMEOUT, || {
            length = reports.length_everywhere(target);
            length.is_some()
        });
        match length {
            Some(_) => Ok(length),
            None => Err(unavailable(format!(
                "cannot read the length of {}. Nothing was changed",
                target.resource()
            ))),
        }
    }

    /// Adds a match of `size` bytes to the load of `target`, and refuses it beyond the length limit.
    fn check_fits(&self, loads: &mut Loads, target: &QueueInfo, size: u32) -> Result<()> {
        let load = match loads.entry(target.id.0) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.initial_load(target)?),
        };
        let Some((messages, bytes)) = load else {
            return Ok(());
        };
        *messages += 1;
        *bytes += u64::from(size);
        let settings = &target.settings;
        if settings.max_length.is_some_and(|max| *messages > max)
            || settings.max_length_bytes.is_some_and(|max| *bytes > max)
        {
            return Err(Refusal::precondition(format!(
                "the matches would fill {} beyond its length limit, so it would drop or \
                 dead-letter messages. Raise that limit, or move fewer at a time. Nothing was \
                 changed",
                target.resource()
            )));
        }
        Ok(())
    }

    fn is_cancelled(&self) -> bool {
        self.status.lock().is_cancelled
    }

    fn next_page(&self, scan: &mut Scan) -> Result<Page> {
        if self.tools.base.stop().is_requested() {
            return Err(unavailable("the node is stopping"));
        }
        let age_s = self.started.age().as_secs();
        if self.checked_s.swap(age_s, Ordering::Relaxed) != age_s {
            self.caller.forget_decisions()?;
        }
        self.tools
            .check_read(&self.caller, &self.queue.vhost, &self.queue.name)?;
        self.tools.keep_in_use([&self.queue])?;
        scan.elapsed_ms = self.started.age().as_millis() as u64;
        self.tools.finder.next_page(&self.queue, scan)
    }

    /// Counts and routes the matches. Returns a scan from the first of them to the last.
    fn check(&self) -> Result<Scan> {
        let mut scan = Scan::new(self.order.filter.clone(), 0);
        scan.limit = self.order.limit.map_or(u64::MAX, u64::from);
        let (mut first, mut end, mut matched) = (u64::MAX, 0, 0);
        let mut loads = Loads::new();
        while !scan.is_finished() && !self.is_cancelled() {
            let page = self.next_page(&mut scan)?;
            for found in &page.found {
                (first, end, matched) = (first.min(found.seq), found.seq + 1, matched + 1);
                let Some(publisher) = self.publisher() else {
                    continue;
                };
                let routed = publisher.route(&found.content).map_err(|it| {
                    let text = format!(
                        "cannot {} message {}: {}. Nothing was changed",
                        self.order.action, found.seq, it.text
                    );
                    Refusal::new(it.reply_code, text)
                })?;
                for queue in routed.queues {
                    if self.order.action != "copy" {
                        self.check_fits(&mut loads, &queue, found.size)?;
                    }
                    let destinations = &mut self.status.lock().destinations;
                    if let Some(count) = destinations.get_mut(&*queue.name) {
                        *count += 1;
                    } else if destinations.len() < DESTINATIONS_MAX {
                        destinations.insert(queue.name.to_string(), 1);
                    }
                }
            }
            let mut status = self.status.lock();
            status.scanned += page.scanned;
            (status.total, status.matched) = (page.total, matched);
        }
        Ok(Scan {
            seqs: first..end,
            limit: matched,
            ..scan
        })
    }

    fn execute(&self, mut scan: Scan) -> Result<()> {
        self.status.lock().state = "running";
        let (rate, mut left) = (self.order.rate.map_or(u64::MAX, u64::from), scan.limit);
        let removes = self.removes();
        if removes {
            scan.mode = Mode::Reserve(self.number);
        }
        if self.destination.is_some() {
            scan.body.end = u32::MAX;
        }
        let mut next_batch = leveret_host::now();
        while left > 0 && !scan.seqs.is_empty() {
            let pause = next_batch.saturating_duration_since(leveret_host::now());
            if self.tools.finder.wait(pause, || self.is_cancelled()) {
                break;
            }
            let began = leveret_host::now();
            scan.limit = left.min(rate.div_ceil(BATCHES_A_SECOND));
            let found = self.next_page(&mut scan)?.found;
            let (mut stored, mut published) = (Vec::new(), Ok(()));
            match self.publisher() {
                Some(publisher) => {
                    published = publisher.publish(
                        &Vec::from_iter(found.iter().map(|it| &it.content)),
                        &mut stored,
                    )
                }
                None => stored.extend(0..found.len()),
            }
            if removes && !found.is_empty() {
                let messages = stored.iter().map(|at| (found[*at].seq, found[*at].size));
                self.remove(messages.collect())?;
            }
            self.status.lock().done += stored.len() as u64;
            published?;
            left -= found.len() as u64;
            next_batch = began + Duration::from_secs_f64(found.len() as f64 / rate as f64);
        }
        Ok(())
    }

    fn remove(&self, messages: Vec<(u64, u32)>) -> Result<()> {
        let (count, is_move) = (messages.len(), self.destination.is_some());
        let removed = self.tools.finder.remove(
            &self.queue,
            Removal {
                job: self.number,
                messages,
                is_move,
            },
        );
        removed.map_err(|it| {
            let outcome = if is_move {
                "were copied, and may also be left in the queue"
            } else {
                "may have been deleted"
            };
            Refusal::new(
                it.reply_code,
                format!("{}. Another {count} messages {outcome}", it.text),
            )
        })
    }
}
