//! Opens the data directory, and recovers the bottom row of parts and the local queue groups.

use std::sync::Arc;

use leveret_body_store::{BodyStore, Tenants};
use leveret_bytes::GroupId;
use leveret_cluster::version::{NEWEST, OLDEST_SERVED};
use leveret_cluster::{LogStore, LogStoreConfig, METADATA_GROUP, OpenError, Recovered};
use leveret_config::Config;
use leveret_queue::entry::{MemoryGauge, Overflowed};
use leveret_queue::{BoundLog, Effects, Machine};
use leveret_storage::disk::Disk;
use tokio::sync::Notify;

use crate::base::alarms::Blocker;
use crate::base::clock::Clock;
use crate::base::event_backlog::Events;
use crate::base::long_work::LongWork;
use crate::base::scaling;
use crate::base::topology::log::{Metadata, Replayed};
use crate::base::topology::{SharedTopology, settings};
use crate::maintenance::transient;
use crate::queues::local::QueueGroup;
use crate::recovery::journal_replay::Recovery;
use crate::recovery::local_damage::ledger::has_losses;
use crate::replicas::mode::Mode;
use crate::{Alarms, Base, StartError, StartReport, Stop, default_name};

/// The recovered content of a data directory.
pub(super) struct Opened {
    pub base: Arc<Base>,
    pub mode: Arc<Mode>,
    pub groups: Vec<Arc<QueueGroup>>,
    pub report: StartReport,
    pub recovered: Recovered,
    /// Dead letters that the start has to enqueue again.
    pub overflowed: Vec<Overflowed>,
}

