//! The procedure of `docs/start/live-migration.md`, with the real `leveret migrate --live`
//! and HTTP API.
//!
//! The nodes under test are the source or the destination, and the other side is a healthy
//! standalone broker. The bridge is killed and stopped while clients move back and forth.

mod clients;
mod temporary;

use std::cell::{Cell, RefCell};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;

use leveret_client::http::{Limits, Method, Server};
use leveret_migrate::{Options, run_live_until};
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::Duration;

use super::Procedure;
use crate::host::new_process;
use crate::kernel::Process;
use crate::network;
use crate::world::{CLIENTS, NodeIndex, OUTSIDE, Role};
use clients::{EXCHANGE, EXPIRES_MS, Ledger, QUEUES, TEMPORARY};

pub(super) const OUTCOMES: [&str; 2] = [
    "live migration to the nodes",
    "live migration from the nodes",
];
const VHOST: &str = "migration";
const PIN_EXCHANGE: &str = "leveret-migrate.pins";
const HTTP_PORT: u16 = 15672;
/// The time after which a bridge that should finish is started again.
const FINISH_TIMEOUT_MS: u64 = 90_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Nodes,
    Outside,
}

pub(super) struct Migration {
    procedure: Procedure,
    /// The source and the destination.
    sides: [Side; 2],
    /// Holds the bridge's state file.
    folder: tempfile::TempDir,
    ledger: RefCell<Ledger>,
    /// The publisher has ended, and all its messages have arrived.
    is_delivered: Cell<bool>,
}

/// One process of `leveret migrate --live`. Dropping it is `kill -9`.
struct Bridge {
    process: Rc<Process>,
    terminate: Rc<Notify>,
    exit: Rc<RefCell<Option<Result<ExitCode, String>>>>,
}

impl Bridge {
    fn has_exited(&self) -> bool {
        self.exit.borrow().is_some()
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        self.process.kill();
        network::with(|network| network.close_orphans());
    }
}

impl Migration {
    /// Declares the queues at the source, and lets the bridge copy them before any fault.
    pub(super) async fn prepare(procedure: Procedure) -> Migration {
        procedure.world.start_outside_broker().await;
        let mut sides = [Side::Nodes, Side::Outside];
        procedure.random.borrow_mut().shuffle(&mut sides);
        let migration = Migration {
            procedure,
            sides,
            folder: tempfile::tempdir().expect("a temporary directory"),
            ledger: RefCell::default(),
            is_delivered: Cell::new(false),
        };
        let declare = async || {
            migration.http(sides[0], Method::PUT, "vhosts").await?;
            migration.declare().await.map_err(|it| it.to_string())
        };
        migration
            .procedure
            .insist("declare its queues", declare)
            .await;
        let start = async {
            if migration.procedure.one_in(2) {
                Box::pin(migration.lose_temporary_queues()).await;
            }
            let bridge = migration.start_bridge(false);
            migration.await_copies(&bridge, 0).await;
        };
        migration.with_consumers(sides[1], start).await;
        migration
    }

    /// Waits until both sides have all queues, bindings and pins, and the source has `spares`.
    async fn await_copies(&self, bridge: &Bridge, spares: usize) {
        let is_copied = async || {
            if let Some(exit) = bridge.exit.take() {
                let world = &self.procedure.world;
                world.fail("the bridge does not start", format_args!("{exit:?}"));
            }
            // The expiring queue may have ended before the bridge has pinned it.
            self.declare().await.map_err(|why| why.to_string())?;
            for (side, spares) in self.sides.into_iter().zip([spares, 0]) {
                let all = self.http(side, Method::GET, "bindings").await?;
                let bound = |exchange: &str| {
                    all.iter()
                        .filter(|binding| binding["source"] == exchange)
                        .count()
                };
                // The stream's tap is bound too.
                if bound(EXCHANGE) != QUEUES.len() + 1 + spares
                    || bound(PIN_EXCHANGE) != TEMPORARY.len()
                {
                    return Err(format!("{all:?}"));
                }
            }
            Ok(())
        };
        self.procedure.insist("start the bridge", is_copied).await;
    }

