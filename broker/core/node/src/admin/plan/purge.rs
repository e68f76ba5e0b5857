//! Purges the messages that a plan has counted, and none that have arrived since.

use leveret_stats::plan::Selection;
use leveret_topology::QueueInfo;

use crate::admin::{Admin, AdminError};
use crate::queues::search::{Filter, Finder, Mode, Removal, Scan, State};
use crate::{QueueCensus, QueueReports};

impl Admin {
    /// Removes a queue's waiting messages, or only those of `selection`. Returns their number.
    ///
    /// # Errors
    /// The queue has no leader. Some of the selected messages may have been removed.
    pub fn purge(
        &self,
        queue: &QueueInfo,
        selection: Option<&Selection>,
    ) -> Result<u64, AdminError> {
        let finder = Finder::new(&self.base, &self.queues);
        match selection {
            Some(selection) if self.has_more(&finder, queue, selection)? => {
                remove_selected(&finder, queue, selection)
            }
            _ => self
                .queues
                .purge_and_wait(queue)
                .ok_or(AdminError::NoLeader),
        }
    }

    /// Whether a message has arrived or come back since the selection was made.
    fn has_more(
        &self,
        finder: &Finder,
        queue: &QueueInfo,
        selection: &Selection,
    ) -> Result<bool, AdminError> {
        let reports = QueueReports::new(&self.base, &self.queues);
        let census = QueueCensus::among(&reports, std::iter::once(queue));
        let counts = census.of(queue).ok_or(AdminError::NoLeader)?;
        Ok(
            counts.view.depth.ready + counts.retrying > selection.messages
                || finder.end(queue)? > selection.seqs.end,
        )
    }
}

/// Removes the messages page by page, as the message tools do.
fn remove_selected(
    finder: &Finder,
    queue: &QueueInfo,
    selection: &Selection,
) -> Result<u64, AdminError> {
    let job = leveret_host::random::fast() >> 16;
    let mut scan = Scan::new(Filter::default(), 0);
    (scan.mode, scan.seqs) = (Mode::Reserve(job), selection.seqs.clone());
    let mut removed = 0;
    while removed < selection.messages && !scan.seqs.is_empty() {
        scan.limit = selection.messages - removed;
        let mut found = finder.next_page(queue, &mut scan)?.found;
        if found.is_empty() {
            continue;
        }
        found.retain(|message| message.state != State::Stuck || queue.delayed_exchange().is_some());
        removed += found.len() as u64;
        let removal = Removal {
            job,
            messages: Vec::from_iter(found.iter().map(|message| (message.seq, message.size))),
            is_move: false,
        };
        finder.remove(queue, removal)?;
    }
    Ok(removed)
}
