//! Refuses a restore at whose end a queue would drop messages for its length limit.
//!
//! A limit does not count unacknowledged messages, and a restore makes them ready. A merged queue
//! also has its own messages, and keeps its own arguments.

use std::collections::BTreeMap;

use leveret_cluster::version::NEWEST;
use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::{Command, Overflow, QueueType, Topology};

use super::input::Contents;
use crate::protocol::Existing;
use crate::service::exceeds_limit;

/// The most queues that the refusal names.
const NAMED_MAX: usize = 20;

/// The virtual hosts and policies among `definitions`.
fn policies<'a>(definitions: impl Iterator<Item = &'a Command>) -> Topology {
    let mut topology = Topology::default();
    let is_wanted =
        |command: &&Command| matches!(command, Command::PutVhost(_) | Command::SetPolicy(_));
    let version = Command::SetClusterVersion(NEWEST);
    let _ = version.apply(&mut topology, 1);
    for (index, command) in (2..).zip(definitions.filter(is_wanted)) {
        // The node reports a definition that it refuses.
        let _ = command.apply(&mut topology, index);
    }
    topology
}

pub(super) fn check(contents: &Contents, existing: &Existing) -> Result<(), Failure> {
    let definitions = existing.definitions.iter().chain(&contents.early);
    let topology = policies(definitions.clone());
    let queues = contents.queues.iter().zip(&contents.totals);
    let of_backup = queues.filter_map(|(queue, totals)| {
        let queue = queue.as_ref()?;
        Some((&queue.vhost, &queue.name, totals))
    });
    let own = existing
        .totals
        .iter()
        .map(|((vhost, name), totals)| (vhost, name, totals));
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for (vhost, name, totals) in of_backup.chain(own) {
        let (messages, bytes) = sums.entry((vhost.as_str(), name.as_str())).or_default();
        *messages = messages.saturating_add(totals.messages);
        *bytes = bytes.saturating_add(totals.body_bytes);
    }
    let overflowing = definitions.filter_map(|command| {
        let Command::DeclareQueue(declare) = command else {
            return None;
        };
        let (vhost, name) = (declare.vhost.as_str(), declare.name.as_str());
        // The first declare of a queue decides.
        let (messages, bytes) = sums.remove(&(vhost, name))?;
        let host = topology.vhost(vhost)?;
        let settings = host.declared_settings(declare);
        let drops = settings.overflow == Overflow::DropHead
            && settings.dead_letter_exchange.is_none()
            && host.declared_type(declare) != QueueType::Stream
            && exceeds_limit(&settings, messages, bytes);
        drops.then(|| format!("\n  queue {name:?} of vhost {vhost:?}"))
    });
    let named = String::from_iter(overflowing.take(NAMED_MAX));
    if named.is_empty() {
        return Ok(());
    }
    let text = format!(
        "these queues would drop their oldest messages, because the unacknowledged ones in the \
         backup, or those that they already have, put them over their length limits:{named}\nAdd \
         --allow-drops to restore anyway. \
         `--queue NAME --as OTHER` then restores all messages of a queue into a copy without limits."
    );
    Err(Failure::new(exit::UNAVAILABLE, text))
}
