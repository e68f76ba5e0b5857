//! Keeps a node from starting empty beside its own data, or beside those of RabbitMQ.
//!
//! The default data directory depends on the node's name, on the package and on the image's
//! volumes, which all change without a thought for the data. So a start that finds no used store looks
//! in the other default places first. In a directory that the operator has named, it looks only
//! there.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use leveret_node::data_dir::reset;
use leveret_node::is_unused_store;

/// The data directory of the package `leveret`, and one of the image's volumes.
pub(crate) const PACKAGE_DIR: &str = "var/lib/leveret";
/// The home of `rabbitmq-server`, and the image's other volume.
const RABBITMQ_DIR: &str = "var/lib/rabbitmq";
/// The volume of Bitnami's image.
const BITNAMI_DIR: &str = "bitnami/rabbitmq";
/// The files of RabbitMQ's own stores, which must stay where RabbitMQ looks for them.
const RABBITMQ_FILES: &[&str] = &[
    "schema.DAT",
    "coordination",
    "msg_stores",
    "quorum",
    "stream",
];

/// A system directory. `SYS_PREFIX` precedes it, as in RabbitMQ's scripts.
pub(crate) fn system_dir(below_root: &str) -> PathBuf {
    let prefix = std::env::var_os("SYS_PREFIX").filter(|prefix| !prefix.is_empty());
    PathBuf::from(prefix.unwrap_or_else(|| "/".into())).join(below_root)
}

