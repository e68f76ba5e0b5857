//! Decides what happens to the live messages of a damaged segment: they are written again from
//! memory, fetched from a replica, or set aside.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use leveret_body_store::damage::{Unreadable, Unseen};
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::Seq;
use leveret_storage::{DamagedRange, Journal};

use super::ledger::queue_loss;
use crate::queues::ReadRepair;
use crate::recovery::local_damage::Scrubber;

/// The bit that marks the number of a pager segment, as in [`Location::segment`].
pub(super) const PAGED: u32 = (Location::PAGED >> 32) as u32;
/// The pause before work that did not succeed is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An I/O error must persist for this many attempts before messages are set aside for it.
const IO_ERROR_ATTEMPTS: u32 = 5;
/// A failed read without damage is logged once it has persisted for this many attempts.
const UNEXPLAINED_ATTEMPTS: u32 = 3;
/// Limit on the damaged places of one segment that are logged and counted.
const LOGGED_MAX: usize = 100;

/// The damage that is being resolved.
#[derive(Default)]
pub(super) struct Resolver {
    /// The segments to examine, each with its number of attempts.
    pending: BTreeMap<u32, u32>,
    /// The offsets of the damage that was logged, by segment.
    logged: BTreeMap<u32, BTreeSet<u32>>,
    /// The groups whose queues wait after a failed read.
    stalled: BTreeSet<GroupId>,
    /// Consecutive attempts in which reads failed and no message was found to be unreadable.
    unexplained: u32,
    retry_at: Option<Instant>,
    /// The offset at which the damage ends in each journal segment, until no segment is pending.
    damage_ends: BTreeMap<u32, u32>,
}

impl Resolver {
    /// When to retry after an attempt. An early attempt has skipped the pending segments, so it
    /// must not postpone them.
    fn next_retry(&self, is_early: bool, now: Instant) -> Instant {
        let planned = self.retry_at.filter(|_| is_early);
        planned.unwrap_or(now + RETRY_INTERVAL)
    }
}

/// What one attempt at a segment has achieved.
#[derive(Default)]
struct Attempt {
    unreadable: u64,
    resolved: u64,
    /// The segment could not be read, for a reason other than damage.
    is_postponed: bool,
}

fn count(unreadable: &[Unreadable]) -> u64 {
    unreadable.iter().map(|u| u.seqs.end - u.seqs.start).sum()
}

fn by_queue(unreadable: &[Unreadable]) -> impl Iterator<Item = (QueueId, Vec<Range<Seq>>)> {
    let queues = unreadable.chunk_by(|a, b| a.queue == b.queue);
    queues.map(|all| (all[0].queue, all.iter().map(|u| u.seqs.clone()).collect()))
}

/// Describes the damage of a segment in one line.
pub(super) fn cause(ranges: &[DamagedRange]) -> String {
    match ranges {
        [] => "the segment is missing".to_owned(),
        [only] => only.damage.to_string(),
        [first, rest @ ..] => format!("{}, and in {} more places", first.damage, rest.len()),
    }
}

impl Scrubber {
    /// The journal or the pager, and the segment's number in it.
    pub(super) fn journal_of(&self, segment: u32) -> (&Journal, u32) {
        match segment & PAGED {
            0 => (&**self.base.store.journal(), segment),
            _ => (&**self.base.store.pager(), segment & !PAGED),
        }
    }

    /// Handles the damage that reads have reported, unless a retry is not due yet. Blocks.
    pub fn resolve_damage(&self) {
        self.resolve(None);
    }

