//! Counts how often the seeds reached each feature, fault, operation and recovery branch.

use std::collections::BTreeMap;

use crate::{checks, faults, formation, operator, workload};

/// The recovery branches and log events that a long run must reach.
const BRANCHES: &str = include_str!("../../branches.txt");

/// For each name, the seeds that reached it and the total count.
#[derive(Default)]
pub(super) struct Coverage(BTreeMap<String, (u64, u64)>);

impl Coverage {
    pub(super) fn add(&mut self, reached: BTreeMap<String, u64>) {
        for (name, count) in reached {
            let (seeds, times) = self.0.entry(name).or_default();
            *seeds += 1;
            *times += count;
        }
    }

    /// Prints the counts, and returns whether everything expected was reached.
    pub(super) fn report(&self) -> bool {
        println!("{:>8} {:>10}", "seeds", "times");
        for (name, (seeds, times)) in &self.0 {
            println!("{seeds:8} {times:10} {name}");
        }
        let mut missing = [
            checks::expected(),
            faults::expected(),
            formation::expected(),
            operator::expected(),
            workload::expected(),
        ]
        .concat();
        let is_name = |line: &&str| !line.is_empty() && !line.starts_with('#');
        missing.extend(BRANCHES.lines().filter(is_name).map(str::to_owned));
        missing.retain(|name| !self.0.contains_key(name));
        for name in &missing {
            println!("never reached: {name}");
        }
        missing.is_empty()
    }
}
