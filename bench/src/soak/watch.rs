//! Samples the broker: memory and disk of each node, alarms, nodes that are down, and Raft terms.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use serde_json::Value;

use super::Soak;
use super::http::Http;
use crate::error::{Context, Result};
use crate::net::Client;
use crate::stats::procfs::Broker;

/// A new cluster balances its leaders. The run starts once the terms are the same for this many seconds.
const SETTLED_S: u32 = 5;
const SETTLE_TIMEOUT_S: u32 = 120;

/// The broker at one moment. A list is empty, and an option is `None`, if the figure cannot be measured.
#[derive(Clone, Debug, Default)]
pub(super) struct Sample {
    pub(super) at_s: f64,
    /// Each process's resident bytes that no file backs.
    pub(super) memory: Vec<u64>,
    /// The allocated bytes of each data directory.
    pub(super) disk: Vec<u64>,
    pub(super) live_bytes: u64,
    /// The well-behaved client's longest wait since the previous sample.
    pub(super) wait_us: u64,
    /// The longest stall of the probe since the previous sample; 0 without a probe.
    pub(super) stall_us: u64,
    pub(super) has_alarm: Option<bool>,
    pub(super) is_node_down: Option<bool>,
    /// The sum of the terms of all Raft groups.
    pub(super) terms: Option<u64>,
}

pub(super) struct Watch<'a> {
    soak: &'a Soak,
    processes: Vec<Broker>,
    data_dirs: Vec<PathBuf>,
    metrics: Option<Http>,
    began: Instant,
    /// The broker's product and version.
    pub(super) server: String,
}

impl<'a> Watch<'a> {
    /// Checks that every source answers, and waits until the leaders have settled.
    pub(super) fn new(
        soak: &'a Soak,
        data_dirs: Vec<PathBuf>,
        metrics: Option<Http>,
    ) -> Result<Watch<'a>> {
        let mut server = String::new();
        for uri in &soak.uris {
            let client = Client::open(uri)?;
            server.clone_from(&client.server);
            client.close()?;
        }
        for dir in &data_dirs {
            fs::read_dir(dir).context(format!("reading {}", dir.display()))?;
        }
        for (http, path) in [(&soak.http, "/api/nodes"), (&metrics, "/metrics")] {
            http.as_ref()
                .map(|http| http.request("GET", path, ""))
                .transpose()?;
        }
        let processes = Broker::behind(&soak.uris)
            .pids
            .into_iter()
            .map(Broker::of)
            .collect();
        let mut watch = Watch {
            soak,
            processes,
            data_dirs,
            metrics,
            began: Instant::now(),
            server,
        };
        let (mut terms, mut settled_s) = (watch.terms(), 0);
        for _ in 0..SETTLE_TIMEOUT_S {
            if terms.is_none() || settled_s == SETTLED_S {
                break;
            }
            crate::stop::sleep(1.0);
            let before = std::mem::replace(&mut terms, watch.terms());
            settled_s = if before == terms { settled_s + 1 } else { 0 };
        }
        watch.began = Instant::now();
        Ok(watch)
    }

    pub(super) fn sample(&mut self) -> Sample {
        let nodes = self.soak.http.as_ref().map(|http| {
            let listing = http.request("GET", "/api/nodes", "").unwrap_or_default();
            serde_json::from_str::<Vec<Value>>(&listing).unwrap_or_default()
        });
        let has_alarm = |node: &Value| node["mem_alarm"] == true || node["disk_free_alarm"] == true;
        let is_down = |node: &Value| node["running"] != true;
        Sample {
            at_s: self.began.elapsed().as_secs_f64(),
            memory: self
                .processes
                .iter()
                .map(|process| process.memory().anon_kib << 10)
                .collect(),
            disk: self
                .data_dirs
                .iter()
                .map(|dir| allocated_bytes(dir))
                .collect(),
            live_bytes: self.soak.live_bytes.load(Relaxed),
            wait_us: self.soak.longest_wait_us.swap(0, Relaxed),
            stall_us: self.soak.longest_stall_us.swap(0, Relaxed),
            has_alarm: nodes.as_ref().map(|nodes| nodes.iter().any(has_alarm)),
            is_node_down: nodes
                .as_ref()
                .map(|nodes| nodes.is_empty() || nodes.iter().any(is_down)),
            terms: self.terms(),
        }
    }

    fn terms(&self) -> Option<u64> {
        let text = self.metrics.as_ref()?.request("GET", "/metrics", "").ok()?;
        let lines = text
            .lines()
            .filter(|line| line.starts_with("leveret_group_term{"));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
            .reduce(u64::saturating_add)
    }
}

/// Files that vanish during the walk count as empty.
fn allocated_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}
