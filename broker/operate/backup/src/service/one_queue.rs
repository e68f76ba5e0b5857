//! Restores one queue while the broker serves its clients.
//!
//! Nothing is held, so the queue's length says nothing about the progress. A task in the metadata
//! counts the restored messages, and the queue recognises a repeated batch by its receipts.

use std::ops::Range;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_ctl::protocol::{Failure, exit};
use leveret_node::backup::check_not_held;
use leveret_node::{Node, QueueCensus};
use leveret_queue::Receipt;
use leveret_topology::{
    ChangeBinding, ChangeTask, Command, Overflow, QueueInfo, QueueType, belongs_to_exchange,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::batch::Append;
use super::queue_rules::{Balance, exceeds_limit, isolate_copy};
use super::{notes, refused, target, temporary};
use crate::protocol::{Done, IfUnfinished, QueueRestoreId, QueueStep, Totals, malformed};

/// The start of the name of a restore's task.
const TASK_PREFIX: &str = "restore ";

/// The value of a restore's task.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Progress {
    /// The id of the target, or `None` while the restore creates it.
    queue: Option<QueueId>,
    /// The restore has created the target.
    is_new: bool,
    had_messages: bool,
    /// The target's totals before the restore.
    #[serde(default)]
    balance: Balance,
    /// The number of restored messages. The queue may have one batch more.
    done: u64,
    /// The queue time at which the restore began.
    began_ms: u64,
}

/// A restore's task as it was read.
struct Stored {
    id: u64,
    revision: u64,
    progress: Progress,
}

struct Restore<'a> {
    node: &'a Node,
    id: &'a QueueRestoreId,
    task_name: String,
}

pub(super) fn run(
    node: &Node,
    id: &QueueRestoreId,
    step: QueueStep,
    data: Vec<u8>,
) -> Result<Done, Failure> {
    node.metadata()
        .await_current_metadata()
        .map_err(temporary)?;
    check_not_held(&node.topology(), &id.vhost).map_err(|refusal| refused(refusal.text))?;
    let task_name = format!(
        "{TASK_PREFIX}{}",
        json!([id.backup, id.vhost, id.source, id.target])
    );
    let (restore, mut done) = (
        Restore {
            node,
            id,
            task_name,
        },
        Done::default(),
    );
    match step {
        QueueStep::Begin {
            declare,
            is_paused,
            totals,
            appends,
            allows_drops,
            if_unfinished,
        } => {
            target::check_message_size(node, totals.body_bytes_max)?;
            forget_abandoned(node)?;
            match (restore.current(), if_unfinished) {
                (Err(_), _) | (_, IfUnfinished::StartOver) => {
                    let must_fit = (!allows_drops).then_some(totals);
                    restore.begin(*declare, is_paused, must_fit, appends)?
                }
                (Ok((stored, queue)), IfUnfinished::Check) => {
                    restore.check_not_purged(&queue, stored.progress)?
                }
                (Ok(_), IfUnfinished::Resume) => {}
            }
            done.counts = vec![restore.current()?.0.progress.done];
        }
        QueueStep::Stage { token } => done.token = Some(target::stage(node, token, &data)?),
        QueueStep::Write {
            token,
            messages,
            overhead_from,
        } => restore.write(token, messages, &overhead_from, data)?,
        QueueStep::Note { publishers } => {
            let (stored, queue) = restore.current()?;
            if stored.progress.is_new {
                notes::restore(node, &queue, &data)?;
            } else if queue.kind == QueueType::Stream {
                let had_messages = stored.progress.had_messages;
                done.remarks =
                    notes::merge_tracking(node, &queue, &data, &publishers, had_messages)?;
            }
        }
        QueueStep::CheckOffsets => {
            let (stored, queue) = restore.current()?;
            if queue.kind == QueueType::Stream
                && restore.has_got_other_messages(&queue, stored.progress)?
            {
                done.remarks = notes::withdraw_offsets(node, &queue, &data)?;
            }
        }
        QueueStep::Finish(bindings) => done.missing_exchanges = restore.finish(bindings)?,
    }
    target::await_durable(node)?;
    Ok(done)
}

fn change_task(
    node: &Node,
    name: &str,
    revision: u64,
    progress: Option<Progress>,
) -> Result<(), Failure> {
    let (name, value) = (name.to_owned(), progress.map(|progress| json!(progress)));
    let changed = node
        .metadata()
        .submit_and_wait(&Command::ChangeTask(ChangeTask {
            name,
            revision,
            value,
        }));
    changed
        .map(drop)
        .map_err(|refusal| target::failure("the queue", &refusal))
}

