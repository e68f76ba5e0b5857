//! Refuses a restore at whose end a queue would drop messages for its length limit.
//!
//! A limit does not count unacknowledged messages, and a restore makes them ready.

use std::collections::BTreeMap;

use leveret_cluster::version::NEWEST;
use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::{Command, Overflow, QueueType, Topology};

use super::input::Contents;
use crate::service::exceeds_limit;

/// The most queues that the refusal names.
const NAMED_MAX: usize = 20;

/// The backup's virtual hosts and policies.
fn policies(contents: &Contents) -> Topology {
    let mut topology = Topology::default();
    let is_wanted =
        |command: &&Command| matches!(command, Command::PutVhost(_) | Command::SetPolicy(_));
    let version = Command::SetClusterVersion(NEWEST);
    let commands = std::iter::once(&version).chain(contents.early.iter().filter(is_wanted));
    for (index, command) in (1..).zip(commands) {
        // The node reports a definition that it refuses.
        let _ = command.apply(&mut topology, index);
    }
    topology
}

pub(super) fn check(contents: &Contents) -> Result<(), Failure> {
    let topology = policies(contents);
    let queues = contents.queues.iter().zip(&contents.totals);
    let totals = BTreeMap::from_iter(queues.filter_map(|(queue, totals)| {
        let queue = queue.as_ref()?;
        Some(((queue.vhost.as_str(), queue.name.as_str()), totals))
    }));
    let overflowing = contents.early.iter().filter_map(|command| {
        let Command::DeclareQueue(declare) = command else {
            return None;
        };
        let (vhost, name) = (declare.vhost.as_str(), declare.name.as_str());
        let (host, totals) = (topology.vhost(vhost)?, totals.get(&(vhost, name))?);
        let settings = host.declared_settings(declare);
        let drops = settings.overflow == Overflow::DropHead
            && settings.dead_letter_exchange.is_none()
            && host.declared_type(declare) != QueueType::Stream
            && exceeds_limit(&settings, totals.messages, totals.body_bytes);
        drops.then(|| format!("\n  queue {name:?} of vhost {vhost:?}"))
    });
    let named = String::from_iter(overflowing.take(NAMED_MAX));
    if named.is_empty() {
        return Ok(());
    }
    let text = format!(
        "these queues would drop their oldest messages, because the unacknowledged ones in the \
         backup put them over their length limits:{named}\nAdd --allow-drops to restore anyway. \
         `--queue NAME --as OTHER` then restores all messages of a queue into a copy without limits."
    );
    Err(Failure::new(exit::UNAVAILABLE, text))
}