    /// Like [`Self::resolve_damage`]. `suspect` is a segment to examine now in any case.
    pub(super) fn resolve(&self, suspect: Option<u32>) {
        let resolver = &mut *self.resolver.lock();
        let is_early = resolver.retry_at.is_some_and(|at| leveret_host::now() < at);
        resolver
            .stalled
            .extend(self.base.bodies.read_failures().take());
        let mut due: BTreeSet<u32> = suspect.into_iter().collect();
        let mut known = BTreeSet::new();
        for mark in [0, PAGED] {
            let register = self.journal_of(mark).0.damage();
            due.extend(register.take_new().iter().map(|r| r.start.segment() | mark));
            known.extend(register.segments().iter().map(|id| id | mark));
        }
        if !is_early {
            due.extend(resolver.pending.keys());
            if !resolver.stalled.is_empty() {
                // A message may have come back to its queue since its segment was examined.
                due.extend(&known);
            }
        }
        if due.is_empty() && (is_early || resolver.stalled.is_empty()) {
            if !is_early {
                (resolver.unexplained, resolver.retry_at) = (0, None);
            }
            return;
        }
        resolver.logged.retain(|id, _| known.contains(id));
        let (mut unreadable, mut resolved) = (0, 0);
        for segment in due {
            let attempt = self.examine(resolver, segment);
            (unreadable, resolved) = (unreadable + attempt.unreadable, resolved + attempt.resolved);
            if attempt.is_postponed || attempt.resolved < attempt.unreadable {
                *resolver.pending.entry(segment).or_default() += 1;
            } else {
                resolver.pending.remove(&segment);
            }
        }
        // A repair may need the log, so the purge starts only while no segment is pending.
        if resolver.pending.is_empty()
            && let Some((id, offset)) = std::mem::take(&mut resolver.damage_ends).pop_last()
            && !self.mode.is_standalone()
        {
            let end = Location::new(id, offset);
            self.damage
                .replayed
                .add(end.min(self.base.store.journal().end()));
        }
        let waiting = unreadable.saturating_sub(resolved);
        // An early attempt has not counted the other pending segments.
        if !is_early || waiting > 0 || resolver.pending.is_empty() {
            self.damage.totals.lock().waiting_messages = waiting;
        }
        let is_unexplained = unreadable == 0 && !resolver.stalled.is_empty();
        resolver.unexplained = (resolver.unexplained + 1) * u32::from(is_unexplained);
        if resolver.unexplained % 60 == UNEXPLAINED_ATTEMPTS {
            tracing::error!(
                groups = ?resolver.stalled,
                error = self.base.bodies.read_failures().last_error(),
                "cannot read a message; its queue waits and retries every second. Check the \
                 open-file limit and the permissions of the data directory"
            );
        }
        let is_stuck = !resolver.pending.is_empty() || resolver.unexplained > 1;
        resolver.retry_at = is_stuck.then(|| resolver.next_retry(is_early, leveret_host::now()));
        for group in std::mem::take(&mut resolver.stalled) {
            self.with_machine(group, |machine, _| machine.resume_all(self.base.now_ms()));
        }
    }

    /// Reads a segment. Returns its damage, and the live messages that no intact record holds.
    fn survey(&self, resolver: &mut Resolver, segment: u32) -> Option<(Vec<DamagedRange>, Unseen)> {
        let (journal, id) = self.journal_of(segment);
        let mut unseen = self.live_in(segment);
        let start = Location::new(id, 0);
        let mut walk = journal.walk_segment(start).skipping_damage();
        let mut patched = Vec::new();
        for record in walk.by_ref() {
            let record = record.ok()?;
            unseen.see(&record);
            patched.extend(journal.patched_range(&record));
        }
        let mut ranges: Vec<_> = journal.check_header(id).into_iter().collect();
        ranges.extend_from_slice(walk.skipped());
        // The journal abandons the whole segment if a header is damaged.
        let ends = ranges
            .iter()
            .map(|it| it.group.map_or(DamagedRange::TO_END, |_| it.end));
        match ends.max().filter(|_| segment & PAGED == 0) {
            Some(end) => resolver.damage_ends.insert(segment, end),
            None => resolver.damage_ends.remove(&segment),
        };
        if !unseen.is_empty() {
            ranges.append(&mut patched);
        }
        if !journal.has_segment(id) {
            // Reclaim may have moved the messages and removed the segment meanwhile.
            unseen = self.live_in(segment);
            if !self.live_segments().contains(&segment) {
                ranges.clear();
            }
        }
        Some((ranges, unseen))
    }

    fn examine(&self, resolver: &mut Resolver, segment: u32) -> Attempt {
        let (journal, id) = self.journal_of(segment);
        let mut attempt = Attempt::default();
        let Some((ranges, unseen)) = self.survey(resolver, segment) else {
            attempt.is_postponed = true;
            return attempt;
        };
        // The walk has reported what it found, and that is handled here.
        journal.damage().mark_handled(id);
        if ranges.is_empty() {
            journal.damage().forget(id);
            return attempt;
        }
        self.announce(resolver, segment, &ranges);
        let file_bytes = journal.segments().into_iter().find(|s| s.id == id);
        let file_bytes = file_bytes.map_or(0, |s| s.file_bytes);
        let file_bytes = file_bytes.max(self.base.config.journal.segment_size_bytes) as u32;
        let lengths = ranges.iter();
        let lengths = lengths.map(|r| r.end.min(file_bytes).saturating_sub(r.start.offset()));
        let bytes_max = lengths.reduce(u32::saturating_add).unwrap_or(file_bytes);
        let bytes_max = bytes_max.saturating_add(unseen.placeholder_bytes());
        let attempts = resolver.pending.get(&segment).copied().unwrap_or(0) + 1;
        let is_final = attempts >= IO_ERROR_ATTEMPTS || !ranges.iter().any(|r| r.is_io_error);
        for (group, unreadable) in unseen.finish(bytes_max) {
            attempt.unreadable += count(&unreadable);
            resolver.stalled.insert(group);
            let mut repaired = 0;
            for (queue, seqs) in by_queue(&unreadable) {
                repaired += self.rewrite_from_memory(group, queue, segment, &seqs);
            }
            if repaired > 0 {
                let what = format!("{repaired} messages of group {group} from memory");
                self.damage.note_repaired(&what, repaired);
            }
            let lost = match (self.copies)().filter(|_| self.queues.group(group).is_none()) {
                None => unreadable,
                // The next attempt fetches the rest.
                Some(_) if repaired > 0 => Vec::new(),
                Some(copies) => {
                    let outcome = copies.restore(group, &unreadable);
                    repaired = outcome.repaired;
                    if repaired > 0 {
                        let what = format!("{repaired} messages of group {group} from a replica");
                        self.damage.note_repaired(&what, repaired);
                    }
                    outcome.lost
                }
            };
            attempt.resolved += repaired;
            // An attempt finds nothing lost while a member is down. An earlier finding still holds.
            if is_final && !lost.is_empty() {
                self.note_lost(group, segment, &lost);
                attempt.resolved += self.set_aside(group, segment, &lost, &ranges);
            }
        }
        if attempt.resolved > 0 {
            self.base.bodies.read_failures().note_progress();
            self.damage.request_checkpoint();
        }
        attempt
    }