    pub(super) async fn run(self) {
        tokio::join!(self.supervise(), self.run_clients());
        let (procedure, world) = (&self.procedure, &self.procedure.world);
        let finish = async || {
            let bridge = self.start_bridge(true);
            world
                .wait_until(FINISH_TIMEOUT_MS, || bridge.has_exited())
                .await;
            match bridge.exit.take() {
                Some(Ok(code)) if code == ExitCode::SUCCESS => Ok(()),
                exit => Err(format!("{exit:?}")),
            }
        };
        procedure.insist("finish the migration", finish).await;
        self.verify_backlog().await;
        for side in self.sides {
            let is_clean = async || {
                let all = self.http(side, Method::GET, "queues").await?;
                let own = all
                    .iter()
                    .find(|it| QUEUES.iter().all(|queue| it["name"] != queue.name));
                own.map_or(Ok(()), |it| Err(it["name"].to_string()))
            };
            procedure.insist("remove the bridge", is_clean).await;
        }
        procedure.completed(OUTCOMES[usize::from(self.sides[0] == Side::Nodes)]);
    }

    /// Keeps a bridge running until all messages have arrived, and interrupts it during the faults.
    async fn supervise(&self) {
        let (procedure, world) = (&self.procedure, &self.procedure.world);
        while !self.is_delivered.get() {
            let members = world.with_roles(&[Role::Member]);
            let bridge = self.start_bridge(false);
            let until_ms = world.now_ms() + procedure.below(2 * world.plan().fault_ms);
            let ends = || {
                let is_interrupted = world.now_ms() > until_ms && !world.has_faults_ended();
                is_interrupted
                    || bridge.has_exited()
                    || self.is_delivered.get()
                    || members != world.with_roles(&[Role::Member])
            };
            world.wait_until(u64::MAX, ends).await;
            if procedure.one_in(2) {
                bridge.terminate.notify_one();
                world
                    .wait_until(procedure.below(3000), || bridge.has_exited())
                    .await;
            }
            world.note("operator: the bridge ends");
            drop(bridge);
            let outage_ms = if procedure.one_in(3) && !world.has_faults_ended() {
                2 * u64::from(EXPIRES_MS)
            } else {
                1000
            };
            world.sleep(100 + procedure.below(outage_ms)).await;
        }
    }

    fn start_bridge(&self, finish: bool) -> Bridge {
        let world = self.procedure.world.clone();
        let [from, to] = self.sides.map(|side| {
            // The first address identifies the broker in the state file, so it never changes.
            let mut nodes = match side {
                Side::Nodes => [vec![1], world.with_roles(&[Role::Member])].concat(),
                Side::Outside => vec![OUTSIDE],
            };
            nodes.dedup();
            let address = |node| format!("amqp+http://guest:guest@n{node}:{HTTP_PORT}");
            Vec::from_iter(nodes.iter().map(address)).join(",")
        });
        let options = Options {
            from,
            to,
            vhost: Some(VHOST.to_owned()),
            state: self.folder.path().join("state"),
            dry_run: false,
            leave_skipped: true,
            allow_drops: true,
        };
        world.note(format_args!(
            "operator: bridges {:?}, finish: {finish}",
            self.sides
        ));
        let bridge = Bridge {
            process: new_process(CLIENTS, &Arc::default()),
            terminate: Rc::default(),
            exit: Rc::default(),
        };
        let (terminate, exit) = (bridge.terminate.clone(), bridge.exit.clone());
        bridge.process.spawn(async move {
            let stop = async {
                terminate.notified().await;
                Ok(())
            };
            let result = Box::pin(run_live_until(&options, finish, stop)).await;
            world.note(format_args!("operator: the bridge exits: {result:?}"));
            exit.replace(Some(result));
        });
        bridge
    }

    fn node(&self, side: Side) -> NodeIndex {
        match side {
            Side::Nodes => self.procedure.member(),
            Side::Outside => OUTSIDE,
        }
    }

    /// Sends a request for the virtual host's objects of one `kind`, and returns the listed ones.
    async fn http(&self, side: Side, method: Method, kind: &str) -> Result<Vec<Value>, String> {
        let server = Server {
            host: format!("n{}", self.node(side)),
            port: HTTP_PORT,
            tls: None,
            user: "guest".into(),
            password: "guest".into(),
        };
        let limits = Limits {
            connect_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_secs(20),
            body_bytes_max: Some(1 << 20),
        };
        let path = format!("/api/{kind}/{VHOST}?columns=name,source");
        match server.send(method, &path, &[], "".into(), limits).await {
            Ok(it) if it.status < 300 => Ok(serde_json::from_slice(&it.body).unwrap_or_default()),
            failed => Err(format!("{failed:?}")),
        }
    }
}