/// Whether a node has run in `dir`. The journal's folder outlasts a reset.
fn is_established(dir: &Path) -> bool {
    !matches!(dir.join("journal").try_exists(), Ok(false))
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// The directories that may have data in the default places and in `base`. A volume may have moved
/// from one of these places to another.
fn default_places(base: Option<&Path>) -> Vec<PathBuf> {
    let volumes = [PACKAGE_DIR, RABBITMQ_DIR, BITNAMI_DIR].map(system_dir);
    let mut bases = Vec::from_iter(volumes.iter().map(|volume| volume.join("mnesia")));
    bases.extend(base.map(Path::to_owned));
    let nodes = Vec::from_iter(bases.iter().flat_map(|base| children(base)));
    volumes.into_iter().chain(bases).chain(nodes).collect()
}

fn is_used(dir: &Path) -> bool {
    is_established(dir) && !is_unused_store(dir)
}

fn has_rabbitmq_files(dir: &Path) -> bool {
    RABBITMQ_FILES.iter().any(|name| dir.join(name).exists())
}

/// Fails if `own` is unused, and RabbitMQ has data in it, in a node's directory below it, or in one
/// of `places`.
fn check_for_rabbitmq(own: &Path, places: Vec<PathBuf>) -> Result<(), String> {
    let below = children(own).chain(children(&own.join("mnesia")));
    let nodes = below.filter(|dir| name_and_host(dir).is_some());
    let all = nodes.chain([own.to_owned()]).chain(places);
    // A directory in which Leveret has been used belongs to Leveret.
    let found = BTreeSet::from_iter(all.filter(|dir| has_rabbitmq_files(dir) && !is_used(dir)));
    if found.is_empty() || is_used(own) {
        return Ok(());
    }
    let advice = "They are RabbitMQ's data, which Leveret cannot read. To keep the users and \
        messages, start RabbitMQ on them, and run `leveret migrate` to a node with another volume or \
        data directory. To start empty, move them out of their parent directory";
    Err(refusal(own, &found, advice))
}

/// The directories with a used store in the default places and in `base`, as far as they `count`.
/// There are none if `own` is used.
fn stores(own: &Path, base: Option<&Path>, count: impl Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
    let dirs = default_places(base).into_iter();
    let mut found = BTreeSet::from_iter(
        dirs.filter(|dir| dir != own && reset::has_store(dir).unwrap_or(false)),
    );
    // Reading a store takes time, so an ordinary start reads none.
    if found.is_empty() || is_used(own) {
        return BTreeSet::new();
    }
    found.retain(|dir| count(dir) && !is_unused_store(dir));
    found
}

fn is_in_use(dir: &Path) -> bool {
    reset::check_unlocked(dir).is_err()
}

fn refusal(dir: &Path, found: &BTreeSet<PathBuf>, advice: &str) -> String {
    let found = Vec::from_iter(found.iter().map(|dir| dir.display().to_string()));
    format!(
        "the node was not started, because it would be empty: {} has no data, but there are data \
         in {}. {advice}",
        dir.display(),
        found.join(", ")
    )
}

/// Checks a data directory that is named in the settings. Only that of the package and the image is
/// compared with the other default places.
///
/// # Errors
/// The directory is empty, and there are data beside it.
pub(crate) fn check_given_dir(dir: &Path) -> Result<(), String> {
    if dir != system_dir(PACKAGE_DIR) {
        return check_for_rabbitmq(dir, Vec::new());
    }
    check_for_rabbitmq(dir, default_places(None))?;
    let found = stores(dir, None, |other| !is_in_use(other));
    if found.is_empty() {
        return Ok(());
    }
    let advice = "To keep them, start the node as before: in the image, configure it in \
        /etc/rabbitmq and leave /etc/leveret/leveret.conf unchanged. To start empty, move them to \
        another place";
    Err(refusal(dir, &found, advice))
}

/// Prepares the directory that `rabbitmq-server` derives from the node's name. It takes over the
/// data that a standalone node has left under another host name, and then returns a line for the
/// log.
///
/// # Errors
/// The directory is empty, and there are data that the node cannot take over.
pub(crate) fn prepare_named_dir(dir: &Path) -> Result<Option<String>, String> {
    let has_run = is_established(dir);
    let found = stores(dir, dir.parent(), |other| {
        // Several nodes may run on one host, under names that differ before the `@`.
        let is_neighbour = is_in_use(other) || has_run && other.parent() == dir.parent();
        differs_in_host(other, dir) || !is_neighbour
    });
    let Some(old) = found.first() else {
        return check_for_rabbitmq(dir, default_places(dir.parent())).map(|()| None);
    };
    let mut advice = "To use them, give the node its earlier host name or RABBITMQ_NODENAME, or \
        name their directory in RABBITMQ_MNESIA_DIR. To start empty, move them to another place, \
        or name a new directory in RABBITMQ_MNESIA_DIR"
        .to_owned();
    if found.len() == 1 && !has_run && may_take_over(old, dir) {
        match rename_durably(old, dir) {
            Ok(()) => {
                return Ok(Some(format!(
                    "the node's host name has changed; its data have moved from {} to {}",
                    old.display(),
                    dir.display()
                )));
            }
            Err(error) => advice = format!("They cannot be moved: {error}. {advice}"),
        }
    }
    Err(refusal(dir, &found, &advice))
}

/// The parts of a directory's name before and after the `@`.
fn name_and_host(dir: &Path) -> Option<(&str, &str)> {
    dir.file_name()?.to_str()?.split_once('@')
}

/// Whether two directories are those of one node name on two hosts.
fn differs_in_host(one: &Path, other: &Path) -> bool {
    let names = name_and_host(one).zip(name_and_host(other));
    one.parent() == other.parent() && names.is_some_and(|(one, other)| one.0 == other.0)
}

fn may_take_over(old: &Path, new: &Path) -> bool {
    // An operator renames `rabbit@host` to `rabbit@host.old` in order not to use it.
    let hosts = name_and_host(old).zip(name_and_host(new));
    let is_copy = hosts.is_some_and(|((_, old), (_, new))| old.starts_with(new));
    differs_in_host(old, new)
        && !is_copy
        && !is_in_use(old)
        // A member's peers know it by its name.
        && !old.join("cluster/identity").exists()
        && !has_rabbitmq_files(old)
}

fn rename_durably(old: &Path, new: &Path) -> std::io::Result<()> {
    fs::rename(old, new)?;
    new.parent()
        .map_or(Ok(()), |base| fs::File::open(base)?.sync_all())
}
