//! The first pass of a job, which counts and routes the matches, and changes no message.

use std::num::NonZeroU64;

use leveret_stats::plan::{Harm, OUTDATED, Selection};
use leveret_topology::Refusal;

use super::{DESTINATIONS_MAX, Job, Progress};
use crate::queues::search::{Found, Scan, State};
use crate::tools::messages::Result;
use crate::tools::messages::limits::LimitCheck;

impl Job {
    /// Counts and routes the matches. Narrows `progress` to the range from the first to the last.
    pub(super) fn check(&self, progress: &mut Progress) -> Result<()> {
        let limit = self.plan.order.limit.map_or(u64::MAX, u64::from);
        let mut scan = Scan::new(self.plan.order.filter.clone(), 0);
        scan.mode = self.matching_mode();
        scan.limit = limit;
        scan.seqs = progress.seqs.clone();
        let mut first = u64::MAX;
        let mut end = 0;
        let mut matched = 0;
        let mut limits = LimitCheck::new(&self.tools);
        let mut harm = Harm::default();
        let mut unacked = 0;
        while !scan.is_finished() && !self.must_stop() {
            let page = self.next_page(&mut scan)?;
            // A job that resumes must leave alone the messages that arrived after its start.
            progress.seqs.end = page.rest.end;
            self.create_task(progress)?;
            for found in &page.found {
                first = first.min(found.seq);
                end = found.seq + 1;
                matched = limit.min(matched + 1);
                unacked += u64::from(found.state == State::Unacked);
                if found.state == State::Unacked && self.removes() {
                    // A job with a limit takes a later match in its place.
                    scan.limit = scan.limit.saturating_add(1);
                    continue;
                }
                self.check_match(found, &mut limits, &mut harm)
                    .map_err(|refusal| {
                        let text = format!(
                            "cannot {} message {}: {}. Nothing was changed",
                            self.plan.order.action, found.seq, refusal.text
                        );
                        Refusal::new(refusal.reply_code, text)
                    })?;
            }
            let mut status = self.status.lock();
            status.scanned += page.scanned;
            status.total = page.total.max(status.scanned);
            status.matched = matched;
            status.unacknowledged = NonZeroU64::new(unacked);
        }
        progress.seqs = first.min(end)..end;
        progress.left = Some(matched);
        let selection = Selection {
            messages: matched,
            seqs: progress.seqs.clone(),
        };
        self.compare(harm, selection)
    }

    /// Gives a dry run its token, and fails a job that would do more than its user has confirmed.
    fn compare(&self, mut harm: Harm, selection: Selection) -> Result<()> {
        let order = &self.plan.order;
        let matched = selection.messages;
        harm.name((&order.action, self.plan.allows_drops));
        harm.count("matches", Some(matched));
        harm.select(self.queue.id, selection);
        let mut status = self.status.lock();
        status.plan = order.dry_run.then(|| harm.to_string());
        status.outdated =
            (self.plan.confirmed.as_ref()).is_some_and(|known| !known.covers(&harm, false));
        if status.outdated {
            return Err(Refusal::precondition(OUTDATED));
        }
        Ok(())
    }

    /// Routes a match, and counts it for its destinations.
    fn check_match(
        &self,
        found: &Found,
        limits: &mut LimitCheck<'_>,
        harm: &mut Harm,
    ) -> Result<()> {
        let Some(publisher) = self.publisher() else {
            return Ok(());
        };
        let routed = publisher.route(&found.content, found.state)?;
        if !self.plan.allows_drops {
            limits.add_copy(&routed, found.size)?;
        }
        let destinations = &mut self.status.lock().destinations;
        for queue in routed.queues {
            harm.name(&queue.name);
            if let Some(count) = destinations.get_mut(&*queue.name) {
                *count += 1;
            } else if destinations.len() < DESTINATIONS_MAX {
                destinations.insert(queue.name.to_string(), 1);
            }
        }
        Ok(())
    }
}
