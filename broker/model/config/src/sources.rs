//! The configuration of a starting node: finds its files and combines them with the environment.
//!
//! Later sources replace earlier ones: `rabbitmq.conf`, `conf.d`, `advanced.config`,
//! `rabbitmq.config`, Erlang arguments, `RABBITMQ_DEFAULT_*`, Consul's variables, overrides.

use std::path::{Path, PathBuf};

use crate::Config;
use crate::error::{ConfigError, escape};
use crate::files::{OVERRIDE, Setting, Settings, directory_of};
use crate::ignored::{Consequence, Ignored};
use crate::reader::Key;
use crate::{erlang, files, load};

/// Looks up an environment variable by its full name.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The variables with Erlang arguments, in the order of RabbitMQ's command line.
const ARGUMENT_VARIABLES: [&str; 3] = [
    "RABBITMQ_SERVER_ERL_ARGS",
    "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
    "RABBITMQ_SERVER_START_ARGS",
];

/// The variables that set one key each, as (key, variable).
const DEFAULT_VARIABLES: [(&str, &str); 3] = [
    ("default_user", "RABBITMQ_DEFAULT_USER"),
    ("default_pass", "RABBITMQ_DEFAULT_PASS"),
    ("default_vhost", "RABBITMQ_DEFAULT_VHOST"),
];

const NO_HTTP_LOGIN: &str = "`management.disable_basic_auth` is set; nobody can log in to the \
    HTTP API or the web page, because no OAuth 2 backend is enabled";

/// The environment variables from which a starting node takes settings.
pub fn setting_variables() -> impl Iterator<Item = &'static str> {
    let defaults = DEFAULT_VARIABLES.map(|(_, name)| name);
    ARGUMENT_VARIABLES.into_iter().chain(defaults)
}

/// The variables from which `rabbitmq-server` takes Erlang's arguments, in the order of the command
/// line. `erl` puts the words of its own variables before and after those of RabbitMQ.
pub fn argument_variables() -> impl Iterator<Item = &'static str> {
    let first = std::iter::once("ERL_AFLAGS").chain(ARGUMENT_VARIABLES);
    first.chain(["ERL_FLAGS", "ERL_ZFLAGS"])
}

impl Config {
    /// Loads the configuration of `leveret server`: `path` with `conf.d` and `advanced.config`
    /// beside it, the environment, and `overrides`.
    ///
    /// # Errors
    /// Every problem, each with its file and line.
    pub fn for_server(
        path: Option<&Path>,
        variables: Variables,
        overrides: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        let mut sources = Sources::default();
        match path {
            Some(path) if path.is_dir() => {
                sources.add_additional(&path.join("*.conf"));
                sources.add_advanced(&path.join("rabbitmq.config"));
                sources.add_advanced(&path.join("advanced.config"));
            }
            Some(path) => {
                let directory = directory_of(path);
                sources.add_main(path);
                sources.add_additional(&directory.join("conf.d/*.conf"));
                sources.add_advanced(&directory.join("advanced.config"));
            }
            None => {}
        }
        sources.files = path.map(Path::to_owned).into_iter().collect();
        sources.finish(variables, overrides)
    }

