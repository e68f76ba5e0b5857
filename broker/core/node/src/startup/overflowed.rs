//! Recovers the dead letters that releases up to 0.2.0 wrote into [`Overflowed`] entries.

use leveret_bytes::QueueId;
use leveret_queue::NewMessage;
use leveret_queue::entry::Overflowed;

use super::{OpenError, StartError};
use crate::queues::route_entries::SeparateEntries;
use crate::{Node, Submission, enqueue_route};

/// Enqueues the dead letters in their targets. They are flagged as redelivered, because a crash
/// before the final checkpoint repeats this.
pub(super) fn enqueue_again(node: &Node, letters: Vec<Overflowed>) -> Result<(), StartError> {
    if letters.is_empty() {
        return Ok(());
    }
    let now_ms = node.now_ms();
    for letter in &letters {
        let target = |id: &QueueId| node.topology().queue_by_id(*id).cloned();
        let route: Vec<_> = letter.queues.iter().filter_map(target).collect();
        let mut entries = SeparateEntries::default();
        letter.message.with_new(|message| {
            let message = NewMessage {
                time_ms: now_ms,
                ..*message
            };
            enqueue_route(&mut entries, &route, None, &message)
        });
        for (group, _, mut entry) in entries.0 {
            let Some(local) = node.queues.group(group) else {
                continue;
            };
            entry.set_deaths(letter.message.deaths());
            entry.may_be_again();
            let submission = Submission {
                sync: true,
                ..Submission::unawaited(entry)
            };
            let submitted = local.publish_and_settle(submission, now_ms);
            let (_, follow_up) = submitted.map_err(|error| OpenError::Restore {
                group,
                source: error.into(),
            })?;
            node.queues.run_follow_up(follow_up, now_ms);
        }
    }
    let checkpointed = node.storage.checkpoint().is_ok();
    tracing::info!(
        entries = letters.len(),
        checkpointed,
        "recovered dead letters that an earlier release stored for more than 65,535 queues"
    );
    Ok(())
}
