//! Counts the messages and consumers of the queues that a request deletes or purges.

use leveret_stats::plan::{Extent, Level, Plan, QueueLoss, Selection, counted};
use leveret_topology::QueueInfo;

use super::draft::Record;
use crate::admin::Admin;
use crate::queues::search::Finder;
use crate::{QueueCensus, QueueCounts, QueueReports};

pub(super) fn count(admin: &Admin, record: &mut Record) {
    let deleted = record.deleted.drain(..).map(|queue| (queue, Extent::All));
    let purged = record
        .purged
        .drain(..)
        .map(|queue| (queue, Extent::Waiting));
    let mut queues = Vec::from_iter(deleted.chain(purged));
    queues.sort_by(|(a, _), (b, _)| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    let reports = QueueReports::new(&admin.base, &admin.queues);
    let census = QueueCensus::among(&reports, queues.iter().map(|(queue, _)| &**queue));
    let contents = reports.contents(&census, queues.iter().map(|(queue, _)| &**queue));
    let plan = &mut record.plan;
    let finder = Finder::new(&admin.base, &admin.queues);
    let mut consumers = 0;
    for ((queue, extent), content) in queues.into_iter().zip(contents) {
        let counts = census.of(&queue);
        let messages = content.map(|content| content.of(extent));
        if extent == Extent::All {
            plan.harm.count_messages(queue.id, messages);
            consumers += counts.map_or(0, |counts| u64::from(counts.view.depth.consumers));
        } else {
            // Without a leader the end is unknown, and the purge takes as many as it has counted.
            let end = counts.as_ref().and_then(|_| finder.end(&queue).ok());
            let selection = Selection {
                messages: messages.unwrap_or(u64::MAX),
                seqs: 0..end.unwrap_or(u64::MAX),
            };
            plan.harm.select(queue.id, selection);
            counts.inspect(|counts| name_kept(plan, &queue, counts));
        }
        plan.totals.uncounted_queues += usize::from(messages.is_none());
        plan.losses.push(QueueLoss {
            queue,
            extent,
            messages,
            unless_started: Vec::new(),
        });
    }
    if consumers > 0 {
        plan.harm.count("consumers", Some(consumers));
        let text = format!("This cancels {}.", counted(consumers, "consumer"));
        plan.say(Level::Harm, text);
    }
}

/// Names the messages that a purge leaves in a queue.
fn name_kept(plan: &mut Plan, queue: &QueueInfo, counts: &QueueCounts<'_>) {
    // A purge of a delay queue also takes its stuck messages.
    let stuck = queue.delayed_exchange().map_or(counts.stuck, |_| 0);
    let name = &queue.name;
    if stuck > 0 {
        plan.kept.push(format!(
            "The queue {name} keeps {}, because a purge takes none. Replay or delete them with the \
             message tools.",
            counted(stuck, "stuck dead letter")
        ));
    }
    if let unacked @ 1.. = counts.view.depth.unacked {
        let messages = counted(unacked, "unacknowledged message");
        plan.kept
            .push(format!("The queue {name} keeps {messages}."));
    }
}
