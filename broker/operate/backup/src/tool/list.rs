//! `leveret restore --list`: the queues of a backup.

use std::collections::BTreeMap;
use std::io::{self, Write};

use leveret_ctl::format::escaped;
use leveret_ctl::protocol::{Failure, exit};

use super::input::Contents;
use super::send::name_of;
use crate::protocol::Totals;

pub(super) fn print(contents: &Contents) -> Result<(), Failure> {
    let declared = contents
        .early
        .iter()
        .filter_map(|command| command.declared_queue());
    let empty = declared.map(|(vhost, name)| {
        (
            (vhost.to_string(), name.to_string()),
            (Totals::default(), false),
        )
    });
    let mut queues = BTreeMap::from_iter(empty);
    for (queue, totals) in contents.queues.iter().zip(&contents.totals) {
        queues.extend(
            queue
                .iter()
                .map(|queue| (name_of(queue), (*totals, queue.paused))),
        );
    }
    let mut text = "vhost\tname\tmessages\tmessage_bytes\tdead_letters\tpaused\n".to_owned();
    text.extend(
        queues
            .into_iter()
            .map(|((vhost, name), (totals, is_paused))| {
                let Totals {
                    messages,
                    body_bytes,
                    dead_letters,
                    ..
                } = totals;
                let (vhost, name) = (escaped(&vhost), escaped(&name));
                format!("{vhost}\t{name}\t{messages}\t{body_bytes}\t{dead_letters}\t{is_paused}\n")
            }),
    );
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::new(
            exit::CANNOT_CREATE,
            format!("cannot write the list: {error}"),
        )),
        _ => Ok(()),
    }
}