    /// Logs and counts the damage that is new, and keeps the journal from relying on it.
    fn announce(&self, resolver: &mut Resolver, segment: u32, ranges: &[DamagedRange]) {
        let (journal, id) = self.journal_of(segment);
        let logged = resolver.logged.entry(segment).or_default();
        for range in ranges {
            if logged.len() >= LOGGED_MAX || !logged.insert(range.start.offset()) {
                continue;
            }
            self.damage.note_found(&range.damage.to_string());
            if range.group.is_none() {
                // The file itself may be gone. A failed journal stops the node by itself.
                let _ = journal.abandon_segment(id);
            }
            self.damage.request_checkpoint();
        }
    }

    /// Removes messages without a good copy from their queues, if this node leads them. The loss is
    /// recorded first. Returns the number of messages.
    fn set_aside(
        &self,
        group: GroupId,
        segment: u32,
        lost: &[Unreadable],
        ranges: &[DamagedRange],
    ) -> u64 {
        let (mut losses, mut queues) = (Vec::new(), Vec::new());
        for (queue, seqs) in by_queue(lost) {
            let seqs = self.with_machine(group, |m, _| m.only_in(queue, segment, &seqs));
            let id = queue;
            let info = self.base.topology().queue_by_id(id).cloned();
            if let Some((seqs, info)) = seqs.filter(|seqs| !seqs.is_empty()).zip(info) {
                losses.push(queue_loss(&info.vhost, &info.name, &seqs, &cause(ranges)));
                queues.push((queue, seqs));
            }
        }
        let ledger = &self.damage.ledger;
        if losses.is_empty() || ledger.add(&losses, self.base.now_ms()).is_err() {
            return 0;
        }
        for range in ranges {
            ledger.keep_copy(range);
        }
        let (bytes_max, store) = (lost[0].bytes_max, &*self.base.bodies);
        for ((queue, seqs), loss) in queues.iter().zip(&losses) {
            self.with_machine(group, |machine, effects| {
                let now_ms = self.base.now_ms();
                machine.set_aside(*queue, segment, seqs, bytes_max, now_ms, store, effects);
            });
            tracing::error!(
                vhost = ?loss.vhost,
                queue = ?loss.queue,
                messages = loss.messages,
                numbers = loss.numbers,
                "set aside damaged messages that have no good copy; they are lost, and the queue \
                 continues. Check the disk, then run `leveret ctl acknowledge_damage`"
            );
        }
        let messages = losses.iter().map(|loss| loss.messages).sum();
        let event = format!("Set aside {messages} messages of group {group}.");
        let add = |totals: &mut leveret_stats::DamageReport| totals.set_aside_messages += messages;
        self.damage.note(event, add);
        messages
    }
}

impl ReadRepair for Scrubber {
    /// Handles the damage if a read has failed since there were `failures` of them. Returns whether
    /// to read again, so that `basic.get` does not take a queue with a damaged message for empty.
    fn resolves_failed_read(&self, failures: u64) -> bool {
        self.base.bodies.read_failures().count() != failures
            && run_blocking(LONG_BYTES, || {
                self.resolve_damage();
                self.resolver.lock().retry_at.is_none()
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_attempt_does_not_postpone_the_retry() {
        let now = leveret_host::now();
        let due = now + RETRY_INTERVAL / 2;
        let resolver = Resolver {
            retry_at: Some(due),
            ..Resolver::default()
        };
        assert_eq!(resolver.next_retry(true, now), due);
        assert_eq!(resolver.next_retry(false, due), due + RETRY_INTERVAL);
    }
}
