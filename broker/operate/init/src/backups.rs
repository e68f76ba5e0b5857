//! The backup schedule of an installation.

/// The part of a node's `leveret.conf` about backups.
pub(crate) const SETTINGS: &str = "\
# Each node keeps verified backups of the whole cluster in /var/lib/leveret/backups.
# Copy them to another place: /usr/share/doc/leveret/operate/disaster.md
leveret.backup.interval = 1d
leveret.backup.keep = 3
";
