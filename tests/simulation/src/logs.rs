//! Receives the nodes' log events: counts them for the coverage report, and prints them on request.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};

use leveret_bytes::ClusterFeature;
use leveret_cluster::version::NEWEST;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::checks::{ledger, raft};
use crate::kernel::{self, Process};
use crate::trace;
use crate::world::Plan;

/// Characters of a message that name it in the coverage report.
const NAME_CHARS: usize = 80;
/// The name under which the planner's cancellations are counted.
pub(crate) const CANCELLED_MOVE: &str = "recovery: a move is cancelled";

thread_local! {
    /// The node on which each shovel or link last started or stopped, by the fields that name it.
    static MOVER_NODES: RefCell<BTreeMap<String, usize>> = const { RefCell::new(BTreeMap::new()) };
    static MOVER_MOVES_MS: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
    /// The node and the group field of each replica that has received a snapshot.
    static FILLED: RefCell<BTreeSet<(usize, String)>> = const { RefCell::new(BTreeSet::new()) };
    /// The fields of the lines about offsets that a node has dropped.
    static DROPPED_OFFSETS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// How often each node has logged its own disk alarm.
    static DISK_ALARMS: RefCell<BTreeMap<usize, u64>> = const { RefCell::new(BTreeMap::new()) };
    static FIRST_MEMBER_MS: Cell<u64> = const { Cell::new(u64::MAX) };
    /// When a node last raised its data version to the newest one.
    static FINALIZED_MS: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// When the last node got `feature`, or `None` if all had it from the start.
pub(crate) fn feature_since_ms(feature: ClusterFeature, plan: &Plan) -> Option<u64> {
    (!feature.is_in(plan.version)).then(|| FINALIZED_MS.get())
}

fn record_data_version(fields: &str) {
    let version = fields.trim().strip_prefix("version=");
    if version.and_then(|text| text.parse().ok()) == Some(NEWEST) {
        FINALIZED_MS.set(kernel::now_ms());
    }
}

/// When a node first ran as a member of a cluster. A standalone node serves until then, however long
/// ago the operator began the join.
pub(crate) fn first_member_ms() -> u64 {
    FIRST_MEMBER_MS.get()
}

fn record_member_start() {
    FIRST_MEMBER_MS.set(first_member_ms().min(kernel::now_ms()));
    ledger::note_member_start(Process::current().machine);
}

/// How often a node has logged that it has a disk alarm.
pub(crate) fn disk_alarms(node: usize) -> u64 {
    DISK_ALARMS.with_borrow(|alarms| alarms.get(&node).copied().unwrap_or(0))
}

/// Counts a line about the node's own disk alarm, whether or not that blocks publishers.
fn record_disk_alarm(fields: &str) {
    let node = Process::current().machine;
    let blocks = fields.contains("low on disk") && fields.contains(&format!("leveret@n{node}"));
    if blocks || fields.contains(" disk=true") {
        DISK_ALARMS.with_borrow_mut(|alarms| *alarms.entry(node).or_default() += 1);
    }
}

/// Whether a node has dropped an offset of `reference`, because its stream was unavailable.
pub(crate) fn has_dropped_offset(reference: &str) -> bool {
    let field = format!("reference={reference:?}");
    DROPPED_OFFSETS.with_borrow(|lines| lines.iter().any(|fields| fields.contains(&field)))
}

/// The number of replicas that have received at least one snapshot.
pub(crate) fn filled_replicas() -> usize {
    FILLED.with_borrow(BTreeSet::len)
}

fn record_snapshot(fields: &str) {
    let group = fields.split_whitespace().next().unwrap_or_default();
    FILLED.with_borrow_mut(|all| all.insert((Process::current().machine, group.to_owned())));
}

/// The times at which a shovel or link changed its node.
pub(crate) fn mover_moves_ms() -> Vec<u64> {
    MOVER_MOVES_MS.with_borrow(Vec::clone)
}

/// Records a start or a stop. Two nodes run a mover during a partition, so the node that started
/// it last need not be the one that still runs it.
fn record_mover(fields: &str) {
    let node = Process::current().machine;
    let is_name = |field: &&str| !field.starts_with("source=") && !field.starts_with("uri=");
    let name = String::from_iter(fields.split_whitespace().take_while(is_name));
    let before = MOVER_NODES.with_borrow_mut(|nodes| nodes.insert(name, node));
    if before.is_some_and(|before| before != node) {
        MOVER_MOVES_MS.with_borrow_mut(|moves| moves.push(kernel::now_ms()));
    }
}

/// Prints the events up to `printed`. The level `trace` includes openraft's debug events.
pub(crate) fn install(printed: LevelFilter) {
    tracing::subscriber::set_global_default(Logs { printed }).expect("one run for each process");
}

struct Logs {
    printed: LevelFilter,
}

fn is_counted(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("leveret") && *metadata.level() <= Level::INFO
}

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_wanted = if metadata.target().starts_with("leveret") {
            *metadata.level() <= self.printed.max(LevelFilter::INFO)
        } else {
            self.printed == LevelFilter::TRACE && *metadata.level() <= Level::DEBUG
        };
        metadata.is_event() && (is_wanted || metadata.target() == raft::TARGET)
    }

    fn event(&self, event: &Event<'_>) {
        if event.metadata().target() == raft::TARGET
            && let Err(violation) = raft::observe(Process::current().machine, event)
        {
            trace::fail(violation.check, violation.detail);
        }
        if *event.metadata().level() > self.printed.max(LevelFilter::INFO) {
            return;
        }
        let (mut line, level) = (Line::default(), *event.metadata().level());
        event.record(&mut line);
        if is_counted(event.metadata()) {
            let clause = line.message.split([':', ';', '\'']).next().unwrap_or("");
            let name = clause.chars().filter(|c| !c.is_ascii_digit());
            let name: String = name.take(NAME_CHARS).collect();
            trace::reached(&format!("log: {}", name.trim_end()));
            if let Some(("shovel" | "federation link", "started" | "stopped")) =
                clause.rsplit_once(' ')
            {
                record_mover(&line.fields);
            }
            if clause == "dropped an offset of an unavailable stream" {
                DROPPED_OFFSETS.with_borrow_mut(|lines| lines.push(line.fields.clone()));
            }
            if clause == "member of the cluster" {
                record_member_start();
            }
            if clause == "publishers are blocked" || clause.starts_with("this node has a resource")
            {
                record_disk_alarm(&line.fields);
            }
            if clause == "raised the data version" {
                record_data_version(&line.fields);
            }
            if clause == "snapshot received" {
                record_snapshot(&line.fields);
            }
            if line.fields.contains(" reason=Cancel") {
                trace::reached(CANCELLED_MOVE);
            }
        }
        if level <= self.printed {
            let (node, Line { message, fields }) = (Process::current().machine, line);
            trace::print(format_args!("n{node} {level} {message}{fields}"));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}
