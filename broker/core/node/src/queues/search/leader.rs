//! The steps that run on the node that serves the queue. Each returns `None` if it is to be repeated.

use std::borrow::Cow;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::{Location, QueueId};
use leveret_host::Age;
use leveret_queue::account::Reason;
use leveret_queue::listing::{self, Listing, Pick, ReadHints};
use leveret_queue::{Effects, Machine, Message, Obstacle, Seq};
use leveret_topology::QueueInfo;

use super::filter::{Matcher, cause_name};
use super::scan::{Outcome, State};
use super::{Content, Death, Finder, Found, Group, Mode, Page, Removal, Scan, add_group};
use crate::queues::GroupHandle;
use crate::queues::x_death::Dying;

/// A page ends at this number of matches or groups, at this size, or after this time.
const PAGE_MESSAGES: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;
const PAGE_TIME: Duration = Duration::from_millis(250);
/// The stretches of consecutive messages in one reservation. Removing one rewrites a block of the
/// index under the group's lock.
const STRETCHES_MAX: usize = 128;
/// The bounds on the pieces that one hold of the group's lock lists. The number grows in a scan.
const PIECES: Range<usize> = 4..2048;
/// The time for which a job keeps messages from consumers, if it does not return.
const RESERVATION_MS: u64 = 10_000;
/// A standalone node cannot outlive its jobs, so their reservations outlast the wait for its disk.
const STANDALONE_RESERVATION_MS: u64 = 120_000;
/// The queues whose read hints are kept between pages.
const HINTS_MAX: usize = 16;
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The first stretch of `seqs` that can have matches.
fn next_range(matcher: &Matcher<'_>, seqs: &Range<Seq>) -> Range<Seq> {
    /// The messages between two ids are read unless they are more than this.
    const GAP_MAX: u64 = 64;
    let Some(ids) = &matcher.ids else {
        return seqs.clone();
    };
    let rest = &ids[ids.partition_point(|id| *id < seqs.start)..];
    match rest.chunk_by(|a, b| b - a <= GAP_MAX).next() {
        Some(near) => near[0]..near[near.len() - 1].saturating_add(1).min(seqs.end),
        None => seqs.end..seqs.end,
    }
}

fn cause_of(state: listing::State) -> Option<Obstacle> {
    match state {
        listing::State::Stuck { cause, .. } => Some(cause),
        _ => None,
    }
}

/// The properties that every tool sees. A stuck dead letter has those that its target would get.
fn properties_of<'a>(
    queue: &QueueInfo,
    state: listing::State,
    message: &'a Message,
) -> Cow<'a, [u8]> {
    match state {
        listing::State::Stuck { reason, .. } if queue.delayed_exchange().is_none() => {
            let dying = Dying::of(queue.declared_name(), reason, message);
            dying.letter_properties(crate::wall_ms()).into()
        }
        _ => message.properties().into(),
    }
}

