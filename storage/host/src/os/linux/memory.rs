//! The memory of the process and of the machine, from `/proc` and the cgroup file system.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::machine::ProcessMemory;

pub(crate) fn process_memory() -> ProcessMemory {
    memory_from_statm().unwrap_or_else(memory_from_status)
}

/// Takes one system call, because the file stays open. A node samples several times a second.
fn memory_from_statm() -> Option<ProcessMemory> {
    static STATM: OnceLock<Option<(File, u64)>> = OnceLock::new();
    let open = || File::open("/proc/self/statm").ok().zip(page_bytes());
    let (file, page_bytes) = STATM.get_or_init(open).as_ref()?;
    let mut line = [0; 160];
    let len = file.read_at(&mut line, 0).ok()?;
    let mut fields = str::from_utf8(line.get(..len)?).ok()?.split(' ').skip(1);
    let mut next_bytes = || fields.next()?.parse::<u64>().ok()?.checked_mul(*page_bytes);
    let (resident_bytes, file_bytes) = (next_bytes()?, next_bytes()?);
    Some(ProcessMemory {
        anonymous_bytes: resident_bytes.saturating_sub(file_bytes),
        resident_bytes,
    })
}

/// The page size, from the key-value pairs of the auxiliary vector.
fn page_bytes() -> Option<u64> {
    const AT_PAGESZ: usize = 6;
    let vector = std::fs::read("/proc/self/auxv").ok()?;
    let words = vector.as_chunks::<{ size_of::<usize>() }>().0;
    let mut pairs = words.as_chunks::<2>().0.iter();
    let [_, value] = pairs.find(|[key, _]| *key == AT_PAGESZ.to_ne_bytes())?;
    Some(usize::from_ne_bytes(*value) as u64)
}

/// The fallback for a process with file capabilities, which may not read its auxiliary vector.
fn memory_from_status() -> ProcessMemory {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1024)
    };
    ProcessMemory {
        anonymous_bytes: bytes("RssAnon:").unwrap_or(0),
        resident_bytes: bytes("VmRSS:").unwrap_or(0),
    }
}

pub(crate) fn memory_bytes() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix("MemTotal:"))?
            .trim()
            .to_owned();
        Some(line.strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    });
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = memory_limits(&groups).into_iter();
    // An unlimited cgroup reports `max`, or a number larger than any memory.
    let limits = limits.filter_map(|file| read(&file)?.trim().parse::<u64>().ok());
    limits.fold(total.unwrap_or(crate::os::ASSUMED_MEMORY_BYTES), u64::min)
}

/// The memory limit files of the cgroups in `/proc/self/cgroup` and of their ancestors. In a
/// container the listed paths may not exist; the root's file then holds the limit.
fn memory_limits(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (root, names): (_, &[_]) = match controllers {
            // Above `memory.high` the kernel throttles the process until it all but stops.
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            // cgroup v1.
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let folder = Path::new(root).join(group);
            files.extend(names.iter().map(|name| folder.join(name)));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sources_report_memory_that_is_touched_later() {
        const BYTES: u64 = 64 << 20;
        let read = || [memory_from_statm().unwrap(), memory_from_status()];
        let before = read();
        let _touched = std::hint::black_box(vec![1u8; BYTES as usize]);
        for (before, after) in before.into_iter().zip(read()) {
            let grown = after.anonymous_bytes - before.anonymous_bytes;
            assert!(grown.abs_diff(BYTES) < BYTES / 2, "{grown}");
        }
    }

    #[test]
    fn memory_limits_include_ancestor_cgroups() {
        let groups = "5:cpu:/x\n4:memory:/docker/1\n0::/system.slice/leveret.service\n";
        let files = memory_limits(groups);
        let expected = [
            "/sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/docker/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/system.slice/leveret.service/memory.max",
            "/sys/fs/cgroup/system.slice/leveret.service/memory.high",
            "/sys/fs/cgroup/system.slice/memory.max",
            "/sys/fs/cgroup/system.slice/memory.high",
            "/sys/fs/cgroup/memory.max",
            "/sys/fs/cgroup/memory.high",
        ];
        assert_eq!(files, expected.map(PathBuf::from));
        assert_eq!(memory_limits("0::/\n").len(), 2);
        assert!(memory_bytes() > 0);
    }
}
