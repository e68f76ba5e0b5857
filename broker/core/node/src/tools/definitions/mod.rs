//! Imports definitions in RabbitMQ's JSON format, at startup and on an operator's request.

mod batch;
pub(crate) mod default_content;
pub(crate) mod files;
mod links;
pub(crate) mod record;
mod rotations;
mod startup;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_bytes::{Location, decode_text};
use leveret_stats::plan::Rehearsal;
use leveret_topology::{
    Command, Compatibility, ImportOptions, ImportPlan, Refusal, keep_passwords, loses_password,
    needs_password,
};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use self::batch::Import;
use crate::base::random;
use crate::queues::partitions::bound_partition;
use crate::{Base, MetadataLog, Queues, Rules};

/// The result of a definitions import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The number of imported objects.
    pub count: usize,
    /// The number of those that were created or changed.
    pub changed: usize,
    /// The objects that get another value. Only a rehearsal lists them.
    pub replaced: Vec<String>,
    /// The location that must be durable before the caller reports success.
    pub durable: Option<Location>,
    /// A line for each user who has got the default password. The caller shows them.
    pub default_passwords: Vec<String>,
}

/// Limit on the warnings of one import that are logged or shown. The rest are only counted.
const WARNINGS_MAX: usize = 100;

/// Logs that an import or a restore gives `user` the default password, and returns the line for the
/// operator who asked for it.
pub fn announce_default_password(user: &str) -> String {
    tracing::warn!(
        user,
        "an import or a restore gives a user the default password, which everybody knows. Change \
         the password, or delete the user"
    );
    format!(
        "user '{user}' now has the default password, which everybody knows. Change it with \
         `leveret ctl change_password`, or delete the user"
    )
}

/// Checks a command of a definitions import before the node proposes it.
pub type ParameterValidator = fn(&Command) -> Result<(), Refusal>;

/// Runs `validate`. The refusal of a federation parameter omits the reason, because that can quote
/// a password and a start logs it.
pub(crate) fn check_parameter(
    validate: ParameterValidator,
    command: &Command,
) -> Result<(), Refusal> {
    validate(command).map_err(|refusal| match command {
        Command::SetParameter(set) if set.component.starts_with("federation-") => {
            Refusal::precondition(
                "its value is invalid. Correct or remove it; `set_parameter` with this value shows \
                 the reason",
            )
        }
        _ => refusal,
    })
}

/// The reason why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file is malformed or breaks a rule for passwords. Nothing of it was imported.
    #[error("{0}")]
    Invalid(String),
    /// The named object was refused. The objects before it stay imported.
    #[error("{0}: {1}")]
    Refused(String, Refusal),
    /// The objects are imported, but may not have reached all nodes.
    #[error("{0}")]
    NotPropagated(Refusal),
}

impl From<ImportError> for String {
    fn from(error: ImportError) -> String {
        error.to_string()
    }
}

/// Imports definitions, and creates the default content of an empty node.
pub struct Definitions {
    base: Arc<Base>,
    rules: Arc<Rules>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    validator: Mutex<ParameterValidator>,
}

impl Definitions {
    pub(crate) fn new(
        base: &Arc<Base>,
        rules: &Arc<Rules>,
        queues: &Arc<Queues>,
        metadata: &Arc<MetadataLog>,
    ) -> Self {
        Definitions {
            base: Arc::clone(base),
            rules: Arc::clone(rules),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            validator: Mutex::new(leveret_client::link::check_import),
        }
    }

    /// Sets the check for the parameters of later imports.
    pub(crate) fn set_validator(&self, validator: ParameterValidator) {
        *self.validator.lock() = validator;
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
    ) -> Result<Imported, ImportError> {
        let (imported, _) = self.import_with_warnings(file, vhost, user)?;
        Ok(imported)
    }