    /// Loads the configuration of `rabbitmq-server` from the files that RabbitMQ would read.
    /// `directory` is RabbitMQ's configuration directory, normally `/etc/rabbitmq`.
    ///
    /// # Errors
    /// As [`Self::for_server`].
    /// Also fails if `RABBITMQ_CONFIG_FILE` names a missing file and the other files set only what
    /// a container image does, because the node would start with the default user.
    pub fn for_rabbitmq_server(
        directory: &Path,
        variables: Variables,
        overrides: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        let path_of = |name| non_empty(variables, name).map(PathBuf::from);
        let mut sources = Sources::default();

        let named = path_of("RABBITMQ_CONFIG_FILE");
        let stem = named.clone().unwrap_or_else(|| directory.join("rabbitmq"));
        let mut main = [with_suffix(&stem, ".conf")]
            .into_iter()
            .chain(named.clone());
        let main = main.find(|path| may_be_file(path));
        let classic = Some(with_suffix(&stem, ".config")).filter(|path| may_be_file(path));
        if let (Some(main), Some(classic)) = (&main, &classic) {
            sources.settings.warnings.push(format!(
                "{} and {} are both read, and the second takes precedence; RabbitMQ reads only \
                 one of them. Merge them into one file",
                main.display(),
                classic.display()
            ));
        }
        for path in main.iter().chain(&classic) {
            sources.add_main(path);
        }
        let is_main_missing = sources.files.is_empty();

        if let Some(pattern) = path_of("RABBITMQ_CONFIG_FILES") {
            sources.add_named_additional(&pattern);
        } else {
            // The default `conf.d` must not override a main file in another directory.
            let bases = [
                Some(directory_of(&stem)),
                is_main_missing.then_some(directory),
            ];
            let mut candidates = bases.into_iter().flatten().map(|base| base.join("conf.d"));
            let found = candidates.find(|path| path.is_dir() || files::is_inaccessible(path));
            if let Some(additional) = found {
                sources.add_additional(&additional.join("*.conf"));
                if is_main_missing {
                    sources.files.push(additional);
                }
            }
        }
        if let Some(named) = named.filter(|_| is_main_missing) {
            let missing = format!(
                "RABBITMQ_CONFIG_FILE = {}: there is no such file",
                named.display()
            );
            // RabbitMQ's image always sets the first, and Leveret's the second.
            let of_images = ["loopback_users", "leveret.remote_default_user"].map(Key::dotted);
            let is_of_image = |set: &Setting| of_images.iter().any(|key| set.key.starts_with(key));
            if sources.settings.all.iter().all(is_of_image) {
                sources.settings.problem("", missing);
            } else {
                let warning = format!("{missing}; starting with the other files");
                sources.settings.warnings.push(warning);
            }
        }

        match path_of("RABBITMQ_ADVANCED_CONFIG_FILE") {
            None => sources.add_advanced(&directory.join("advanced.config")),
            Some(named) => {
                let candidates = [named.clone(), with_suffix(&named, ".config")];
                match candidates.iter().find(|path| may_be_file(path)) {
                    Some(path) => sources.add_advanced(path),
                    None => sources.settings.warnings.push(format!(
                        "RABBITMQ_ADVANCED_CONFIG_FILE = {}: there is no such file; starting without it",
                        named.display()
                    )),
                }
            }
        }
        sources.reads_all_variables = true;
        sources.finish(variables, overrides)
    }
}

#[derive(Default)]
struct Sources {
    settings: Settings,
    /// The value of [`Config::files`].
    files: Vec<PathBuf>,
    /// The files of Erlang terms, highest precedence first. They apply after all other files.
    term_files: Vec<PathBuf>,
    /// The node starts as `rabbitmq-server`.
    reads_all_variables: bool,
}

impl Sources {
    /// Adds a main file, which may have either syntax.
    fn add_main(&mut self, path: &Path) {
        self.files.push(path.to_owned());
        match files::read_text(path) {
            Ok(text) if erlang::looks_like_terms(&text) => self.term_files.push(path.to_owned()),
            Ok(text) => self.settings.add_text(&text, path, 0),
            Err(reason) => self.settings.problem(&path.display().to_string(), reason),
        }
    }

    fn add_advanced(&mut self, path: &Path) {
        if may_be_file(path) && !self.files.iter().any(|known| known == path) {
            self.files.push(path.to_owned());
            self.term_files.push(path.to_owned());
        }
    }

    /// Adds the files that match a pattern with `*` in its last component.
    fn add_additional(&mut self, pattern: &Path) {
        let name = pattern.file_name().unwrap_or_default().to_string_lossy();
        self.settings.add_matching(directory_of(pattern), &name, 0);
    }

