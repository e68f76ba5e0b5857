//! The system user as whom `config check` and `check --repair` open a node's files.

#![allow(clippy::disallowed_methods, reason = "a command-line tool")]

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A user of this host.
pub(super) struct SystemUser {
    /// The name, or the id if `/etc/passwd` lacks it.
    pub name: String,
    uid: u32,
    gid: u32,
}

/// The lines of `/etc/passwd` or `/etc/group`, as their fields.
fn table(path: &str) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let fields = |line: &str| line.split(':').map(str::to_owned).collect();
    text.lines().map(fields).collect()
}

fn listed_users() -> impl Iterator<Item = SystemUser> {
    table("/etc/passwd").into_iter().filter_map(|fields| {
        Some(SystemUser {
            uid: fields.get(2)?.parse().ok()?,
            gid: fields.get(3)?.parse().ok()?,
            name: fields.into_iter().next()?,
        })
    })
}

impl SystemUser {
    /// The user with this name or id.
    pub fn named(name: &str) -> Result<SystemUser, String> {
        if let Some(user) = listed_users().find(|user| user.name == name) {
            return Ok(user);
        }
        match name.parse() {
            // The highest id means "no change" to the kernel.
            Ok(uid) if uid != u32::MAX => Ok(SystemUser::with_id(uid, uid)),
            _ => Err(format!(
                "--user {}: there is no such user",
                name.escape_debug()
            )),
        }
    }

    /// The user that has created the journal in `data_dir`. Before the first start, it is the owner
    /// of that directory or of the nearest one above it, unless that is root.
    pub fn of_data(data_dir: &Path) -> Option<SystemUser> {
        let journal = data_dir.join("journal");
        let (found, metadata) = journal
            .ancestors()
            .find_map(|path| Some((path, path.metadata().ok()?)))?;
        let is_telling = found == journal || metadata.uid() != 0;
        is_telling.then(|| SystemUser::with_id(metadata.uid(), metadata.gid()))
    }

    /// `gid` is the group if the user is not listed, as in many containers.
    fn with_id(uid: u32, gid: u32) -> SystemUser {
        let listed = listed_users().find(|user| user.uid == uid);
        let name = uid.to_string();
        listed.unwrap_or(SystemUser { name, uid, gid })
    }

    /// Whether this process runs as the user.
    pub fn is_current(&self) -> bool {
        rustix::process::geteuid().as_raw() == self.uid
    }

    /// Continues as the user, with its groups. There is no way back.
    pub fn assume(&self) -> Result<(), String> {
        let groups = table("/etc/group").into_iter().filter_map(|fields| {
            let is_member = fields.get(3)?.split(',').any(|name| name == self.name);
            fields.get(2)?.parse().ok().filter(|_| is_member)
        });
        let groups = Vec::from_iter(groups.chain([self.gid]));
        leveret_host::become_user(self.uid, self.gid, &groups).map_err(|error| {
            let name = &self.name;
            format!("cannot act as the user {name}: {error}. Run the check as that user")
        })
    }
}