    /// Like [`Self::import`], and also returns the warnings that it logs: one line for each part of
    /// the file that did not take effect as written.
    ///
    /// # Errors
    /// As [`Self::import`].
    pub fn import_with_warnings(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<(Imported, Vec<String>), ImportError> {
        self.run(self.plan(file, vhost, user)?, None)
    }

    /// Takes the steps of [`Self::plan`], on the node or in a rehearsal.
    ///
    /// # Errors
    /// As [`Self::import`].
    pub fn run(
        &self,
        plan: ImportPlan,
        rehearsal: Option<&dyn Rehearsal>,
    ) -> Result<(Imported, Vec<String>), ImportError> {
        let mut import = Import::new(&self.base, &self.metadata);
        import.rehearsal = rehearsal;
        self.import_plan(&mut import, plan)?;
        self.finish_import(&mut import)
    }

    /// Reads the steps of an import from its file. The arguments are those of [`Self::import`].
    ///
    /// # Errors
    /// The file is malformed, or breaks a rule for passwords.
    pub fn plan(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<ImportPlan, ImportError> {
        let options = ImportOptions {
            vhost,
            user,
            salt: &mut random::bytes,
        };
        let text = decode_text(file)
            .map_err(|reason| ImportError::Invalid(format!("definitions: {reason}")))?;
        let plan = ImportPlan::new(&text, options, self.rules.password_hashing());
        let mut plan = plan.map_err(|e| ImportError::Invalid(e.to_string()))?;
        if vhost.is_none() && !plan.steps.is_empty() {
            self.rules
                .check_imported_passwords(&text)
                .map_err(ImportError::Invalid)?;
            rotations::keep(&mut plan.steps, &text, &self.base.topology());
        }
        Ok(plan)
    }

    fn import_plan(&self, import: &mut Import<'_>, plan: ImportPlan) -> Result<(), ImportError> {
        let source = Compatibility::of_version(&plan.version);
        import
            .warnings
            .extend(self.base.config.compatibility_advice(source));
        import.warnings.extend(plan.warnings);
        let validate = *self.validator.lock();
        let partitions = BTreeMap::from_iter(
            plan.steps
                .iter()
                .filter_map(|step| bound_partition(&step.command)),
        );
        for mut step in plan.steps {
            import.prepare_for(&step)?;
            if let Command::DeclareQueue(declare) = &mut step.command {
                let durable = declare.durable && declare.exclusive_owner.is_none();
                let group = self
                    .queues
                    .choose_group(&declare.vhost, &declare.name, durable, false);
                declare.placement.local = group;
                declare.placement.mirrored = group;
                if durable
                    && let Some((super_stream, order)) =
                        partitions.get(&(declare.vhost.clone(), declare.name.clone()))
                {
                    self.queues.place_partition(super_stream, *order, declare);
                }
            }
            let warning = rotations::warning(&step, &import.topology());
            import.warnings.extend(warning);
            if let Command::SetParameter(set) = &mut step.command {
                let original = plan.original_vhost.as_deref();
                let has_moved = original.is_some_and(|original| links::follow_vhost(set, original));
                let topology = import.topology();
                let vhost = topology.vhost(&set.vhost);
                if let Some(present) = vhost.and_then(|v| v.parameter(&set.component, &set.name)) {
                    keep_passwords(&mut set.value, present);
                    if loses_password(&set.value, present) {
                        import.warnings.push(format!(
                            "{}: it stays unchanged, because the file has another URI without its \
                             password",
                            step.object
                        ));
                        continue;
                    }
                } else if plan.omits_passwords && needs_password(&set.value) {
                    import.warnings.push(format!(
                        "{}: the export omits its password, so set it again with the password",
                        step.object
                    ));
                }
                if has_moved && !step.is_in_effect(&topology) {
                    import.warnings.push(format!(
                        "{}: its local URIs now name this virtual host instead of the exported one",
                        step.object
                    ));
                }
            }
            if let Err(refusal) = check_parameter(validate, &step.command) {
                import.flush()?;
                return Err(ImportError::Refused(step.object, refusal));
            }
            import.add(step)?;
        }
        import.flush()
    }

    /// Retries the bindings that lacked an end, and logs the warnings.
    fn finish_import(
        &self,
        import: &mut Import<'_>,
    ) -> Result<(Imported, Vec<String>), ImportError> {
        for (step, _) in std::mem::take(&mut import.unbound) {
            import.prepare_for(&step)?;
            import.add(step)?;
        }
        import.flush()?;
        let is_real = import.rehearsal.is_none();
        if is_real {
            // A skipped object may come from another client's command that has not reached all
            // nodes, or the disk.
            self.metadata
                .wait_for_propagation()
                .map_err(ImportError::NotPropagated)?;
            import.imported.durable = import.imported.durable.max(self.metadata.unsynced_change());
            let (objects, changed) = (import.imported.count, import.imported.changed);
            leveret_audit::note(&format!("objects={objects} changed={changed}"));
        }
        let imported = std::mem::take(&mut import.imported);
        let mut warnings = std::mem::take(&mut import.warnings);
        for (step, refusal) in &import.unbound {
            warnings.push(format!("{}: skipped: {refusal}", step.object));
        }
        if let Some(more @ 1..) = warnings.len().checked_sub(WARNINGS_MAX) {
            warnings.truncate(WARNINGS_MAX);
            warnings.push(format!("{more} more warnings are not shown"));
        }
        for warning in warnings.iter().filter(|_| is_real) {
            tracing::warn!(
                detail = warning.as_str(),
                "a definition was not imported as written; the rest is in effect. Correct the file \
                 and import it again"
            );
        }
        Ok((imported, warnings))
    }

    /// Whether this file was the last one of [`Self::run_and_remember`].
    pub fn is_unchanged(&self, file: &[u8]) -> bool {
        self.base.topology().imported_hash() == Some(hash_of([file]).as_str())
    }

    /// Like [`Definitions::run`] for the `plan` of `file`, and stores the file's hash.
    ///
    /// # Errors
    /// As [`Definitions::import`].
    pub fn run_and_remember(
        &self,
        plan: ImportPlan,
        file: &[u8],
    ) -> Result<(Imported, Vec<String>), ImportError> {
        let (mut imported, warnings) = self.run(plan, None)?;
        let (_, durable) = self
            .metadata
            .submit_and_wait(&Command::SetImportedHash(hash_of([file])))
            .map_err(|refusal| ImportError::Refused("the file's hash".to_owned(), refusal))?;
        imported.durable = imported.durable.max(durable);
        Ok((imported, warnings))
    }
}

fn hash_of(files: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    let hasher = files.into_iter().fold(Sha256::new(), Digest::chain_update);
    STANDARD.encode(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use leveret_config::Config;
    use leveret_topology::{DeleteUser, Name};
    use serde_json::{Value, json};

    use super::*;
    use crate::Node;

    /// Starts a node in `dir` that imports `definitions.json` from there.
    fn start(dir: &Path, skip_if_unchanged: bool) -> Node {
        let mut config = Config::default();
        config.node.data_dir = dir.join("data");
        config.definitions.path = Some(dir.join("definitions.json"));
        config.definitions.skip_if_unchanged = skip_if_unchanged;
        crate::startup::start_test_node(
            config,
            std::sync::Arc::new(leveret_storage::disk::HostDisk),
        )
        .unwrap()
        .0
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
        node.metadata()
            .submit_local(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann"]);
        drop(node);
        // An object that is changed or new in the file is imported.
        write(r#"{"users": [{"name": "bob", "tags": "new"}]}"#);
        let node = start(dir.path(), true);
        assert_eq!(users(&node), ["ann", "bob"]);
        let name = Name::from("ann");
        node.metadata()
            .submit_local(&Command::DeleteUser(DeleteUser { name }))
            .unwrap();
        drop(node);
        write(r#"{"users": [{"name": "ann"}]}"#);
        assert_eq!(users(&start(dir.path(), false)), ["ann", "bob"]);
    }

    #[test]
    fn a_binding_waits_for_later_files_and_is_reported_if_an_end_stays_missing() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("definitions.json");
        std::fs::create_dir(&folder).unwrap();
        let bindings = |queue: &str| {
            let binding = json!({
                "vhost": "/", "source": "amq.topic", "destination": queue,
                "destination_type": "queue",
            });
            json!({"vhosts": [{"name": "/"}], "bindings": [binding]}).to_string()
        };
        std::fs::write(folder.join("bindings.json"), bindings("orders")).unwrap();
        let queues = r#"{"queues": [{"vhost": "/", "name": "orders"}]}"#;
        std::fs::write(folder.join("queues"), queues).unwrap();
        let node = start(dir.path(), false);
        assert_eq!(node.topology().vhost("/").unwrap().bindings().len(), 1);
        let misspelt = bindings("order");
        let (_, warnings) = node
            .definitions()
            .import_with_warnings(misspelt.as_bytes(), None, None)
            .unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].contains("no queue 'order'"),
            "{warnings:?}"
        );
    }

    #[test]
    fn an_error_in_a_file_without_the_json_ending_stops_the_start() {
        for text in ["{", r#"{"queues": [{"vhost": "gone", "name": "q"}]}"#] {
            let dir = tempfile::tempdir().unwrap();
            let folder = dir.path().join("definitions");
            std::fs::create_dir(&folder).unwrap();
            std::fs::write(folder.join("draft"), text).unwrap();
            let mut config = Config::default();
            config.node.data_dir = dir.path().join("data");
            config.definitions.path = Some(folder);
            let disk = Arc::new(leveret_storage::disk::HostDisk);
            let started = crate::startup::start_test_node(config, disk);
            let error = started.err().unwrap().to_string();
            assert!(error.contains("draft"), "{error}");
        }
    }

    fn start_with(dir: &Path, definitions: &Value) -> Node {
        std::fs::write(dir.join("definitions.json"), definitions.to_string()).unwrap();
        start(dir, false)
    }

    fn import(node: &Node, definitions: &Value) -> Result<Vec<String>, ImportError> {
        let imported =
            node.definitions()
                .import_with_warnings(definitions.to_string().as_bytes(), None, None);
        Ok(imported?.1)
    }

    #[test]
    fn only_changed_objects_are_proposed_again() {
        let dir = tempfile::tempdir().unwrap();
        let policy = json!({"vhost": "/", "name": "p", "pattern": "q", "priority": 0,
            "apply-to": "all", "definition": {"max-length": 1}});
        let mut file = json!({
            "users": [{"name": "u", "tags": "a", "password_hash": "", "limits": {"max-channels": 1}}],
            "vhosts": [{"name": "/", "description": "a", "tags": "a", "tracing": false,
                "default_queue_type": "classic", "protected_from_deletion": false}],
            "permissions": [{"user": "u", "vhost": "/", "configure": "", "write": "", "read": ""}],
            "topic_permissions":
                [{"user": "u", "vhost": "/", "exchange": "x", "write": "", "read": ""}],
            "global_parameters": [{"name": "g", "value": 1}],
            "policies": [policy],
            "parameters": [
                {"vhost": "/", "component": "operator_policy", "name": "p", "value": policy},
                {"vhost": "/", "component": "vhost-limits", "name": "limits",
                    "value": {"max-queues": 5}},
                {"vhost": "/", "component": "federation-upstream", "name": "f",
                    "value": {"uri": "amqp://a"}}],
            "exchanges": [{"vhost": "/", "name": "x", "type": "topic"}],
            "queues": [{"vhost": "/", "name": "q"}],
            "bindings":
                [{"vhost": "/", "source": "x", "destination": "q", "destination_type": "queue"}],
        });
        let node = start_with(dir.path(), &file);
        let commands_of = |file: &Value| {
            let before = node.base().metadata_index();
            import(&node, file).unwrap();
            node.base().metadata_index() - before
        };
        assert_eq!(commands_of(&file), 0);
        for (field, value) in [
            ("/users/0/tags", json!("b")),
            ("/users/0/password_hash", json!("AAAA")),
            ("/users/0/limits/max-channels", json!(2)),
            ("/vhosts/0/description", json!("b")),
            ("/vhosts/0/tags", json!("b")),
            ("/vhosts/0/tracing", json!(true)),
            ("/vhosts/0/default_queue_type", json!("quorum")),
            ("/vhosts/0/protected_from_deletion", json!(true)),
            ("/permissions/0/configure", json!("b")),
            ("/permissions/0/write", json!("b")),
            ("/permissions/0/read", json!("b")),
            ("/topic_permissions/0/write", json!("b")),
            ("/topic_permissions/0/read", json!("b")),
            ("/global_parameters/0/value", json!(2)),
            ("/policies/0/pattern", json!("b")),
            ("/policies/0/priority", json!(1)),
            ("/policies/0/apply-to", json!("queues")),
            ("/parameters/0/value/definition/max-length", json!(2)),
            ("/parameters/1/value/max-queues", json!(6)),
            ("/parameters/2/value/uri", json!("amqp://b")),
        ] {
            *file.pointer_mut(field).unwrap() = value;
            assert_eq!(commands_of(&file), 1, "{field}");
        }
    }

    #[test]
    fn repeated_objects_in_one_batch_are_imported_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let set = |value: u64| json!({"name": "g", "value": value});
        let file = json!({"vhosts": [{"name": "/"}], "global_parameters": [set(1)]});
        let node = start_with(dir.path(), &file);
        let queue = |durable: bool| json!({"vhost": "/", "name": "q", "durable": durable});
        let file =
            json!({"global_parameters": [set(2), set(1)], "queues": [queue(true), queue(false)]});
        let warnings = import(&node, &file).unwrap();
        assert_eq!(node.topology().global_parameter("g"), Some(&json!(1)));
        assert!(
            warnings.len() == 1 && warnings[0].contains("stays unchanged"),
            "{warnings:?}"
        );
    }

    /// After a crash, every ready message would be marked as redelivered.
    #[test]
    fn missing_definitions_file_leaves_the_store_clean() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("data");
        let start = |config: &Config| {
            crate::startup::start_test_node(
                config.clone(),
                std::sync::Arc::new(leveret_storage::disk::HostDisk),
            )
        };
        start(&config)
            .unwrap()
            .0
            .storage()
            .checkpoint_and_close_store();
        let mut wrong = config.clone();
        wrong.definitions.path = Some(dir.path().join("definitions.json"));
        assert!(start(&wrong).is_err());
        assert!(start(&config).unwrap().1.recovery.clean);
    }
}
