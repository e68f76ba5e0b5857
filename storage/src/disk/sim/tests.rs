//! Tests of the simulated disk.

use std::io::IoSlice;

use super::*;

fn write(file: &dyn DiskFile, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(&mut [IoSlice::new(bytes)], offset)
}

#[test]
fn crash_keeps_synced_writes_and_any_subset_of_the_rest() {
    let path = Path::new("d/f");
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let disk = SimDisk::new();
        let file = disk.create(path).unwrap();
        write(&*file, &[1; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        write(&*file, &[2; 1024], 0).unwrap();
        write(&*file, &[3; 512], 512).unwrap();
        disk.crash(seed);
        let content = disk.content(path).unwrap();
        assert!(content[..512].iter().all(|b| *b == content[0]));
        assert!(content[512..].iter().all(|b| *b == content[512]));
        outcomes.insert((content[0], content[512]));
        assert!(
            write(&*file, &[4], 0).is_err(),
            "a handle from before the crash"
        );
    }
    let all = [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (2, 3)];
    assert_eq!(outcomes, all.into());
}

#[test]
fn rename_is_durable_after_directory_sync() {
    let mut outcomes = std::collections::BTreeSet::new();
    for seed in 0..100 {
        let disk = SimDisk::new();
        disk.set_content(Path::new("d/a"), b"old");
        let file = disk.create(Path::new("d/b")).unwrap();
        write(&*file, b"new", 0).unwrap();
        file.sync_data().unwrap();
        disk.rename(Path::new("d/b"), Path::new("d/a")).unwrap();
        if seed % 2 == 0 {
            disk.sync_dir(Path::new("d")).unwrap();
        }
        disk.crash(seed);
        let content = disk.content(Path::new("d/a")).unwrap();
        outcomes.insert((seed % 2 == 0, content));
    }
    let (old, new) = (b"old".to_vec(), b"new".to_vec());
    assert_eq!(
        outcomes,
        [(true, new.clone()), (false, new), (false, old)].into()
    );
}

#[test]
fn files_move_with_their_directory_and_a_copy_stays_unchanged() {
    let path = Path::new;
    for seed in 0..20 {
        let disk = SimDisk::new();
        disk.create(path("d/a")).unwrap();
        let copy = disk.copy();
        disk.rename(path("d/a"), path("e/partial/a")).unwrap();
        disk.rename(path("e/partial"), path("e/whole")).unwrap();
        disk.sync_dir(path("e")).unwrap();
        disk.crash(seed);
        assert_eq!(disk.paths(), [path("e/whole/a")]);
        assert_eq!(disk.kind(path("e/whole")).unwrap(), Some(EntryKind::Other));
        assert_eq!(disk.kind(path("e/partial")).unwrap(), None);
        assert_eq!(copy.paths(), [path("d/a")]);
    }
}

#[test]
fn retry_of_failed_sync_succeeds_without_persisting_data() {
    let disk = SimDisk::new();
    let file = disk.create(Path::new("d/f")).unwrap();
    disk.sync_dir(Path::new("d")).unwrap();
    write(&*file, &[1; 64 * 512], 0).unwrap();
    disk.fail(1, Fault::Sync);
    assert!(file.sync_data().is_err());
    file.sync_data().unwrap();
    assert_eq!(disk.content(Path::new("d/f")).unwrap(), [1; 64 * 512]);
    disk.crash(1);
    let content = disk.content(Path::new("d/f")).unwrap();
    assert!(
        content.len() != 64 * 512 || content.contains(&0),
        "the second sync did not help"
    );
}
