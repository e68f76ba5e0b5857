//! Imports definitions in RabbitMQ's JSON format, at startup and on an operator's request.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_storage::Location;
use leveret_topology::{
    Command, ImportOptions, Name, SetGlobalParameter, keep_passwords, plan_import,
};
use sha2::{Digest, Sha256};

use super::StartError;
use crate::{Node, random};

/// The global parameter that holds the hash of the last imported definitions. Its `internal_`
/// prefix keeps it out of exports.
const IMPORTED_HASH: &str = "internal_imported_definitions_hash";

/// The result of a definitions import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The number of imported objects.
    pub count: usize,
    /// The location that must be durable before the caller reports success.
    pub durable: Option<Location>,
}

impl Node {
    /// Imports the configured definitions, unless `skip_if_unchanged` is set and their hash matches
    /// the last import.
    pub(super) fn load_definitions(&self) -> Result<(), StartError> {
        let Some(path) = &self.config.definitions.path else {
            return Ok(());
        };
        let files = definition_files(path)?;
        let hash = self.config.definitions.skip_if_unchanged.then(|| {
            let hasher = Sha256::new();
            let hasher = files
                .iter()
                .fold(hasher, |h, (_, text)| h.chain_update(text));
            serde_json::Value::from(STANDARD.encode(hasher.finalize()))
        });
        if hash.is_some() && self.topology().global_parameter(IMPORTED_HASH) == hash.as_ref() {
            tracing::info!(path = %path.display(), "definitions skipped: they are unchanged");
            return Ok(());
        }
        for (file, text) in &files {
            self.import(text, None, None)
                .map_err(|reason| failed(file, reason))?;
            tracing::info!(file = %file.display(), "definitions imported");
        }
        if let Some(value) = hash {
            let name = Name::from(IMPORTED_HASH);
            let set = Command::SetGlobalParameter(SetGlobalParameter { name, value });
            self.propose_and_wait(&set).map_err(StartError::Metadata)?;
        }
        Ok(())
    }

    /// Imports definitions in RabbitMQ's JSON format, all of them or into one virtual host. `user`
    /// is granted all permissions in new virtual hosts.
    ///
    /// # Errors
    /// Names the first object that is malformed or refused. The objects before it stay imported.
    pub fn import(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<Imported, String> {
        let options = ImportOptions {
            vhost,
            user,
            salt: &mut random::bytes,
        };
        let steps = plan_import(file, options).map_err(|e| e.to_string())?;
        if vhost.is_none() {
            self.check_imported_passwords(file)?;
        }
        let mut imported = Imported::default();
        for mut step in steps {
            if let Command::DeclareQueue(declare) = &mut step.command {
                let durable = declare.durable && declare.exclusive_owner.is_none();
                let group = self.choose_group(&declare.vhost, &declare.name, durable, false);
                declare.placement.local = group;
                declare.placement.mirrored = group;
            }
            if let Command::SetParameter(set) = &mut step.command {
                let topology = self.topology();
                let vhost = topology.vhost(&set.vhost);
                if let Some(present) = vhost.and_then(|v| v.parameter(&set.component, &set.name)) {
                    keep_passwords(&mut set.value, present);
                }
            }
            let checked = (self.validate_parameter)(&step.command);
            match checked.and_then(|()| self.propose_and_wait(&step.command)) {
                Ok((_, durable)) => {
                    imported.count += 1;
                    imported.durable = imported.durable.max(durable);
                }
                Err(refusal) if step.may_be_skipped(&refusal) => {
                    tracing::debug!(object = step.object, %refusal, "passed over");
                }
                Err(refusal) => return Err(format!("{}: {refusal}", step.object)),
            }
        }
        Ok(imported)
    }
}

fn failed(path: &Path, reason: String) -> StartError {
    StartError::Definitions {
        path: path.to_path_buf(),
        reason,
    }
}

/// Reads a definitions file, or a directory's `.json` files in name order. Returns paths and
/// contents.
pub(crate) fn definition_files(path: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, StartError> {
    let mut files = vec![path.to_path_buf()];
    if path.is_dir() {
        let entries = std::fs::read_dir(path).map_err(|e| failed(path, e.to_string()))?;
        let paths = entries.flatten().map(|entry| entry.path());
        files = paths
            .filter(|path| path.extension().is_some_and(|e| e == "json"))
            .collect();
        files.sort();
    }
    let read = |file: PathBuf| match std::fs::read(&file) {
        Ok(text) => Ok((file, text)),
        Err(error) => Err(failed(&file, error.to_string())),
    };
    files.into_iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use leveret_config::Config;
    use leveret_topology::DeleteUser;

    use super::*;

    /// Starts a node in `dir` that imports `definitions.json` from there.
    fn start(dir: &Path, skip_if_unchanged: bool) -> Node {
        let mut config = Config::default();
        config.node.data_dir = dir.join("data");
        config.definitions.path = Some(dir.join("definitions.json"));
        config.definitions.skip_if_unchanged = skip_if_unchanged;
        Node::start(config, 1 << 30).unwrap().0
    }

    fn users(node: &Node) -> Vec<String> {
        let topology = node.topology();
        topology.users().map(|user| user.name.to_string()).collect()
    }

    #[test]
    fn unchanged_definitions_do_not_restore_a_deleted_user() {
        let dir = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(dir.path().join("definitions.json"), text).unwrap();
        write(r#"{"users": [{"name": "ann"}, {"name": "bob"}]}"#);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann", "bob"]);
        let name = Name::from("bob");
        node.propose(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann"]);
        drop(node);
        // Changed definitions are imported, and so are unchanged ones without `skip_if_unchanged`.
        write(r#"{"users": [{"name": "bob"}]}"#);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann", "bob"]);
        let name = Name::from("ann");
        node.propose(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        write(r#"{"users": [{"name": "ann"}]}"#);
        assert_eq!(users(&start(dir.path(), false)), ["ann", "bob"]);
    }

    /// After a crash, every ready message would be marked as redelivered.
    #[test]
    fn missing_definitions_file_leaves_the_store_clean() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("data");
        let start = |config: &Config| Node::start(config.clone(), 1 << 30);
        start(&config).unwrap().0.checkpoint_and_close_store();
        let mut wrong = config.clone();
        wrong.definitions.path = Some(dir.path().join("definitions.json"));
        assert!(start(&wrong).is_err());
        assert!(start(&config).unwrap().1.recovery.clean);
    }
}