impl Finder {
    pub(super) fn scan_here(&self, queue: &QueueInfo, scan: &Scan) -> Option<Outcome> {
        let matcher = match scan.filter.compile() {
            Ok(matcher) => matcher,
            Err(refusal) => return Some(Err(refusal.text)),
        };
        let (id, store) = (queue.id, &*self.base.bodies);
        let group = self.queues.group_handle(queue.group)?;
        let unacked = match scan.mode {
            Mode::AnyState => scan.seqs.clone(),
            _ => Range::default(),
        };
        let _pin = store.pins().pin_all();
        let mut hints = self.hints.lock().remove(&id).unwrap_or_default();
        let mut collector = Collector {
            finder: self,
            scan,
            is_delay_queue: queue.delayed_exchange().is_some(),
            page: Page {
                rest: scan.seqs.clone(),
                ..Page::default()
            },
            picks: Vec::new(),
            overheads: Vec::new(),
            stretches: 0,
            bytes: 0,
        };
        let (started, now_ms) = (leveret_host::now(), self.base.now_ms());
        let clock = self.base.queue_time.clock();
        let (mut pieces, mut is_full) = (PIECES.start, false);
        while !is_full && !collector.page.rest.is_empty() {
            let list = |machine: &mut Machine| -> Option<Listing> {
                let (page, view) = (&mut collector.page, machine.queue(id)?);
                page.total = view.account().waiting.saturating_sub(view.depth().unacked);
                let end = view.stream_end().unwrap_or(view.next_seq());
                page.rest.end = page.rest.end.min(end.max(page.rest.start));
                machine.list(
                    id,
                    next_range(&matcher, &page.rest),
                    pieces,
                    unacked.clone(),
                )
            };
            let listing = group.with_machine(list)??;
            let read = listing.read(store, &mut hints, &mut |pick, state, message| {
                let age_ms = now_ms.saturating_sub(clock.published_ms(message.time_ms(), now_ms));
                collector.page.scanned += 1;
                if matcher.takes(cause_of(state)) {
                    let properties = properties_of(queue, state, message);
                    let age_then_ms = age_ms.saturating_sub(scan.elapsed_ms);
                    if matcher.matches(pick.seq, age_then_ms, message, &properties) {
                        is_full = collector.add(pick, state, age_ms, message, &properties);
                    }
                }
                is_full |= collector.page.scanned.is_multiple_of(32) && started.age() >= PAGE_TIME;
                if is_full {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            match read {
                Ok(next) => collector.page.rest.start = next,
                Err(error) => {
                    return Some(Err(format!(
                        "cannot read a message of {}: {}",
                        queue.resource(),
                        error.0
                    )));
                }
            }
            pieces = (8 * pieces).min(PIECES.end);
            is_full |= started.age() >= PAGE_TIME;
        }
        self.keep_hints(id, hints);
        let Collector {
            mut page,
            picks,
            overheads,
            ..
        } = collector;
        if let (Mode::Reserve(job), false) = (scan.mode, picks.is_empty()) {
            let now_ms = self.base.now_ms();
            let until_ms = if self.queues.is_replicated() {
                now_ms + RESERVATION_MS
            } else {
                now_ms + STANDALONE_RESERVATION_MS
            };
            let reserved = group.change(now_ms, |machine, effects| {
                let picks = (&picks[..], &overheads[..]);
                machine.reserve_unread((id, job), picks, until_ms, now_ms, store, effects)
            })??;
            page.found
                .retain(|found| reserved.binary_search(&found.seq).is_ok());
        }
        Some(Ok(page))
    }

    fn keep_hints(&self, queue: QueueId, hints: ReadHints) {
        let mut all = self.hints.lock();
        if all.len() >= HINTS_MAX {
            all.clear();
        }
        all.insert(queue, hints);
    }

    /// Removes messages, and waits until that is durable or committed.
    pub(super) fn remove_here(&self, queue: &QueueInfo, removal: &Removal) -> Option<Outcome> {
        let pick = |&(seq, size)| Pick {
            seq,
            size,
            location: Location::NONE,
            redelivered: false,
        };
        let picks: Vec<Pick> = removal.messages.iter().map(pick).collect();
        let reason = if removal.is_move {
            Reason::Moved
        } else {
            Reason::Purged
        };
        let (now_ms, store) = (self.base.now_ms(), &*self.base.bodies);
        let remove = |machine: &mut Machine, effects: &mut Effects| {
            machine.remove_picks(
                (queue.id, removal.job),
                &picks,
                reason,
                now_ms,
                store,
                effects,
            )
        };
        let is_done = match self.commit(queue, now_ms, remove)? {
            Ok(is_done) => is_done,
            Err(error) => return Some(Err(error)),
        };
        if !picks.is_empty() {
            self.queues.dead_letters().stuck.forget_keys(queue.id);
        }
        is_done.then(|| Ok(Page::default()))
    }

    /// Checks and purges under one hold of the group's lock, so that no publish comes in between.
    pub(super) fn purge_or_scan_here(&self, queue: &QueueInfo, scan: &Scan) -> Option<Outcome> {
        let now_ms = self.base.now_ms();
        let purge = |machine: &mut Machine, effects: &mut Effects| {
            let is_within = machine.purge_stays_within(queue.id, scan.limit, scan.seqs.end)?;
            Some(is_within.then(|| machine.purge(queue.id, now_ms, &*self.base.bodies, effects)))
        };
        match self.commit(queue, now_ms, purge)?.transpose()? {
            Ok(None) => self.scan_here(queue, scan),
            result => Some(result.map(|purged| Page {
                purged,
                ..Page::default()
            })),
        }
    }

    /// Changes a queue, and waits until that is durable or committed.
    fn commit<R>(
        &self,
        queue: &QueueInfo,
        now_ms: u64,
        change: impl FnOnce(&mut Machine, &mut Effects) -> R,
    ) -> Option<Result<R, String>> {
        match self.queues.group_handle(queue.group)? {
            GroupHandle::Replicated(group) => {
                let (result, pending) = group.replica().change(now_ms, change)?;
                let outcome = || group.replica().has_committed(&pending);
                let has_ended = self.wait(COMMIT_TIMEOUT, || outcome() != Some(false));
                (has_ended && outcome()?).then_some(Ok(result))
            }
            local => {
                let result = local.change(now_ms, change)?;
                let journal = self.base.bodies.journal();
                Some(match journal.wait_durable(journal.end()) {
                    Ok(_) => Ok(result),
                    Err(error) => Err(error.to_string()),
                })
            }
        }
    }
}

/// Fills a page.
struct Collector<'a> {
    finder: &'a Finder,
    scan: &'a Scan,
    is_delay_queue: bool,
    page: Page,
    picks: Vec<Pick>,
    /// The overhead of each pick.
    overheads: Vec<u32>,
    stretches: usize,
    bytes: usize,
}

impl Collector<'_> {
    /// Adds a match, and returns whether the page is full.
    fn add(
        &mut self,
        pick: Pick,
        state: listing::State,
        age_ms: u64,
        message: &Message,
        properties: &[u8],
    ) -> bool {
        let (exchange, routing_key, _, body) = message.content();
        // The size of a pick from a stream's chunk is only its part of the stored bytes.
        let size = body.len() as u32;
        let time = &self.finder.base.queue_time;
        let enqueued_at = time.to_wall(message.time_ms());
        if self.scan.mode == Mode::Summary {
            let death = Death::of(properties);
            let text = |name| Some(String::from_utf8_lossy(death?.text(name)?).into_owned());
            let group = Group {
                origin: text("queue"),
                reason: text("reason"),
                messages: 1,
                bytes: size.into(),
                oldest_at: enqueued_at,
                newest_at: enqueued_at,
            };
            add_group(&mut self.page.groups, group);
            return self.page.groups.len() >= PAGE_MESSAGES;
        }
        let part = self.scan.body.start as usize..body.len().min(self.scan.body.end as usize);
        let content = Content {
            exchange: Bytes::copy_from_slice(exchange),
            routing_key: Bytes::copy_from_slice(routing_key),
            properties: Bytes::copy_from_slice(properties),
            body: Bytes::copy_from_slice(body.get(part).unwrap_or_default()),
        };
        self.bytes += content.len();
        self.stretches += usize::from(self.picks.last().is_none_or(|last| last.seq + 1 < pick.seq));
        self.picks.push(pick);
        self.overheads.push(message.overhead());
        self.page.found.push(Found {
            seq: pick.seq,
            state: match state {
                listing::State::Retrying => State::Retrying,
                listing::State::Stuck { .. } => State::Stuck,
                listing::State::Unacked => State::Unacked,
                _ if self.is_delay_queue => State::Delayed,
                _ => State::Ready,
            },
            stuck: cause_of(state).map(|cause| cause_name(cause).to_owned()),
            redelivered: pick.redelivered,
            enqueued_at,
            age_ms,
            due_at: self.is_delay_queue.then(|| time.to_wall(message.due_ms())),
            size,
            stored_size: Some(pick.size).filter(|stored| *stored != size),
            content,
        });
        self.bytes >= PAGE_BYTES
            || matches!(self.scan.mode, Mode::Reserve(_)) && self.stretches >= STRETCHES_MAX
            || self.picks.len() as u64 >= self.scan.limit.min(PAGE_MESSAGES as u64)
    }
}
