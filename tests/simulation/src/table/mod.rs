//! The table of every state of a message, every operation on its queue and every handover before it.
//!
//! A *cell* is one state and one operation, and has a queue of its own. A *run* takes many cells
//! through one handover, on a standalone node or on three nodes. [`model`] says what must result.

mod census;
mod client;
mod model;
mod nodes;
mod operations;
mod rows;
mod states;

use std::fmt::{self, Display, Write};
use std::rc::Rc;

use futures_util::future::join_all;
use leveret_cluster::version::{self, NEWEST};
use tokio::sync::Semaphore;

use crate::random::Random;
use crate::trace;
use crate::world::{Plan, World};
use client::CellClient;
use model::Outcome;
use rows::{Handover, Operation, State};

/// The virtual host of the cells, and that of the cells whose operation deletes it.
const VHOSTS: [&str; 2] = ["table", "deleted"];
/// The dead-letter exchange. It routes by the state in a queue's name.
const LETTERS: &str = "letters";
/// The TTL for [`Operation::MessageExpiry`]. It outlasts the handover.
const TTL_MS: u64 = 25_000;
/// The time in which a queue expires, and is renamed if it has stuck letters.
const END_MS: u64 = 36_000;
/// The time in which stuck letters move on, and a queue expires.
const RELEASE_MS: u64 = 6000;
/// A node runs eight jobs at once. Half are for the states, and half for the operations.
const JOBS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    state: State,
    operation: Operation,
}

impl Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.operation.name(), self.state.name())
    }
}

impl Cell {
    fn all() -> impl Iterator<Item = Cell> {
        Operation::ALL
            .iter()
            .flat_map(|&operation| (State::ALL.iter()).map(move |&state| Cell { state, operation }))
    }

    /// Whether `selection` is the name of the cell, of its state or of its operation.
    fn is_in(self, selection: &str) -> bool {
        [&self.to_string(), self.state.name(), self.operation.name()].contains(&selection)
    }

    fn vhost(self) -> &'static str {
        VHOSTS[usize::from(self.operation == Operation::DeleteVhost)]
    }

    fn queue(self) -> String {
        if self.state.is_in_delay_queue() {
            format!("amq.delayed.{self}")
        } else {
            self.to_string()
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Run {
    is_cluster: bool,
    handover: Handover,
    /// The third node is down, with the only replica of a target. [`State::Unavailable`] needs that.
    lacks_node: bool,
}

impl Run {
    fn all() -> Vec<Run> {
        let mut runs = Vec::new();
        for (is_cluster, lacks_node) in [(false, false), (true, false), (true, true)] {
            for &handover in Handover::ALL {
                let is_possible = match handover {
                    Handover::None | Handover::Restart | Handover::Crash => true,
                    Handover::Transfer => is_cluster,
                    // A backup needs every queue, and a finalize every node.
                    Handover::Restore | Handover::Finalize => !lacks_node,
                };
                runs.extend(is_possible.then_some(Run {
                    is_cluster,
                    handover,
                    lacks_node,
                }));
            }
        }
        runs
    }

    /// Whether the run has [`State::Webhook`]. That needs a finalized upgrade, and a shovel that does
    /// not change its node during the operation.
    fn has_webhooks(self) -> bool {
        self.handover == Handover::None || !self.is_cluster && self.handover != Handover::Finalize
    }

    /// Whether the clients stay connected through the handover.
    fn keeps_connections(self) -> bool {
        match self.handover {
            Handover::None | Handover::Transfer | Handover::Finalize => true,
            Handover::Crash => self.is_cluster && !self.lacks_node,
            Handover::Restart | Handover::Restore => false,
        }
    }
}

impl Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = match (self.is_cluster, self.lacks_node) {
            (false, _) => "one node",
            (true, false) => "three nodes",
            (true, true) => "two of three nodes",
        };
        write!(f, "{nodes}, handover {}", self.handover.name())
    }
}

/// The number of runs. Any so many consecutive seeds cover the table.
pub(crate) fn runs() -> u64 {
    Run::all().len() as u64
}

/// Accepts the name of a cell, of a state or of an operation.
pub(crate) fn parse_selection(text: &str) -> Result<String, String> {
    if Cell::all().any(|cell| cell.is_in(text)) {
        return Ok(text.to_owned());
    }
    let operations = Vec::from_iter(Operation::ALL.iter().map(|row| row.name())).join(", ");
    let states = Vec::from_iter(State::ALL.iter().map(|row| row.name())).join(", ");
    Err(format!(
        "give OPERATION.STATE, or one of the two. The operations are {operations}. The states are {states}"
    ))
}

