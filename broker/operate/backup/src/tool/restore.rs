//! `leveret restore`: sends a verified backup to a node, and skips what is already there.

use std::ops::Range;

use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::Command;

use super::input::{Contents, Input};
use super::send::{BATCH_QUEUES, Target, name_of, send_messages, with_retries};
use super::{Client, Options, Progress, conflicts, limits, links, list, one_queue, with_note};
use crate::format::QueueRecord;
use crate::protocol::{Begin, Done, Existing, QueueName, RestoreId, RestoreStep, Step};

/// Definitions per request.
const DEFINITIONS_MAX: usize = 256;

pub(super) fn run(options: &Options<'_>, progress: &mut Progress) -> Result<(), Failure> {
    let mut input = Input::open(options)?;
    let queue = options.matches.get_one::<String>("queue");
    if options.matches.get_flag("list") {
        let contents = input.scan(options.vhost.clone(), &mut Progress::new(true))?;
        return list::print(&contents);
    }
    if options.matches.get_flag("verify") {
        let contents = input.scan(options.vhost.clone(), progress)?;
        if let Some(name) = queue {
            one_queue::find(&input, &contents, name)?;
        }
        let (summary, cluster) = (contents.summary(), &contents.start.cluster);
        progress.line(&format!("The backup of {cluster:?} is intact: {summary}."));
        return Ok(());
    }
    let mut client = Client::new(options)?;
    let unchanged = |failure| with_note(failure, "Nothing was changed.");
    input.make_seekable().map_err(unchanged)?;
    let scanned = input.scan(options.vhost.clone(), progress);
    let mut contents = scanned.map_err(unchanged)?;
    if let Some(name) = queue {
        return one_queue::run(options, client, &input, contents, name, progress);
    }
    let allows_drops = options.matches.get_flag("allow-drops");
    if !allows_drops {
        limits::check(&contents, &Existing::default()).map_err(unchanged)?;
    }
    let has_pauses = links::decide(options, &mut contents.late, progress).map_err(unchanged)?;
    if has_pauses || contents.has_states {
        client.check_version().map_err(unchanged)?;
    }
    let id = RestoreId {
        backup: contents.start.id.clone(),
        vhost: contents.vhost.clone(),
    };
    let body_bytes_max = contents
        .totals
        .iter()
        .map(|totals| totals.body_bytes_max)
        .max()
        .unwrap_or(0);
    let vhosts = contents.early.iter().filter_map(|command| match command {
        Command::PutVhost(put) => Some(put.name.to_string()),
        _ => None,
    });
    let request = Begin {
        body_bytes_max,
        vhosts: vhosts.collect(),
        source: contents.start.source.clone(),
        is_compared: false,
        is_partial: options.vhost.is_some(),
    };
    let mut begin = |is_compared| {
        let step = RestoreStep::Begin(Begin {
            is_compared,
            ..request.clone()
        });
        client.start(&Step::Restore(id.clone(), step))
    };
    let mut begun = begin(false)?;
    if let Some(existing) = begun.existing.take() {
        let differences = conflicts::check(&contents, &existing).map_err(unchanged)?;
        if !allows_drops {
            limits::check(&contents, &existing).map_err(unchanged)?;
        }
        begun = begin(true)?;
        for difference in differences {
            progress.error(&format!(
                "Warning: the existing declaration stays, and the backup's differs: {}.",
                leveret_ctl::format::escaped(&difference)
            ));
        }
    }
    let is_filled = begun.is_filled;
    let restore = Restore {
        client,
        id,
        input,
        contents,
    };
    restore.complete(is_filled, progress).map_err(|failure| {
        let note = "The restore is unfinished, and its virtual hosts refuse clients. Run the same \
            command again to resume it.";
        with_note(failure, note)
    })?;
    progress.line(&format!("Restored {}.", restore.contents.summary()));
    Ok(())
}

/// A restore that the node has accepted.
struct Restore {
    client: Client,
    id: RestoreId,
    input: Input,
    contents: Contents,
}

impl Restore {
    fn call(&self, step: RestoreStep, data: &[u8]) -> Result<Done, Failure> {
        self.client
            .call(&Step::Restore(self.id.clone(), step), data)
    }

