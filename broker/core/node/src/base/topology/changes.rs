//! Remembers which routes the latest commands have changed, so that a declare does not empty the
//! route cache of every connection.
//!
//! A version that is not recorded here may have changed any route. Virtual hosts are not told
//! apart, which only invalidates more.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use leveret_topology::{Command, Destination, ExchangeInfo, Name, Outcome, Topology};
use rustc_hash::{FxBuildHasher, FxHashSet};

/// The number of versions that are remembered.
const VERSIONS_MAX: usize = 256;
/// The most changes that are recorded for one version.
const CHANGES_MAX: usize = 32;

/// The routes that a command has changed.
#[derive(Debug)]
pub(crate) enum Changed {
    /// The default exchange's route to this queue.
    Queue(Name),
    /// All routes that start at this exchange.
    Exchange(Name),
}

#[derive(Default)]
pub(crate) struct RouteChanges {
    /// The changes of consecutive versions, up to `last_version`.
    recent: VecDeque<Vec<Changed>>,
    last_version: u64,
    /// Short hashes of all names that have been used as an alternate exchange.
    alternates: FxHashSet<u16>,
}

fn short_hash(name: &str) -> u16 {
    (FxBuildHasher.hash_one(name) >> 32) as u16
}

impl RouteChanges {
    pub(super) fn new(topology: &Topology) -> RouteChanges {
        let mut changes = RouteChanges::default();
        for exchange in topology.vhosts().flat_map(|vhost| vhost.exchanges()) {
            changes.note_alternate(&exchange);
        }
        changes
    }

    fn note_alternate(&mut self, exchange: &ExchangeInfo) {
        let name = exchange.alternate_exchange.as_ref();
        self.alternates.extend(name.map(|name| short_hash(name)));
    }

    /// Records the command that has led to `topology` and its `version`.
    pub(super) fn record(
        &mut self,
        version: u64,
        command: &Command,
        outcome: &Outcome,
        topology: &Topology,
    ) {
        for exchange in outcome
            .exchanges_created
            .iter()
            .chain(&outcome.exchanges_changed)
        {
            self.note_alternate(exchange);
        }
        let Some(changes) = self.changes(command, outcome, topology) else {
            return;
        };
        if std::mem::replace(&mut self.last_version, version) + 1 != version {
            self.recent.clear();
        }
        if self.recent.len() == VERSIONS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(changes);
    }

    /// Returns `None` if the command may have changed other routes too, or has made no version.
    fn changes(
        &self,
        command: &Command,
        outcome: &Outcome,
        topology: &Topology,
    ) -> Option<Vec<Changed>> {
        let is_plain = matches!(
            command,
            Command::DeclareQueue(_)
                | Command::DeleteQueue(_)
                | Command::DeclareExchange(_)
                | Command::DeleteExchange(_)
                | Command::Bind(_)
                | Command::Unbind(_)
                | Command::CloseConnection(_)
        );
        let changes_settings =
            !(outcome.queues_changed.is_empty() && outcome.exchanges_changed.is_empty());
        if !is_plain || changes_settings || outcome.access_changed || !outcome.may_change_routes() {
            return None;
        }
        // Routes from other exchanges may pass through an exchange.
        let is_entry_only = |vhost: &Name, name: &Name| {
            let destination = Destination::Exchange(name.clone());
            !self.alternates.contains(&short_hash(name))
                && topology
                    .vhost(vhost)
                    .is_some_and(|vhost| !vhost.has_bindings_to(&destination))
        };
        // Caches are keyed by the client's bytes, which may not have been valid UTF-8.
        let exact =
            |name: &Name| (!name.contains(char::REPLACEMENT_CHARACTER)).then(|| name.clone());
        let default_is_alternate = self.alternates.contains(&short_hash(""));
        let queues = outcome.queues_created.iter().chain(&outcome.queues_deleted);
        let queues = queues.map(|it| {
            exact(&it.name)
                .filter(|_| !default_is_alternate)
                .map(Changed::Queue)
        });
        let exchanges = outcome
            .exchanges_created
            .iter()
            .chain(&outcome.exchanges_deleted);
        let bindings = outcome
            .bindings_created
            .iter()
            .chain(&outcome.bindings_deleted);
        let sources = exchanges
            .map(|it| (&it.vhost, &it.name))
            .chain(bindings.map(|it| (&it.vhost, &it.binding.id.source)))
            .map(|(vhost, name)| {
                exact(name)
                    .filter(|_| is_entry_only(vhost, name))
                    .map(Changed::Exchange)
            });
        let changes: Option<Vec<_>> = queues.chain(sources).take(CHANGES_MAX + 1).collect();
        changes.filter(|changes| changes.len() <= CHANGES_MAX)
    }

    /// The changes after version `from`, at least up to version `to`. Returns `None` if they are
    /// not all known.
    pub(crate) fn between(&self, from: u64, to: u64) -> Option<impl Iterator<Item = &Changed>> {
        let count = usize::try_from(self.last_version.checked_sub(from)?).ok()?;
        let first = self.recent.len().checked_sub(count)?;
        (to <= self.last_version).then(|| self.recent.range(first..).flatten())
    }
}