/// Ends the unfinished restores whose targets have been deleted, or whose receipts may have expired.
fn forget_abandoned(node: &Node) -> Result<(), Failure> {
    let now_ms = node.queue_time().now_ms();
    let topology = node.topology();
    let abandoned = Vec::from_iter(topology.tasks().filter_map(|task| {
        task.name.strip_prefix(TASK_PREFIX)?;
        let progress = Progress::deserialize(task.value).ok()?;
        let is_deleted = progress
            .queue
            .is_some_and(|id| topology.queue_by_id(id).is_none());
        let is_expired = now_ms.saturating_sub(progress.began_ms) >= Receipt::KEPT_MS;
        (is_deleted || is_expired).then(|| (task.name.to_owned(), task.revision))
    }));
    drop(topology);
    abandoned
        .iter()
        .try_for_each(|(name, revision)| change_task(node, name, *revision, None))
}

impl Restore<'_> {
    fn stored(&self) -> Option<Stored> {
        let topology = self.node.topology();
        let task = topology.task(&self.task_name)?;
        let progress = Progress::deserialize(task.value).ok()?;
        Some(Stored {
            id: task.id,
            revision: task.revision,
            progress,
        })
    }

    fn save(&self, revision: u64, progress: Option<Progress>) -> Result<(), Failure> {
        change_task(self.node, &self.task_name, revision, progress)
    }

    fn queue(&self) -> Option<Arc<QueueInfo>> {
        self.node
            .topology()
            .queue(&self.id.vhost, &self.id.target)
            .cloned()
    }

    fn deleted(&self) -> Failure {
        refused(format!(
            "queue {:?} was deleted during the restore",
            self.id.target
        ))
    }

    /// The task and the target of a restore that has begun.
    fn current(&self) -> Result<(Stored, Arc<QueueInfo>), Failure> {
        let stored = self
            .stored()
            .ok_or_else(|| refused("another command has finished this restore"))?;
        let queue = self
            .queue()
            .filter(|queue| Some(queue.id) == stored.progress.queue);
        Ok((stored, queue.ok_or_else(|| self.deleted())?))
    }

    /// Refuses to skip restored messages that may have been purged.
    fn check_not_purged(&self, queue: &QueueInfo, progress: Progress) -> Result<(), Failure> {
        let (census, resource) = (
            QueueCensus::take(self.node.queue_reports()),
            queue.resource(),
        );
        let counts = census
            .of(queue)
            .ok_or_else(|| temporary(format!("{resource} has no leader")))?;
        match Balance::of(&counts).missing_since(progress.balance, progress.done) {
            0 => Ok(()),
            missing => Err(refused(format!(
                "an earlier restore into {resource} is unfinished, and {missing} messages may have \
                 left that queue without being consumed. If it was purged, add --start-over. To \
                 send only the remaining messages, add --resume"
            ))),
        }
    }

    /// Whether a stream that was empty has got more messages than the restore has sent.
    fn has_got_other_messages(
        &self,
        stream: &QueueInfo,
        progress: Progress,
    ) -> Result<bool, Failure> {
        let census = QueueCensus::take(self.node.queue_reports());
        let counts = census
            .of(stream)
            .ok_or_else(|| temporary(format!("{} has no leader", stream.resource())))?;
        // A failure can set the counters back, and retention lowers the length.
        let arrived = Balance::of(&counts).arrived_since(progress.balance);
        Ok(!progress.had_messages && arrived.max(counts.all) > progress.done)
    }

    /// Checks or creates the target, and stores it in the task. Its length limit has to leave space
    /// for `must_fit`.
    fn begin(
        &self,
        declare: Command,
        is_paused: bool,
        must_fit: Option<Totals>,
        appends: bool,
    ) -> Result<(), Failure> {
        let (earlier, existing) = (self.stored(), self.queue());
        let mut revision = earlier.as_ref().map_or(0, |stored| stored.revision);
        // An earlier attempt may have created the queue.
        let is_new = earlier.is_some_and(|stored| stored.progress.is_new) || existing.is_none();
        let mut progress = Progress {
            queue: None,
            is_new,
            had_messages: false,
            balance: Balance::default(),
            done: 0,
            began_ms: self.node.queue_time().now_ms(),
        };
        if let Some(queue) = existing {
            (progress.had_messages, progress.balance) =
                self.check_existing(&queue, must_fit, appends)?;
            if self.current().is_ok() {
                // The queue would drop messages with the receipts of the earlier task.
                self.save(std::mem::take(&mut revision), None)?;
            }
        } else {
            self.save(revision, Some(progress))?;
            revision += 1;
            self.create(declare, must_fit).inspect_err(|failure| {
                if failure.code != exit::TEMPORARY {
                    // The refusal is the error to report.
                    let _ = self.save(revision, None);
                }
            })?;
        }
        let queue = self.queue().ok_or_else(|| self.deleted())?;
        if is_new && is_paused {
            target::pause(self.node, &queue)?;
        }
        progress.queue = Some(queue.id);
        self.save(revision, Some(progress))
    }

    fn create(&self, declare: Command, must_fit: Option<Totals>) -> Result<(), Failure> {
        let (
            QueueRestoreId {
                vhost,
                source,
                target: name,
                ..
            },
            Command::DeclareQueue(mut declare),
        ) = (self.id, declare)
        else {
            return Err(malformed(()));
        };
        if name.len() > usize::from(u8::MAX) {
            return Err(refused("the name of a queue has at most 255 bytes"));
        }
        (declare.vhost, declare.name) = (vhost.as_str().into(), name.as_str().into());
        declare.server_named &= source == name;
        target::adapt(self.node, &mut declare);
        let topology = self.node.topology();
        let Some(vhost) = topology.vhost(vhost) else {
            return Err(refused(format!(
                "the target has no vhost {vhost:?}. Create it with `leveret ctl add_vhost`"
            )));
        };
        if source != name {
            isolate_copy(vhost, &mut declare);
        }
        let settings = vhost.declared_settings(&declare);
        if let Some(totals) = must_fit
            && settings.overflow == Overflow::DropHead
            && exceeds_limit(&settings, totals.messages, totals.body_bytes)
        {
            return Err(refused(format!(
                "queue {name:?} would drop some of the backup's messages for its length limit. \
                 Restore it with --as, under a name that no policy limits, or add --allow-drops"
            )));
        }
        drop(topology);
        target::apply(self.node, &Command::DeclareQueue(declare))
    }

    /// Checks that a queue may take the messages. Returns whether it has any, and its totals.
    fn check_existing(
        &self,
        queue: &QueueInfo,
        must_fit: Option<Totals>,
        appends: bool,
    ) -> Result<(bool, Balance), Failure> {
        let resource = queue.resource();
        if queue.is_exclusive() || belongs_to_exchange(&queue.name) {
            return Err(refused(format!(
                "{resource} belongs to a connection or an exchange. Choose another queue with --as"
            )));
        }
        let census = QueueCensus::take(self.node.queue_reports());
        let counts = census
            .of(queue)
            .ok_or_else(|| temporary(format!("{resource} has no leader")))?;
        if counts.all > 0 && !appends {
            return Err(refused(format!(
                "{resource} is not empty: it has {} messages. Add --append to put the backup's \
                 messages behind them, or choose another queue with --as",
                counts.all
            )));
        }
        let (depth, settings) = (counts.view.depth, &queue.settings);
        let overflows = must_fit.is_some_and(|totals| {
            exceeds_limit(
                settings,
                depth.ready.saturating_add(totals.messages),
                depth.ready_bytes.saturating_add(totals.body_bytes),
            )
        });
        // An empty queue that refuses publishes keeps all restored messages.
        let keeps_all = counts.all == 0 && settings.overflow != Overflow::DropHead;
        if overflows && !keeps_all {
            return Err(refused(format!(
                "the backup's messages would fill {resource} beyond its length limit. Raise that \
                 limit, choose another queue with --as, or add --allow-drops"
            )));
        }
        Ok((counts.all > 0, Balance::of(&counts)))
    }

    fn write(
        &self,
        token: Option<String>,
        messages: Range<u64>,
        overhead_from: &[Option<u64>],
        data: Vec<u8>,
    ) -> Result<(), Failure> {
        let (
            Stored {
                id,
                revision,
                mut progress,
            },
            queue,
        ) = self.current()?;
        if messages.start > progress.done {
            return Err(refused("another command has replaced this restore"));
        }
        if let Some(reason) = self.node.backup().vhost_block(&queue) {
            return Err(temporary(reason));
        }
        self.node.backup().keep_in_use(&queue).map_err(temporary)?;
        let append = Append {
            task: id,
            had_messages: progress.had_messages,
        };
        target::write(
            self.node,
            token,
            &[queue],
            overhead_from,
            data,
            &[Some(append)],
            Some(&self.id.source),
        )?;
        progress.done = progress.done.max(messages.end);
        self.save(revision, Some(progress))
    }

    /// Returns the exchanges of the bindings that it has left out.
    fn finish(&self, bindings: Vec<ChangeBinding>) -> Result<Vec<String>, Failure> {
        let mut missing = Vec::new();
        if self.stored().is_none() {
            return Ok(missing);
        }
        let (stored, queue) = self.current()?;
        notes::skip_lost_offsets(self.node, &[queue])?;
        for binding in bindings.into_iter().filter(|_| stored.progress.is_new) {
            let exists = self
                .node
                .topology()
                .exchange(&binding.vhost, &binding.source)
                .is_some();
            if exists {
                target::apply(self.node, &Command::Bind(binding))?
            } else {
                missing.push(binding.source.to_string())
            }
        }
        missing.dedup();
        self.save(stored.revision, None).map(|()| missing)
    }
}