    /// Adds the files of `RABBITMQ_CONFIG_FILES`: a directory or a pattern.
    fn add_named_additional(&mut self, pattern: &Path) {
        let variable = format!("RABBITMQ_CONFIG_FILES = {}", pattern.display());
        let before = self.settings.all.len();
        if pattern.is_dir() {
            self.settings.add_matching(pattern, "*", 0);
        } else if pattern.to_string_lossy().contains(['?', '[', '{'])
            || directory_of(pattern).to_string_lossy().contains('*')
        {
            let message = format!("{variable}: the only wildcard is `*` in the file name");
            return self.settings.problem("", message);
        } else {
            self.add_additional(pattern);
        }
        if self.settings.all.len() == before {
            let warning =
                format!("{variable}: no file with settings matches; starting without them");
            self.settings.warnings.push(warning);
        }
    }

    fn finish(
        self,
        variables: Variables,
        overrides: &[(String, String)],
    ) -> Result<Config, ConfigError> {
        let Self {
            mut settings,
            files,
            term_files,
            reads_all_variables,
        } = self;
        for path in term_files.iter().rev() {
            let origin = path.display().to_string();
            match files::read_text(path) {
                Ok(text) => settings.add_terms(&text, &origin),
                Err(reason) => settings.problem(&origin, reason),
            }
        }
        let names = argument_variables();
        let names = names.filter(|name| reads_all_variables || ARGUMENT_VARIABLES.contains(name));
        let with_line = |name| (name, variables(name).unwrap_or_default());
        let arguments = Vec::from_iter(names.map(with_line));
        for (name, line) in &arguments {
            settings.add_arguments(line, name);
        }
        for (key, name) in DEFAULT_VARIABLES {
            if let Some(value) = non_empty(variables, name) {
                settings
                    .all
                    .push(Setting::literal(Key::single(key), value, name));
            }
        }
        if reads_all_variables {
            settings.add_log_variable(variables);
            settings.add_ignored_variables(variables);
        }
        settings.add_overrides(overrides);
        settings.add_consul_variables(variables);
        prefer_absolute(&mut settings);
        settings.add_distribution_tls(&arguments);

        let mut config = load::apply(settings, variables)?;
        config.files = files.iter().map(|path| load::absolute(path)).collect();
        if config.restrictions.api.basic_auth_disabled && !config.auth.http_accepts_tokens() {
            config.warnings.push(NO_HTTP_LOGIN.to_owned());
        }
        let inactive = config.inactive();
        let all = config.ignored.iter().chain(&inactive);
        let visible = all.filter(|setting| setting.consequence == Consequence::Visible);
        let mut lines = Vec::from_iter(visible.map(Ignored::warning));
        lines.extend(config.closed_port_warnings());
        lines.extend(config.auth.backend_warnings());
        config
            .warnings
            .extend(lines.iter().map(|line| escape(line)));
        Ok(config)
    }
}

/// Drops a relative limit if the absolute one is set too, as RabbitMQ 3.13 does. A relative
/// limit from `--set` replaces an absolute one from any other source.
fn prefer_absolute(settings: &mut Settings) {
    for limit in ["vm_memory_high_watermark", "disk_free_limit"] {
        let [absolute, relative] =
            ["absolute", "relative"].map(|kind| Key::single(limit).child(kind));
        let last = |key: &Key| settings.all.iter().rfind(|setting| setting.key == *key);
        let (Some(fixed), Some(share)) = (last(&absolute), last(&relative)) else {
            continue;
        };
        if share.origin == OVERRIDE && fixed.origin != OVERRIDE {
            settings.all.retain(|setting| setting.key != absolute);
        } else {
            settings.warnings.push(format!(
                "{}: `{relative}` has no effect, because `{absolute}` is set too. Remove one of them",
                share.origin
            ));
            settings.all.retain(|setting| setting.key != relative);
        }
    }
}

/// An inaccessible path counts as a file, so that reading it reports the error.
fn may_be_file(path: &Path) -> bool {
    path.is_file() || files::is_inaccessible(path)
}

fn non_empty(variables: Variables, name: &str) -> Option<String> {
    variables(name).filter(|value| !value.is_empty())
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

#[cfg(test)]
mod tests;
