//! The later passes of a job, which copy and remove the matches, and count those that are left.

use std::time::Duration;

use leveret_queue::{Receipt, Seq};
use leveret_topology::Refusal;

use super::{Job, Progress};
use crate::queues::search::{Found, Mode, Removal, Scan};
use crate::tools::messages::Result;
use crate::tools::messages::publish::{Publisher, Receipts};

/// The batches a second of a job with a rate limit.
const BATCHES_A_SECOND: u64 = 10;

impl Job {
    /// Publishes copies of a batch. `stored` gets the positions of those that are committed.
    fn publish(&self, found: &[Found], cursor: Seq, stored: &mut Vec<usize>) -> Result<()> {
        let Some(publisher) = self.publisher() else {
            stored.extend(0..found.len());
            return Ok(());
        };
        let receipt = |found: &Found| {
            Some(Receipt::Job {
                task: self.task.get()?.id,
                seq: found.seq,
                cursor,
            })
        };
        let of_messages = Vec::from_iter(found.iter().filter_map(receipt));
        let receipts = Some(Receipts {
            of_messages: &of_messages,
            has_submitted: &self.has_open_batch,
        });
        let contents = Vec::from_iter(found.iter().map(|found| (&found.content, found.state)));
        Publisher {
            receipts,
            ..publisher
        }
        .publish(&contents, stored)
    }

    pub(super) fn execute(&self, progress: &mut Progress) -> Result<()> {
        self.status.lock().state = "running";
        let rate = self.plan.order.rate.map_or(u64::MAX, u64::from);
        let mut left = progress.left.unwrap_or(0);
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        scan.seqs = progress.seqs.clone();
        let removes = self.removes();
        if removes {
            scan.mode = Mode::Reserve(self.plan.number);
        } else {
            scan.mode = self.matching_mode();
        }
        if self.plan.destination.is_some() {
            scan.body.end = u32::MAX;
        }
        let mut next_batch = leveret_host::now();
        while left > 0 && !scan.seqs.is_empty() {
            let pause = next_batch.saturating_duration_since(leveret_host::now());
            if self.tools.finder.wait(pause, || self.must_stop()) {
                break;
            }
            self.check_user()?;
            let began = leveret_host::now();
            scan.limit = left.min(rate.div_ceil(BATCHES_A_SECOND));
            let found = self.next_page(&mut scan)?.found;
            if found.is_empty() {
                continue;
            }
            let mut stored = Vec::new();
            let published = self.publish(&found, progress.seqs.start, &mut stored);
            if stored.is_empty() && self.tools.base.stop().is_requested() {
                // The copies may still arrive, so the batch stays reserved for the next node.
                return published;
            }
            self.status.lock().done += stored.len() as u64;
            left = left.saturating_sub(stored.len() as u64);
            progress.left = Some(left);
            // A job that resumes examines a failed batch again.
            if published.is_ok() {
                progress.seqs = scan.seqs.clone();
            }
            if removes {
                progress.removals = stored
                    .iter()
                    .map(|at| (found[*at].seq, found[*at].size))
                    .collect();
                self.save(progress)?;
                self.remove(self.plan.number, std::mem::take(&mut progress.removals))?;
            } else if published.is_ok() {
                self.save(progress)?;
            }
            published?;
            self.has_open_batch.set(false);
            next_batch = began + Duration::from_secs_f64(found.len() as f64 / rate as f64);
        }
        Ok(())
    }

    /// Fails if matches that the job should have removed are still in the queue.
    pub(super) fn check_none_left(&self, progress: &Progress) -> Result<()> {
        if !self.removes() {
            return Ok(());
        }
        // `execute` has ended its last batch, also one from before an interruption.
        self.has_open_batch.set(false);
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        scan.mode = self.matching_mode();
        scan.seqs.end = progress.seqs.end;
        if let Some(selection) =
            (self.plan.confirmed.as_ref()).and_then(|harm| harm.selection(self.queue.id))
        {
            scan.seqs.start = selection.seqs.start;
        }
        scan.limit = progress.left.unwrap_or(0);
        let mut left = 0;
        while !scan.is_finished() && !self.must_stop() {
            left += self.next_page(&mut scan)?.found.len() as u64;
        }
        if left == 0 || self.is_cancelled() {
            return Ok(());
        }
        self.status.lock().left = left;
        Err(Refusal::precondition(format!(
            "{left} of the matches are still in {}, because consumers had them unacknowledged. \
             Pause the queue or stop its consumers, and {} them once they are back",
            self.queue.resource(),
            self.plan.order.action
        )))
    }

    /// Removes messages from the source, and ends the other reservations of the number `job`.
    pub(super) fn remove(&self, job: u64, messages: Vec<(u64, u32)>) -> Result<()> {
        let count = messages.len();
        let is_move = self.plan.destination.is_some();
        let removed = self.tools.finder.remove(
            &self.queue,
            Removal {
                job,
                messages,
                is_move,
            },
        );
        // An ending queue disappears with its last message.
        let topology = self.tools.base.topology();
        if self.queue.is_ending() && topology.queue_by_id(self.queue.id).is_none() {
            return Ok(());
        }
        removed.map_err(|refusal| {
            let outcome = if is_move {
                "were copied, and may also be left in the queue"
            } else {
                "may have been deleted"
            };
            Refusal::new(
                refusal.reply_code,
                format!("{}. Another {count} messages {outcome}", refusal.text),
            )
        })
    }
}
