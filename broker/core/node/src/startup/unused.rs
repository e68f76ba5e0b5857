//! Recognises the data directory of a node that was only ever started, as a package does when it
//! is installed. Nothing here changes a file.

use std::error::Error;
use std::path::Path;

use leveret_cluster::METADATA_GROUP;
use leveret_storage::disk::HostDisk;
use leveret_storage::offline::{Covered, survey};
use leveret_storage::{RecordKind, checkpoint};

use crate::base::data_dir::is_member_dir;
use crate::base::topology::log::Replayed;
use crate::tools::definitions::default_content::is_built_in;

/// Whether `data_dir` has a standalone node's store with only the built-in user and virtual host.
/// A store that cannot be read counts as used.
pub fn is_unused_store(data_dir: &Path) -> bool {
    has_built_in_metadata(data_dir).unwrap_or(false)
}

fn has_built_in_metadata(data_dir: &Path) -> Result<bool, Box<dyn Error + Send + Sync>> {
    if is_member_dir(data_dir)? {
        return Ok(false);
    }
    let mut metadata = Replayed::default();
    let name = format!("group-{METADATA_GROUP}");
    let found = checkpoint::read(&HostDisk, &data_dir.join("checkpoints"), &name)?;
    if let Some(found) = &found {
        metadata.restore(&found.data)?;
    }
    // The journal of a used node may be large.
    if !is_built_in(&metadata.topology) {
        return Ok(false);
    }
    let covers = found.map(|found| found.covers);
    let from = covers.map(|covers| covers.location).unwrap_or_default();
    let covered = Covered {
        uuid: covers.map(|covers| covers.journal),
        from,
        end: from,
    };
    let journal = data_dir.join("journal");
    let survey = survey(&HostDisk, &journal, covered)?;
    let mut is_intact = survey.damage.is_empty();
    for &segment in survey.segments.range(from.segment()..) {
        survey.records(segment, &mut |record| {
            let header = &record.header;
            let is_command = header.group == METADATA_GROUP && header.kind == RecordKind::Entry;
            if is_command && record.location >= from {
                is_intact &= metadata.replay(&record).is_ok();
            }
        })?;
    }
    Ok(is_intact && is_built_in(&metadata.topology))
}
