//! All fuzz targets, in one program. The variable `LEVERET_FUZZ_TARGET` selects a target. Without
//! that variable, the program lists the targets.
//!
//! `.ci/fuzz` builds the program with libFuzzer. A plain build runs the target once on each file
//! that its arguments name.

#![cfg_attr(fuzzing, no_main)]
#![allow(clippy::disallowed_methods, reason = "the files of a corpus")]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs, process};

use leveret_amqp_codec::fuzzing as amqp;
use leveret_cluster::fuzzing as raft;
use leveret_cluster::wire::fuzzing as peer;
use leveret_config::fuzzing as config;
use leveret_queue::fuzzing as queue;
use leveret_storage::fuzzing as journal;
// The module `stream` finds the items of its own crate here.
use leveret_stream_codec::*;

// The node depends on the stream codec. With the codec's feature `fuzzing`, the gate would check
// the node a second time, so this program compiles the module itself.
#[path = "../../../broker/model/stream-codec/src/fuzzing.rs"]
mod stream;

/// Accepts any bytes, and panics if the code under test violates an invariant.
type Check = fn(&[u8]);
/// Generates seed inputs.
type Samples = fn() -> Vec<Vec<u8>>;

/// The samples of a target whose seed inputs are the files in `corpus/NAME`.
const FILES: Samples = Vec::new;

#[rustfmt::skip]
const TARGETS: &[(&str, Check, Samples)] = &[
    ("amqp-frames", amqp::frames, FILES),
    ("amqp-method", amqp::method, FILES),
    ("amqp-properties", amqp::properties, FILES),
    ("amqp-table", amqp::table, FILES),
    ("amqp10", leveret_amqp10::fuzzing::check, leveret_amqp10::fuzzing::samples),
    ("backup", leveret_backup::fuzzing::check, leveret_backup::fuzzing::samples),
    ("calls-message", leveret_calls::fuzz_message, FILES),
    ("config-file", config::config, FILES),
    ("config-terms", config::terms, FILES),
    ("journal-checkpoint", journal::checkpoint, FILES),
    ("journal-records", journal::records, FILES),
    ("journal-recovery", journal::recovery, FILES),
    ("mqtt", leveret_mqtt::fuzzing::check, leveret_mqtt::fuzzing::samples),
    ("peer-frames", |input| _ = peer::frames(input), FILES),
    ("peer-hello", |input| _ = peer::hello(input), FILES),
    ("peer-messages", |input| _ = peer::messages(input), FILES),
    ("queue-batch", queue::batch, FILES),
    ("queue-checkpoint", queue::checkpoint, FILES),
    ("queue-chunks", queue::entry, leveret_queue::chunk_samples),
    ("queue-entry", queue::entry, FILES),
    ("queue-replica", queue::replica, FILES),
    ("raft-codec", raft::codec, FILES),
    ("raft-replay", raft::replay, FILES),
    ("stomp", leveret_stomp::fuzzing::check, leveret_stomp::fuzzing::samples),
    ("stream", stream::check, stream::samples),
];

static CHECK: LazyLock<Check> = LazyLock::new(select_target);

/// Returns the selected target's check. If the last argument is a folder, which libFuzzer takes as
/// the corpus, this function first writes the target's samples into it.
fn select_target() -> Check {
    let Ok(name) = env::var("LEVERET_FUZZ_TARGET") else {
        for (name, ..) in TARGETS {
            println!("{name}");
        }
        process::exit(0);
    };
    let Some((_, check, samples)) = TARGETS.iter().find(|target| target.0 == name) else {
        eprintln!("there is no target {name}; run without LEVERET_FUZZ_TARGET to list the targets");
        process::exit(2);
    };
    let corpus = PathBuf::from(env::args_os().next_back().unwrap_or_default());
    if corpus.is_dir() {
        for (number, sample) in samples().iter().enumerate() {
            fs::write(corpus.join(format!("sample-{number}")), sample)
                .expect("the corpus must be writable");
        }
    }
    *check
}

#[cfg(fuzzing)]
libfuzzer_sys::fuzz_target!(init: LazyLock::force(&CHECK), |input: &[u8]| CHECK(input));

#[cfg(not(fuzzing))]
fn main() -> std::io::Result<()> {
    let check = *CHECK;
    for file in env::args_os().skip(1) {
        check(&fs::read(file)?);
    }
    Ok(())
}
