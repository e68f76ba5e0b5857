//! `leveret restore --queue`: brings one queue of a backup into a broker that is in use.

use std::cell::RefCell;
use std::ops::Range;

use leveret_ctl::protocol::{Failure, Output, Request, VERSION};
use leveret_queue::tracking_in;
use leveret_topology::{ChangeBinding, Command, DeclareQueue, Destination, setting};

use super::input::{Contents, Input};
use super::send::{Target, send_messages, with_retries};
use super::{Client, Options, Progress, with_note};
use crate::format::Note;
use crate::protocol::{
    Done, IfUnfinished, QueueName, QueueRestoreId, QueueStep, Step, Totals, malformed,
};

/// The declare of the only queue with this name.
pub(super) fn find(
    input: &Input,
    contents: &Contents,
    name: &str,
) -> Result<DeclareQueue, Failure> {
    let declares = |command: &&Command| {
        command
            .declared_queue()
            .is_some_and(|(_, queue)| queue.as_str() == name)
    };
    let found = Vec::from_iter(contents.early.iter().filter(declares));
    Err(input.invalid(match found[..] {
        [Command::DeclareQueue(declare)] => return Ok(declare.clone()),
        [] => format!("has no queue {name:?}. --list shows its queues"),
        [Command::DeclareQueue(_), ..] => {
            format!("has a queue {name:?} in several virtual hosts. Choose one with --vhost")
        }
        _ => format!("has {name:?} as a part of an exchange. Restore its virtual host"),
    }))
}

struct Restore {
    client: Client,
    id: QueueRestoreId,
    is_stream: bool,
    /// The encoded notes that have stored offsets.
    offsets: RefCell<Vec<Vec<u8>>>,
}

pub(super) fn run(
    options: &Options<'_>,
    mut client: Client,
    input: &Input,
    mut contents: Contents,
    name: &str,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let declare = find(input, &contents, name)?;
    let id = QueueRestoreId {
        backup: contents.start.id.clone(),
        vhost: declare.vhost.to_string(),
        source: name.to_owned(),
        target: options
            .matches
            .get_one::<String>("as")
            .map_or(name, String::as_str)
            .to_owned(),
    };
    let (mut totals, mut is_paused) = (Totals::default(), false);
    for (queue, its_totals) in contents.queues.iter_mut().zip(&contents.totals) {
        queue.take_if(|queue| queue.vhost != id.vhost || queue.name != name);
        if let Some(queue) = queue {
            (totals, is_paused) = (*its_totals, queue.paused);
        }
    }
    client.check_version()?;
    let is_stream = declare.arguments.text(setting::QUEUE_TYPE.argument) == Some("stream");
    let (restore, mut has_begun) = (
        Restore {
            client,
            id,
            is_stream,
            offsets: RefCell::default(),
        },
        false,
    );
    let filled = with_retries(progress, |progress| {
        let begin = QueueStep::Begin {
            declare: Box::new(Command::DeclareQueue(declare.clone())),
            is_paused,
            totals,
            appends: options.matches.get_flag("append"),
            allows_drops: options.matches.get_flag("allow-drops"),
            if_unfinished: if has_begun || options.matches.get_flag("resume") {
                IfUnfinished::Resume
            } else if options.matches.get_flag("start-over") {
                IfUnfinished::StartOver
            } else {
                IfUnfinished::Check
            },
        };
        let mut begun = restore.call(begin, &[])?;
        let done = begun.counts.pop().ok_or_else(|| malformed(()))?;
        has_begun = true;
        let skip = contents
            .queues
            .iter()
            .map(|queue| queue.as_ref().map_or(0, |_| done));
        restore.offsets.take();
        send_messages(input, &contents, &restore, skip.collect(), progress)?;
        for note in restore.offsets.take() {
            for remark in restore.call(QueueStep::CheckOffsets, &note)?.remarks {
                progress.line(&remark);
            }
        }
        Ok(())
    });
    filled.map_err(|failure| if has_begun { with_note(
        failure,
        "The restore is unfinished. Run the same command again to resume it, but without --start-over.",
    ) } else { failure })?;
    restore.finish(&contents, progress)
}

impl Restore {
    fn call(&self, step: QueueStep, data: &[u8]) -> Result<Done, Failure> {
        self.client
            .call(&Step::RestoreQueue(self.id.clone(), step), data)
    }

    /// The names of the stream protocol's publishers that are connected to the target.
    fn publishers(&self) -> Result<Vec<String>, Failure> {
        if !self.is_stream {
            return Ok(Vec::new());
        }
        let request = Request {
            v: VERSION,
            verb: "list_stream_publishers".to_owned(),
            args: vec!["stream".to_owned(), "reference".to_owned()],
            options: [("vhost".to_owned(), self.id.vhost.clone())].into(),
        };
        let (_, Output::Rows { rows, .. }) =
            self.client.remote.call(request, self.client.timeout)?
        else {
            return Err(malformed(()));
        };
        let names = rows.iter().filter_map(|row| match &row[..] {
            [stream, name] if *stream == self.id.target => name.as_str().map(str::to_owned),
            _ => None,
        });
        Ok(names.collect())
    }

    /// A copy under another name gets no bindings, because it would collect live messages.
    fn bindings(&self, contents: &Contents) -> Vec<ChangeBinding> {
        let QueueRestoreId {
            vhost,
            source,
            target,
            ..
        } = &self.id;
        let queue = Destination::Queue(source.as_str().into());
        let bindings = contents.early.iter().filter_map(|command| match command {
            Command::Bind(bind) if bind.vhost.as_str() == vhost && bind.destination == queue => {
                Some(bind.clone())
            }
            _ => None,
        });
        bindings.filter(|_| source == target).collect()
    }

    fn finish(&self, contents: &Contents, progress: &mut Progress) -> Result<(), Failure> {
        let finished = with_retries(progress, |_| {
            self.call(QueueStep::Finish(self.bindings(contents)), &[])
        });
        let note = "All messages were sent. To finish, run the command again without --append.";
        for exchange in finished
            .map_err(|failure| with_note(failure, note))?
            .missing_exchanges
        {
            progress.line(&format!(
                "The queue is not bound to exchange {exchange:?}, which the target lacks."
            ));
        }
        let (messages, QueueRestoreId { vhost, target, .. }) = (contents.messages(), &self.id);
        progress.line(&format!(
            "Restored {messages} messages into queue {target:?} of vhost {vhost:?}."
        ));
        Ok(())
    }
}

impl Target for Restore {
    fn stage(&self, token: Option<String>, data: &[u8]) -> Result<Done, Failure> {
        self.call(QueueStep::Stage { token }, data)
    }

    fn write(
        &self,
        token: Option<String>,
        _: Vec<QueueName>,
        overhead_from: Vec<Option<u64>>,
        messages: Range<u64>,
        data: &[u8],
    ) -> Result<Done, Failure> {
        self.call(
            QueueStep::Write {
                token,
                messages,
                overhead_from,
            },
            data,
        )
    }

    fn note(&self, _: QueueName, data: &[u8]) -> Result<Done, Failure> {
        let publishers = self.publishers()?;
        self.call(QueueStep::Note { publishers }, data)
    }

    fn observe(&self, note: &Note) {
        if let Note::Rates(piece) = note
            && tracking_in(piece).is_some_and(|(tracking, _)| !tracking.offsets.is_empty())
        {
            self.offsets.borrow_mut().push(note.encode());
        }
    }
}
