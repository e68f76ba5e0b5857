//! Purges the messages that a plan has counted, and none that have arrived since.

use leveret_stats::plan::Selection;
use leveret_topology::QueueInfo;

use crate::admin::{Admin, AdminError};
use crate::queues::search::{Filter, Finder, Mode, Removal, Scan, State};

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
        match selection {
            Some(selection) => {
                remove_selected(&Finder::new(&self.base, &self.queues), queue, selection)
            }
            None => (self.queues.purge_and_wait(queue)).ok_or(AdminError::NoLeader),
        }
    }
}

/// Purges the queue at once if it has no other messages. Otherwise removes the selected ones page by
/// page, as the message tools do.
fn remove_selected(
    finder: &Finder,
    queue: &QueueInfo,
    selection: &Selection,
) -> Result<u64, AdminError> {
    let job = leveret_host::random::fast() >> 16;
    let mut scan = Scan::new(Filter::default(), 0);
    scan.mode = Mode::Reserve(job);
    scan.seqs = selection.seqs.clone();
    let mut removed = 0;
    while removed < selection.messages && !scan.seqs.is_empty() {
        scan.limit = selection.messages - removed;
        scan.may_purge = scan.seqs.start == 0;
        let page = finder.next_page(queue, &mut scan)?;
        removed += page.purged.unwrap_or(0);
        let mut found = page.found;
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