pub(super) fn open(
    config: Config,
    memory_bytes: u64,
    disk: &Arc<dyn Disk>,
    clustered: bool,
) -> Result<Opened, StartError> {
    crate::base::data_dir::restrict_folders(&config.node.data_dir);
    let clock = Clock::default();
    let stop = Arc::new(Stop::default());
    let on_failure = Arc::clone(&stop);
    let mut recovery = Recovery::new(Arc::clone(disk), &config.node.data_dir);
    let store_config = LogStoreConfig {
        dir: config.node.data_dir.clone(),
        segment_size_bytes: u32::try_from(config.journal.segment_size_bytes).unwrap_or(u32::MAX),
        sync_interval_ms: config.journal.sync_interval_ms,
    };
    let store_mode = leveret_cluster::Mode {
        clustered,
        manual: false,
    };
    let (store, recovered) = LogStore::open_as(
        &store_config,
        store_mode,
        Arc::clone(disk),
        &mut recovery,
        Box::new(move |failure| on_failure.request(&failure.to_string())),
    )?;
    let Recovery {
        metadata,
        mut machines,
        missing,
        overflowed,
        ..
    } = recovery;
    if let Some(&group) = missing.first() {
        let source = "the file is missing. Run `leveret check DIR` on the data directory".into();
        return Err(OpenError::Restore { group, source }.into());
    }
    let Replayed {
        mut topology,
        next_index,
    } = metadata;
    let fresh = next_index == 0;
    let keeps_transient = !clustered
        && transient::restore(&config, &store, recovered.report.clean, &mut machines)
            .map_err(OpenError::from)?;
    if !keeps_transient {
        let outcome = topology.drop_transient();
        for change in outcome.queues_changed {
            let queue = &change.after;
            if let Some(machine) = machines.get_mut(&queue.group) {
                machine.update(queue.id, settings(queue, NEWEST), 0);
            }
        }
        for queue in outcome.queues_deleted {
            if let Some(machine) = machines.get_mut(&queue.group) {
                machine.remove(queue.id, &leveret_queue::NoStore);
            }
        }
    }
    if store.data_version() < NEWEST {
        // The replay has not known the data version.
        for queue in topology.queues() {
            if let Some(machine) = machines.get_mut(&queue.group) {
                machine.update(queue.id, settings(queue, store.data_version()), 0);
            }
        }
    }
    let on_failure = Arc::clone(&stop);
    let bodies = BodyStore::new(
        Arc::clone(store.journal()),
        Arc::clone(store.pager()),
        Arc::new(MemoryGauge::default()),
        config.resources.memory_budget(memory_bytes),
        Box::new(move |reason| on_failure.request(reason)),
    );
    let limits = config.queues.dead_letters;
    let bodies = Arc::new(bodies.with_dead_letter_limits(leveret_queue::UnderWay::new(
        limits.queue_messages as usize,
        limits.queue_bytes,
        limits.node_bytes,
    )));
    Tenants::of(&bodies).load(&topology);
    crate::metadata::dispatch::load(bodies.dispatch(), &topology);
    let is_empty = fresh && !recovered.has_raft(METADATA_GROUP);
    let host = (clock.clone(), Arc::clone(disk));
    let queue_time = crate::QueueTime::open(&config, host, Arc::clone(&bodies), is_empty);
    if !clustered {
        queue_time.agree(&[], true, 1);
        queue_time.save_estimate();
    }
    if scaling::relieves_journal_writer(&config) {
        store.journal().checksum_in_callers();
        store.pager().checksum_in_callers();
    }
    // Stored queues stay in their groups, however many those are.
    let highest = machines.keys().next_back().copied().unwrap_or(GroupId(0));
    let count = scaling::local_groups(&config).max(highest.0);
    let now_ms = clock.now_ms();
    let mut messages = 0;
    let tracing = Arc::new(leveret_trace::Tracing::default());
    let mut groups = Vec::with_capacity(count as usize);
    // A repair may have given up the record that raised a delivery bound.
    let doubts_bounds = !clustered && has_losses(disk, &config.node.data_dir);
    for id in (1..=count).map(GroupId) {
        let mut machine = machines.remove(&id).unwrap_or_else(|| Machine::new(id));
        let mut log = store.group_log(id, &recovered);
        // Messages that expired while the node was down leave work in `effects`. It runs once
        // the node is constructed.
        let mut effects = Effects::default();
        if doubts_bounds {
            machine.withdraw_bounds(&mut effects);
            for entry in BoundLog::of(&mut effects).entries.drain(..) {
                let journal = store.journal();
                // A failure of the journal stops the node before it serves.
                let _ = log
                    .append(entry.finish(None).to_bytes(), true)
                    .and_then(|_| journal.wait_durable(journal.end()));
            }
        }
        machine.finish_replay(recovered.report.clean, now_ms, &*bodies, &mut effects);
        messages += machine.queues().map(|q| q.depth().ready).sum::<u64>();
        groups.push(Arc::new(
            QueueGroup::new(
                machine,
                id,
                log,
                Arc::clone(&bodies),
                effects,
                Arc::clone(&tracing),
            )
            .with_ordered_dead_letters(),
        ));
    }
    if let Some((id, _)) = machines.first() {
        return Err(StartError::Group(String::new(), *id));
    }
    let metadata = Metadata::new(store.group_log(METADATA_GROUP, &recovered), next_index);
    let name = config.node.name.clone().unwrap_or_else(default_name);
    let store = Arc::new(store);
    let alarms = Arc::new(Alarms::new(&config.resources, memory_bytes));
    let disk_bytes = store.journal().space().ok().map(|space| space.total_bytes);
    alarms.limits().disk = crate::base::resources::disk_limit::initial(&config, disk_bytes);
    let events = Arc::new(Events::new(&name, &config, &topology));
    let (connections, readiness) = (Arc::default(), Arc::default());
    let mode = Mode::new(&store);
    let peers = Arc::<Mode>::downgrade(&mode);
    let config = Arc::new(config);
    let base = Arc::new(Base {
        long_work: LongWork::new(crate::base::scaling::worker_threads(&config)),
        addresses: Default::default(),
        inter_node_addresses: Default::default(),
        audit: leveret_audit::Trail::open(&name, &config.node.data_dir),
        blocker: Blocker::new(&name, &alarms, &connections, &events, &readiness, peers),
        topology: SharedTopology::new(metadata, topology),
        counters: Default::default(),
        exchange_flows: Default::default(),
        has_seen_rabbitmq_43_queue: Default::default(),
        logins: Default::default(),
        refusal_log: Arc::default(),
        serving_state: Default::default(),
        scheduler: Arc::default(),
        timer: Notify::new(),
        call_views: crate::base::call_views::CallViews::new(clock.clone(), store.mode().clustered),
        current_config: crate::base::current_config::CurrentConfig::new(&config),
        config,
        name,
        clock,
        queue_time,
        store,
        bodies,
        connections,
        alarms,
        events,
        readiness,
        tracing,
        stop,
    });
    base.bodies.index().attach(&base.store);
    base.tracing.sync_firehose(&base.topology.read());
    base.call_views.follow(&base.topology.read());
    let version = base.store.data_version();
    let report = StartReport {
        recovery: recovered.report.clone(),
        queues: base.topology().queues().count(),
        messages,
        fresh,
        keeps_transient,
        migrates_from: (version < OLDEST_SERVED && !is_empty).then_some(version),
    };
    Ok(Opened {
        base,
        mode,
        groups,
        report,
        recovered,
        overflowed,
    })
}
