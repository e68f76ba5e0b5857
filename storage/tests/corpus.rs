//! Runs each file of the fuzz corpus through its target, unchanged and with single bits flipped.

use std::fs;
use std::path::Path;

use leveret_storage::fuzzing;

#[track_caller]
fn run(target: &str, function: fn(&[u8])) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/fuzz/corpus")
        .join(target);
    let mut files = 0;
    for entry in fs::read_dir(&folder).expect("the corpus exists") {
        let path = entry.expect("a corpus file").path();
        println!("{}", path.display());
        let bytes = fs::read(&path).expect("a corpus file");
        function(&bytes);
        for at in 0..bytes.len().min(400) {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            function(&changed);
        }
        files += 1;
    }
    assert!(files >= 6, "{files} files in {}", folder.display());
}

#[test]
fn records() {
    run("journal-records", fuzzing::records);
}

#[test]
fn recovery() {
    run("journal-recovery", fuzzing::recovery);
}

#[test]
fn checkpoint() {
    run("journal-checkpoint", fuzzing::checkpoint);
}
