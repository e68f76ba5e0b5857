//! Finds, reserves and removes chosen messages of a queue, wherever its leader is.
//!
//! The leader lists a slice of the queue under the group's lock, and reads and filters it without
//! the lock. Only the matches travel. Every step can be repeated, and is at a change of leader. All
//! functions block, so runtime threads must not call them. See `docs/internals/message-tools.md`.

mod filter;
mod leader;
mod scan;

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::QueueId;
use leveret_host::Age;
use leveret_queue::Seq;
use leveret_queue::listing::ReadHints;
use leveret_topology::{QueueInfo, Refusal};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

pub(crate) use self::filter::{Death, Filter};
use self::scan::Outcome;
pub(crate) use self::scan::{Content, Found, Group, Mode, Page, Scan, State, add_group};
use crate::replicas::rpc::REQUEST_TIMEOUT;
use crate::replicas::rpc::query::Binary;
use crate::{Base, Queues};

/// The most bytes of one body in a page. A longer body takes several steps.
const BODY_PART_BYTES: u32 = 8 << 20;

/// Messages that leave their queue. The other reservations of the job end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub job: u64,
    /// The ascending numbers, and the sizes of the bodies.
    pub messages: Vec<(Seq, u32)>,
    pub is_move: bool,
}

#[derive(Serialize, Deserialize)]
enum Step {
    Scan(Box<Scan>),
    Remove(Removal),
}

crate::queries! {
    /// Runs a step on a queue's leader. Without an answer, the caller repeats it.
    pub(crate) struct SearchStep(QueueId, Step);
    fn answer(&self, finder: &Finder) -> Option<Outcome> as Binary {
        finder.run_here(self.0, &self.1)
    }
}

/// A failure that a later attempt may not have.
pub(crate) fn unavailable(text: impl Into<String>) -> Refusal {
    Refusal::new(ReplyCode::InternalError, text)
}

/// Reads and removes chosen messages.
pub(crate) struct Finder {
    base: Arc<Base>,
    queues: Arc<Queues>,
    hints: Mutex<FxHashMap<QueueId, ReadHints>>,
}

impl Finder {
    pub fn new(base: &Arc<Base>, queues: &Arc<Queues>) -> Finder {
        Finder {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            hints: Mutex::default(),
        }
    }

    /// Returns the next page, and advances `scan` past it. Fails if that does not advance it, so
    /// every loop over pages ends.
    pub fn next_page(&self, queue: &QueueInfo, scan: &mut Scan) -> Result<Page, Refusal> {
        let body = 0..scan.body.end.min(BODY_PART_BYTES);
        let mut page = self.run(
            queue,
            Step::Scan(Box::new(Scan {
                body,
                ..scan.clone()
            })),
        )?;
        if !page.rest.is_empty() && page.rest.start <= scan.seqs.start {
            return Err(unavailable(format!(
                "the search of {} makes no progress at message {}",
                queue.resource(),
                scan.seqs.start
            )));
        }
        // A long body fills its page, so it is the last.
        if let Some(last) = page.found.last_mut()
            && !self.complete_body(queue, last, scan.body.end)?
        {
            page.found.pop();
        }
        scan.seqs = page.rest.clone();
        scan.limit = scan.limit.saturating_sub(page.found.len() as u64);
        Ok(page)
    }

    /// The number that the queue's next message gets.
    pub fn end(&self, queue: &QueueInfo) -> Result<Seq, Refusal> {
        // No message has the number 0, so the leader reads none.
        let mut scan = Scan::new(Filter::of_ids([0]), 0);
        Ok(self.next_page(queue, &mut scan)?.rest.end)
    }

    /// Fetches the rest of a body, up to `max` bytes. Returns `false` if the message has left.
    fn complete_body(
        &self,
        queue: &QueueInfo,
        found: &mut Found,
        max: u32,
    ) -> Result<bool, Refusal> {
        let mut body = Vec::from(std::mem::take(&mut found.content.body));
        let mut asked = BODY_PART_BYTES;
        // A part that is shorter than asked for is the last, whatever size the leader has stated.
        while body.len() == asked as usize && asked < max && asked != found.size {
            let mut scan = Scan::new(Filter::of_ids([found.seq]), 0);
            scan.body = asked..max.min(asked.saturating_add(BODY_PART_BYTES));
            scan.mode = Mode::AnyState;
            asked = scan.body.end;
            match self.run(queue, Step::Scan(Box::new(scan)))?.found.pop() {
                Some(part) if part.size == found.size => body.extend_from_slice(&part.content.body),
                _ => return Ok(false),
            }
        }
        found.content.body = body.into();
        Ok(true)
    }

    /// Returns once the messages have left for good.
    pub fn remove(&self, queue: &QueueInfo, removal: Removal) -> Result<(), Refusal> {
        self.run(queue, Step::Remove(removal)).map(drop)
    }

    fn run(&self, queue: &QueueInfo, step: Step) -> Result<Page, Refusal> {
        /// Exceeds a failover, and the reservation of a job whose node has failed.
        const TIMEOUT: Duration = Duration::from_secs(30);
        let step = SearchStep(queue.id, step);
        match (self.queues).ask_leader(self, queue, &step, TIMEOUT, REQUEST_TIMEOUT) {
            Some(outcome) => outcome.map_err(unavailable),
            None if self.base.topology().queue_by_id(queue.id).is_none() => {
                Err(Refusal::not_found(queue.resource()))
            }
            None => Err(unavailable(format!(
                "{} has no leader that answers; try again",
                queue.resource()
            ))),
        }
    }

    fn run_here(&self, id: QueueId, step: &Step) -> Option<Outcome> {
        // The queue may have moved to another group since the caller found it.
        let queue = &self.base.topology().queue_by_id(id).cloned()?;
        // A deposed leader would miss the latest changes.
        if self
            .queues
            .replicated_group(queue.group)
            .is_some_and(|group| !group.is_confirmed_leader())
        {
            return None;
        }
        match step {
            Step::Scan(scan) if scan.may_purge => self.purge_or_scan_here(queue, scan),
            Step::Scan(scan) => self.scan_here(queue, scan),
            Step::Remove(removal) => self.remove_here(queue, removal),
        }
    }

    /// Polls `is_done` with backoff. Returns `false` after `timeout`, or when the node stops.
    pub fn wait(&self, timeout: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let started = leveret_host::now();
        while !is_done() {
            let Some(left) = timeout
                .checked_sub(started.age())
                .filter(|left| !left.is_zero() && !self.base.stop().is_requested())
            else {
                return false;
            };
            let pause =
                (started.age() / 4).clamp(Duration::from_micros(500), Duration::from_millis(50));
            leveret_host::thread::sleep(pause.min(left));
        }
        true
    }
}