    fn complete(&self, is_filled: bool, progress: &mut Progress) -> Result<(), Failure> {
        if !is_filled {
            with_retries(progress, |progress| self.fill(progress))?;
        }
        let finish = RestoreStep::Finish(self.contents.late.clone());
        for remark in self.call(finish, &[])?.remarks {
            progress.error(&format!(
                "Warning: {}.",
                leveret_ctl::format::escaped(&remark)
            ));
        }
        Ok(())
    }

    /// Creates the queues and sends the messages that they lack.
    fn fill(&self, progress: &mut Progress) -> Result<(), Failure> {
        // Retained messages can be large, so each command with them is a request of its own.
        let is_small = |command: &Command| match command {
            Command::ChangeSession(session) => !session.client_id.is_empty(),
            _ => true,
        };
        let runs = self
            .contents
            .early
            .chunk_by(|a, b| is_small(a) && is_small(b));
        for commands in runs.flat_map(|run| run.chunks(DEFINITIONS_MAX)) {
            self.call(RestoreStep::Define(commands.to_vec()), &[])?;
        }
        for queue in self.contents.queues.iter().flatten() {
            if queue.paused {
                self.call(RestoreStep::Pause(name_of(queue)), &[])?;
            }
            if let (0, Some(offset @ 1..)) = (queue.messages, queue.next_offset) {
                self.call(RestoreStep::SetOffset(name_of(queue), offset), &[])?;
            }
        }
        let skip = self.count()?.into_iter().map(Option::unwrap_or_default);
        send_messages(&self.input, &self.contents, self, skip.collect(), progress)?;
        let mut counts = self.contents.queues.iter().zip(self.count()?);
        let is_short = |(queue, count): (&Option<QueueRecord>, Option<u64>)| {
            queue
                .as_ref()
                .zip(count)
                .is_some_and(|(queue, count)| count < queue.messages)
        };
        if counts.any(is_short) {
            let text = "queues lost messages during the restore";
            return Err(Failure::new(exit::TEMPORARY, text));
        }
        Ok(())
    }

    /// Returns the number of messages that each queue of the file has on the target. It is `None`
    /// for a merged queue, which recognises the messages that it already has.
    fn count(&self) -> Result<Vec<Option<u64>>, Failure> {
        let mut present = vec![None; self.contents.queues.len()];
        let queues = self.contents.queues.iter().zip(&mut present);
        let queues = queues.filter_map(|(queue, count)| Some((queue.as_ref()?, count)));
        let mut queues: Vec<_> = queues.filter(|(queue, _)| queue.messages > 0).collect();
        for chunk in queues.chunks_mut(BATCH_QUEUES) {
            let names = chunk.iter().map(|(queue, _)| name_of(queue)).collect();
            let Done { counts, merged, .. } = self.call(RestoreStep::Count(names), &[])?;
            for (at, ((queue, present), count)) in chunk.iter_mut().zip(counts).enumerate() {
                if merged.binary_search(&at).is_ok() {
                    continue;
                }
                if count > queue.messages {
                    let QueueRecord { vhost, name, .. } = queue;
                    let text = format!(
                        "queue {name:?} of vhost {vhost:?} has more messages than the backup. Delete it"
                    );
                    return Err(Failure::new(exit::UNAVAILABLE, text));
                }
                **present = Some(count);
            }
        }
        Ok(present)
    }
}

impl Target for Restore {
    fn stage(&self, token: Option<String>, data: &[u8]) -> Result<Done, Failure> {
        self.call(RestoreStep::Stage { token }, data)
    }

    fn write(
        &self,
        token: Option<String>,
        queues: Vec<QueueName>,
        overhead_from: Vec<Option<u64>>,
        _: Range<u64>,
        data: &[u8],
    ) -> Result<Done, Failure> {
        self.call(
            RestoreStep::Write {
                token,
                queues,
                overhead_from,
            },
            data,
        )
    }

    fn note(&self, queue: QueueName, data: &[u8]) -> Result<Done, Failure> {
        self.call(RestoreStep::Note(queue), data)
    }
}
