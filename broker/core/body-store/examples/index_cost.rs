//! Measures the index of a large interleaved backlog, without the disk space for its bodies:
//! `cargo run --release -p leveret-body-store --example index_cost -- DIR [MILLIONS] [QUEUES]`.
//!
//! It indexes 100 million messages of 200 bytes in 1,000 queues of four groups, with a checkpoint
//! after each million, and then loads the checkpoints as a start does. `DIR` must not exist.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use leveret_body_store::index;
use leveret_body_store::index::IndexStore;
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::{LogStore, LogStoreConfig};
use leveret_queue::checkpoint::{decode_with, encode_with};
use leveret_queue::{QueueState, RunSet};
use leveret_storage::disk::HostDisk;
use leveret_storage::{Record, ReplayError};

const GROUPS: u64 = 4;
const RECORD_BYTES: u64 = 264;
const SEGMENT_BYTES: u64 = 64 << 20;

type Queues = Vec<(QueueId, QueueState)>;

/// Loads each group's state from the checkpoints in `dir`.
struct Loaded {
    dir: PathBuf,
    groups: Vec<Queues>,
}

impl leveret_cluster::Replica for Loaded {
    fn restore(&mut self, group: GroupId, state: &[u8]) -> Result<(), ReplayError> {
        let queues = index::decode(&HostDisk, &self.dir, group, |load| decode_with(state, load))?;
        self.groups.push(queues);
        Ok(())
    }

    fn replay(&mut self, _: GroupId, _: Record) -> Result<(), ReplayError> {
        Ok(())
    }
}

/// A number from a file of `/proc/self`, or 0.
fn proc(file: &str, key: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/self/{file}")).unwrap_or_default();
    let value = text.lines().find_map(|line| line.strip_prefix(key));
    let number = value.and_then(|value| value.split_whitespace().next()?.parse().ok());
    number.unwrap_or(0)
}

fn open(config: &LogStoreConfig) -> Result<(Arc<LogStore>, Vec<Queues>), Box<dyn Error>> {
    let (dir, groups) = (config.dir.join("checkpoints"), Vec::new());
    let mut loaded = Loaded { dir, groups };
    let (store, _) = LogStore::open(config, Arc::new(HostDisk), &mut loaded, Box::new(|_| ()))?;
    Ok((Arc::new(store), loaded.groups))
}

/// Writes the checkpoints of all groups, and returns the bytes that the process wrote for them.
fn round(store: &LogStore, index: &IndexStore, groups: &[Queues]) -> Result<u64, Box<dyn Error>> {
    let before = proc("io", "wchar:");
    for (group, queues) in (1..).zip(groups) {
        // The copy stands for the snapshot that a group takes under its lock.
        let queues = queues.clone();
        let states = queues.iter().map(|(_, state)| state);
        let state = index.encode(GroupId(group), states, |locate| {
            encode_with(&queues, locate)
        });
        store.write_checkpoint(GroupId(group), store.journal().end(), 1, &state)?;
        index.written(GroupId(group), &state);
    }
    Ok(proc("io", "wchar:") - before)
}

fn fill(config: &LogStoreConfig, messages: u64, queues: u64) -> Result<(), Box<dyn Error>> {
    let ((store, _), index) = (open(config)?, IndexStore::default());
    index.attach(&store);
    let mut groups = vec![Queues::new(); GROUPS as usize];
    for id in 0..queues {
        let mut state = QueueState::fresh();
        state.levels.push(RunSet::default());
        groups[(id % GROUPS) as usize].push((QueueId(id), state));
    }
    let mut written = 0;
    for number in 0..messages {
        let (id, at) = (number % queues, number * RECORD_BYTES);
        let state = &mut groups[(id % GROUPS) as usize][(id / GROUPS) as usize].1;
        let location = Location(((at / SEGMENT_BYTES) << 32) | (at % SEGMENT_BYTES));
        state.levels[0].insert(state.next_seq, location);
        state.next_seq += 1;
        if (number + 1).is_multiple_of(1_000_000) {
            written += round(&store, &index, &groups)?;
        }
    }
    let (anonymous, peak) = (proc("status", "RssAnon:"), proc("status", "VmHWM:"));
    println!("memory: {} MiB, peak {} MiB", anonymous >> 10, peak >> 10);
    let files = std::fs::read_dir(config.dir.join("checkpoints"))?;
    let sizes: Vec<u64> = files
        .filter_map(|f| Some(f.ok()?.metadata().ok()?.len()))
        .collect();
    let stored = sizes.iter().sum::<u64>() >> 20;
    println!("checkpoints: {stored} MiB in {} files", sizes.len());
    println!("written by all rounds: {} MiB", written >> 20);
    let started = Instant::now();
    let idle = round(&store, &index, &groups)? >> 10;
    println!(
        "a round without changes: {idle} KiB in {:?}",
        started.elapsed()
    );
    store.close();
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(
        args.next()
            .ok_or("usage: index_cost DIR [MILLIONS] [QUEUES]")?,
    );
    let messages = args.next().map_or(Ok(100), |n| n.parse::<u64>())? * 1_000_000;
    let queues = args.next().map_or(Ok(1000), |n| n.parse::<u64>())?.max(1);
    std::fs::create_dir(&dir)?;
    let config = LogStoreConfig {
        dir,
        segment_size_bytes: 1 << 20,
        sync_interval_ms: 100,
    };
    fill(&config, messages, queues)?;
    let started = Instant::now();
    let (store, groups) = open(&config)?;
    let loaded: u64 = groups.iter().flatten().map(|(_, q)| q.messages()).sum();
    println!("loaded {loaded} messages in {:?}", started.elapsed());
    store.close();
    Ok(std::fs::remove_dir_all(&config.dir)?)
}