struct Table {
    world: World,
    run: Run,
    cells: Vec<Cell>,
    holding_jobs: Semaphore,
    operating_jobs: Semaphore,
}

/// Starts the run of `seed`, with all its cells or with the selected ones.
pub(crate) fn start(seed: u64, selection: Option<&str>, random: Random) {
    let run = Run::all()[((seed + runs() - 1) % runs()) as usize];
    let cells = Vec::from_iter(Cell::all().filter(|cell| {
        (cell.state == State::Unavailable) == run.lacks_node
            && (cell.state != State::Webhook || run.has_webhooks())
            && selection.is_none_or(|selection| cell.is_in(selection))
    }));
    if cells.is_empty() {
        trace::finish(None);
    }
    let mut plan = Plan::with_defaults(if run.is_cluster { 3 } else { 1 });
    plan.standalone = !run.is_cluster;
    // Slow syncs keep the states in flight for long enough to meet their operation.
    plan.sync_ms = 20;
    // One transfer or crash then changes the leader of every cell.
    plan.set("cluster.queue_groups", 1);
    plan.set("memory_monitor_interval", 500);
    // The second letter of a queue waits for the first.
    plan.set("leveret.dead_letters.queue_messages", 1);
    if run.handover == Handover::Finalize {
        plan.version = NEWEST - 1;
        version::set_initial(plan.version);
    }
    trace::note(format_args!("{run}, {} cells", cells.len()));
    states::observe_jobs();
    let table = Rc::new(Table {
        world: World::new(plan, random),
        run,
        cells,
        holding_jobs: Semaphore::new(JOBS),
        operating_jobs: Semaphore::new(JOBS),
    });
    table.world.clone().spawn(table.check());
}

impl Table {
    async fn check(self: Rc<Self>) {
        crate::web_server::start(&self.world, async |_| Some(503));
        self.set_up().await;
        let clients = self.cells.iter().map(|&cell| CellClient::new(&self, cell));
        let clients = Vec::from_iter(clients);
        join_all(clients.iter().map(CellClient::enter_state)).await;
        self.world.sleep(500).await;
        let mut rows = Vec::from_iter(
            clients.chunk_by(|first, second| first.cell.operation == second.cell.operation),
        );
        let racing = rows.extract_if(.., |row| row[0].cell.operation == Operation::Nothing);
        let racing = racing.last().unwrap_or_default();
        let hand_over = async {
            self.hand_over().await;
            clients.iter().for_each(CellClient::note_handover);
        };
        self.during_states(racing, hand_over).await;
        self.await_webhooks().await;
        let (last, first): (Vec<_>, Vec<_>) =
            (rows.into_iter()).partition(|row| row[0].cell.operation.is_node_wide());
        // A move hands every queue of its group over, so it waits for the other operations.
        let (moves, first): (Vec<_>, Vec<_>) =
            (first.into_iter()).partition(|row| row[0].cell.operation == Operation::Replicas);
        for rows in [first, moves] {
            join_all(rows.into_iter().map(|row| self.operate(row))).await;
        }
        // An alarm can change a leader, which starts the timers of an ending queue again.
        self.world.sleep(END_MS).await;
        for row in last {
            self.operate(row).await;
        }
        let mut after = self.take_census().await;
        self.remove_obstacles().await;
        join_all(clients.iter().map(CellClient::release)).await;
        self.world.sleep(RELEASE_MS).await;
        let mut released = self.take_census().await;
        let mut wrong = Vec::new();
        for client in &clients {
            let name = client.cell.to_string();
            let outcome = Outcome {
                reply: client.reply.get(),
                commit: client.commit.get(),
                after: after.remove(&name).unwrap_or_default(),
                released: released.remove(&name).unwrap_or_default(),
            };
            wrong.extend(self.judge(client.cell, &outcome));
        }
        if !wrong.is_empty() {
            let run = self.run;
            let count = wrong.len();
            let cells = wrong.concat();
            let detail = format_args!("{run}: {count} cells. Add --cell NAME to run one.{cells}");
            trace::fail("a cell of the table differs from the model", detail);
        }
        self.check_accounts().await;
        trace::finish(None);
    }

    /// Describes how the outcome differs from each one that the model allows, if it does.
    fn judge(&self, cell: Cell, found: &Outcome) -> Option<String> {
        let allowed = model::outcomes(self.run, cell, states::has_changed_leader(cell));
        self.world.note(format_args!("{cell}: {found}"));
        if found.is_among(&allowed) {
            return None;
        }
        let mut text = format!("\n  {cell}\n    found    {found}");
        for outcome in allowed {
            let _ = write!(text, "\n    expected {outcome}");
        }
        Some(text)
    }
}
