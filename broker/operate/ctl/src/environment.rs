//! The settings that RabbitMQ's scripts take from the environment and `rabbitmq-env.conf`: node
//! name, paths, ports and cookie.
//!
//! As in RabbitMQ, the file is run as a shell script, and its variables override the environment.
//! The pid file is the exception, because an init script may be waiting for it. Names in the file
//! may omit the `RABBITMQ_` prefix. `SYS_PREFIX` is prepended to all default directories.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use leveret_cluster::wire::hello::Cookie;
use leveret_host::machine::host_name;

/// Offset of the default inter-node port from the AMQP port.
const DIST_PORT_OFFSET: u16 = 20_000;
/// The default AMQP port.
const PORT: u16 = 5672;

/// The process environment combined with `rabbitmq-env.conf`.
#[derive(Debug, Default)]
pub struct Environment {
    /// The variables of the process.
    process: BTreeMap<String, String>,
    /// The variables that the file added or changed.
    file: BTreeMap<String, String>,
    /// The path of the file, if it exists.
    path: Option<PathBuf>,
    /// Whether the process runs as root.
    is_root: bool,
}

impl Environment {
    /// Reads the process environment and runs `rabbitmq-env.conf`.
    ///
    /// # Errors
    /// Fails if the file exists and cannot be run.
    pub fn read() -> Result<Environment, String> {
        let process = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let mut environment = Environment {
            process: process.collect(),
            is_root: leveret_host::is_root(),
            ..Environment::default()
        };
        let named = environment
            .get("CONF_ENV_FILE")
            .or_else(|| environment.process("CONF_ENV_FILE"));
        let path = match named {
            Some(path) => PathBuf::from(path),
            None => environment.folder("etc/rabbitmq").join("rabbitmq-env.conf"),
        };
        if path.is_file() {
            environment.file = run(&path, &environment.process)?;
            environment.path = Some(path);
        }
        Ok(environment)
    }

    fn process(&self, name: &str) -> Option<&str> {
        let value = self.process.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    /// The value of `RABBITMQ_<name>`, or else of `<name>` in the file. An empty value counts as
    /// unset.
    pub fn get(&self, name: &str) -> Option<&str> {
        let whole = format!("RABBITMQ_{name}");
        let of_file = |name: &str| self.file.get(name).map(String::as_str);
        let set = |value: &&str| !value.is_empty();
        let found = of_file(&whole).or_else(|| self.process(&whole)).filter(set);
        found.or_else(|| of_file(name).filter(set))
    }

    /// The value of any variable by its full name. `RABBITMQ_*` is looked up as in [`Self::get`].
    pub fn variable(&self, name: &str) -> Option<&str> {
        let of_rabbitmq = name
            .strip_prefix("RABBITMQ_")
            .and_then(|short| self.get(short));
        let exact = self.file.get(name).or_else(|| self.process.get(name));
        of_rabbitmq.or(exact.map(String::as_str))
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.get(name).map(PathBuf::from)
    }

    /// A system directory, with `SYS_PREFIX` prepended.
    pub fn folder(&self, below_root: &str) -> PathBuf {
        let root = self.process("SYS_PREFIX").unwrap_or("/");
        Path::new(root).join(below_root)
    }

    /// The local node's name, as `name@host`.
    pub fn node_name(&self) -> String {
        self.whole_name(self.get("NODENAME").unwrap_or("rabbit"))
    }

    /// Completes a node name with this host's name if it has no `@host` part.
    pub(crate) fn whole_name(&self, name: &str) -> String {
        if name.contains('@') {
            return name.to_owned();
        }
        let host = host_name();
        let long = matches!(
            self.get("USE_LONGNAME"),
            Some("1" | "yes" | "true" | "YES" | "TRUE")
        );
        let host = if long {
            host.as_str()
        } else {
            host.split('.').next().unwrap_or_default()
        };
        format!("{name}@{host}")
    }

    fn data_base(&self) -> PathBuf {
        self.path("MNESIA_BASE")
            .unwrap_or_else(|| self.folder("var/lib/rabbitmq/mnesia"))
    }

    /// The node's data directory. It is the one RabbitMQ would use, so existing tools and volumes
    /// cover it.
    pub fn data_dir(&self) -> PathBuf {
        self.path("MNESIA_DIR")
            .unwrap_or_else(|| self.data_base().join(self.node_name()))
    }

    /// The path of the pid file.
    pub fn pid_file(&self) -> PathBuf {
        let first = self.process("RABBITMQ_PID_FILE").map(PathBuf::from);
        first
            .or_else(|| self.path("PID_FILE"))
            .unwrap_or_else(|| self.data_base().join(format!("{}.pid", self.node_name())))
    }

    fn port(&self, name: &str) -> Result<Option<u16>, String> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        match text.parse() {
            Ok(port) if port > 0 => Ok(Some(port)),
            _ => Err(format!(
                "RABBITMQ_{name} = {}: not a port",
                text.escape_debug()
            )),
        }
    }

    /// The default AMQP listener, in the syntax of `listeners.tcp.*`.
    ///
    /// # Errors
    /// Fails if the port is invalid.
    pub fn listener(&self) -> Result<String, String> {
        let port = self.port("NODE_PORT")?.unwrap_or(PORT);
        Ok(match self.get("NODE_IP_ADDRESS") {
            None | Some("auto") => port.to_string(),
            Some(address) => format!("{address}:{port}"),
        })
    }

    /// The inter-node port.
    ///
    /// # Errors
    /// Fails if the port is invalid.
    pub fn dist_port(&self) -> Result<u16, String> {
        if let Some(port) = self.port("DIST_PORT")? {
            return Ok(port);
        }
        let clients = self.port("NODE_PORT")?.unwrap_or(PORT);
        clients
            .checked_add(DIST_PORT_OFFSET)
            .ok_or_else(|| "RABBITMQ_DIST_PORT has to be given".to_owned())
    }

    /// The inter-node interface: `ERL_EPMD_ADDRESS`, if that is a single IP address.
    pub fn dist_interface(&self) -> Option<IpAddr> {
        let name = "ERL_EPMD_ADDRESS";
        let address = self.file.get(name).or_else(|| self.process.get(name))?;
        address.parse().ok()
    }

    /// The value of `RABBITMQ_ERLANG_COOKIE`.
    fn cookie_text(&self) -> Option<&str> {
        self.get("ERLANG_COOKIE")
    }

    /// The cookie file, if one exists.
    pub fn cookie_file(&self) -> Option<PathBuf> {
        let home = self.process("HOME").map(PathBuf::from);
        let mut dirs = [home, Some(self.folder("var/lib/rabbitmq"))];
        // Called by root, RabbitMQ's scripts switch to the rabbitmq user. Root's own cookie belongs
        // to something else.
        if self.is_root {
            dirs.reverse();
        }
        let files = dirs.into_iter().flatten().map(|dir| dir.join(COOKIE));
        files.into_iter().find(|file| file.is_file())
    }

    /// The cookie with which the CLI authenticates to a node.
    ///
    /// # Errors
    /// Fails if a cookie file exists and cannot be used.
    pub(crate) fn cookie(&self) -> Result<Option<Cookie>, String> {
        if let Some(text) = self.cookie_text() {
            return Ok(Some(Cookie::new(text.trim())));
        }
        let loaded = self.cookie_file().map(|file| Cookie::load(&file));
        loaded.transpose().map_err(|e| e.to_string())
    }

    /// The cookie file for a node. A cookie from the environment is first written to that file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn keep_cookie(&self) -> Result<Option<PathBuf>, String> {
        let Some(text) = self.cookie_text() else {
            return Ok(self.cookie_file());
        };
        let dir = self.folder("var/lib/rabbitmq");
        let path = dir.join(COOKIE);
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        // Kubernetes makes the files of a volume accessible to the pod's group.
        let is_private = std::fs::metadata(&path).is_ok_and(|file| file.mode() & 0o077 == 0);
        if stored.trim() != text.trim() || !is_private {
            write_secret(&dir, &path, text.trim())
                .map_err(|e| format!("RABBITMQ_ERLANG_COOKIE: {}: {e}", path.display()))?;
        }
        Ok(Some(path))
    }

    /// Checks that the cookie file has the cookie that Erlang's `-setcookie` names, if any.
    ///
    /// # Errors
    /// The node would admit the holders of another cookie.
    pub fn check_setcookie(&self) -> Result<(), String> {
        let Some(file) = self.cookie_file().filter(|_| self.cookie_text().is_none()) else {
            return Ok(());
        };
        let stored = std::fs::read_to_string(&file).unwrap_or_default();
        for name in leveret_config::argument_variables() {
            let words = self.variable(name).unwrap_or_default().split_whitespace();
            let words = words.map(|word| word.trim_matches(['\'', '"']));
            if let Some(cookie) = words.skip_while(|word| *word != "-setcookie").nth(1)
                && stored.lines().all(|line| line.trim() != cookie)
            {
                return Err(format!(
                    "{name}: `-setcookie` is not supported, and {} has another cookie. Remove the \
                     flag, or set RABBITMQ_ERLANG_COOKIE",
                    file.display()
                ));
            }
        }
        Ok(())
    }

    /// The value for `log.file`. `always` selects RabbitMQ's default file if none is set, for a
    /// process without a console.
    pub fn log_file(&self, always: bool) -> Option<PathBuf> {
        let base = self.path("LOG_BASE");
        match self.get("LOGS") {
            Some("-") => return None,
            Some(file) => return Some(PathBuf::from(file)),
            None => {}
        }
        let base = base.or_else(|| always.then(|| self.folder("var/log/rabbitmq")));
        base.map(|base| base.join(format!("{}.log", self.node_name())))
    }

    /// One line for each slip that gives a variable another meaning than its author expects.
    pub fn warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(path) = &self.path
            && std::fs::read(path).is_ok_and(|bytes| bytes.contains(&b'\r'))
        {
            lines.push(format!(
                "{}: the shell takes a carriage return as a part of a value or a comment. Save the \
                 file with Unix line ends",
                path.display()
            ));
        }
        if let Some(value @ ("True" | "Yes")) = self.get("USE_LONGNAME")
            && !self.get("NODENAME").is_some_and(|name| name.contains('@'))
        {
            lines.push(format!(
                "`RABBITMQ_USE_LONGNAME = {value}` has no effect. Write `true` before the first \
                 start, because it changes the node's name and data directory"
            ));
        }
        lines
    }

    /// The RabbitMQ and Erlang variables that the file sets and Leveret ignores, each with the
    /// file's path.
    pub fn unused(&self) -> impl Iterator<Item = (&str, &Path)> {
        let names = self.file.keys().map(String::as_str).filter(|name| {
            let short = name.strip_prefix("RABBITMQ_");
            short.is_some_and(|short| !USED.contains(&short)) || ERLANG.contains(name)
        });
        names.zip(std::iter::repeat_with(|| {
            self.path.as_deref().unwrap_or(Path::new(""))
        }))
    }
}

const COOKIE: &str = ".erlang.cookie";

/// The variables that Leveret reads, without the `RABBITMQ_` prefix.
const USED: &[&str] = &[
    "ENABLED_PLUGINS",
    "ENABLED_PLUGINS_FILE",
    "ADVANCED_CONFIG_FILE",
    "CONFIG_FILE",
    "CONFIG_FILES",
    "DEFAULT_PASS",
    "DEFAULT_USER",
    "DEFAULT_VHOST",
    "DIST_PORT",
    "ERLANG_COOKIE",
    "LOG",
    "LOGS",
    "LOG_BASE",
    "MNESIA_BASE",
    "MNESIA_DIR",
    "NODENAME",
    "NODE_IP_ADDRESS",
    "NODE_PORT",
    "PID_FILE",
    "SERVER_ADDITIONAL_ERL_ARGS",
    "SERVER_ERL_ARGS",
    "SERVER_START_ARGS",
    "USE_LONGNAME",
];

/// Erlang variables that such files commonly set without the prefix.
const ERLANG: &[&str] = &["CTL_ERL_ARGS", "ERL_EPMD_PORT", "ERL_INETRC"];

/// Runs a shell script and returns the variables that it adds to or changes in `before`.
fn run(path: &Path, before: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    let failed = |why: String| format!("{}: {why}", path.display());
    let whole = std::path::absolute(path).map_err(|e| failed(e.to_string()))?;
    let mut shell = Command::new("/bin/sh");
    if leveret_host::is_root()
        && let Some((user, group)) = unprivileged_owner(&whole)
    {
        shell.uid(user).gid(group);
    }
    // The script's output goes to standard error, so that it is not parsed as variables.
    let done = shell
        .args(["-c", r#"set -a; . "$0" >&2; exec env -0"#])
        .arg(whole)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .map_err(|e| failed(format!("/bin/sh: {e}")))?;
    if !done.status.success() {
        return Err(failed(format!("the shell ended with {}", done.status)));
    }
    let text = String::from_utf8_lossy(&done.stdout);
    let all = text.split('\0').filter_map(|line| line.split_once('='));
    let set = all.filter(|(name, value)| before.get(*name).is_none_or(|known| known != value));
    Ok(set
        .filter(|(name, _)| !SHELL_VARIABLES.contains(name))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

/// The user and group of a script, or of its directory, if that user is not root. Deployment tools
/// give both to the broker's user, who must not be able to run commands as root.
fn unprivileged_owner(script: &Path) -> Option<(u32, u32)> {
    const NO_GROUP: u32 = 65534;
    let entries = script.ancestors().take(2);
    let mut entries = entries.filter_map(|path| std::fs::metadata(path).ok());
    let entry = entries.find(|entry| entry.uid() != 0)?;
    let group = Some(entry.gid()).filter(|group| *group != 0);
    Some((entry.uid(), group.unwrap_or(NO_GROUP)))
}

/// Variables that the shell sets by itself.
const SHELL_VARIABLES: &[&str] = &["_", "OLDPWD", "PWD", "SHLVL"];

/// Replaces a private file atomically.
fn write_secret(dir: &Path, path: &Path, text: &str) -> std::io::Result<()> {
    use std::io::Write;
    leveret_host::private::create_dir_all(dir)?;
    let new = path.with_extension("new");
    // Another user may have a leftover file open.
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = leveret_host::private::file().create_new(true).open(&new)?;
    file.write_all(text.as_bytes())?;
    std::fs::rename(&new, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(process: &[(&str, &str)], file: &[(&str, &str)]) -> Environment {
        let map = |pairs: &[(&str, &str)]| {
            let pairs = pairs
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
            pairs.collect()
        };
        Environment {
            process: map(process),
            file: map(file),
            ..Environment::default()
        }
    }

    #[test]
    fn env_file_runs_as_a_script_and_yields_changed_variables() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rabbitmq-env.conf");
        let text = "# a comment\nNODENAME=rabbit@\"$(echo h1)\"\nexport ERL_EPMD_ADDRESS=10.0.0.1\necho noise\n\
            RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=\"-kernel inetrc '/etc/x' +S 2:2\"\nfalse\n";
        std::fs::write(&path, text).unwrap();
        let before = std::env::vars().collect();
        let set = run(&path, &before).unwrap();
        let names: Vec<&str> = set.keys().map(String::as_str).collect();
        let expected = [
            "ERL_EPMD_ADDRESS",
            "NODENAME",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
        ];
        assert_eq!(names, expected);
        assert_eq!(set["NODENAME"], "rabbit@h1");
        std::fs::write(&path, "exit 3").unwrap();
        assert!(run(&path, &before).unwrap_err().contains("exit status: 3"));
    }

    #[test]
    fn env_file_runs_as_the_user_who_can_change_it() {
        use std::os::unix::fs::{PermissionsExt, chown};
        for changed in ["rabbitmq-env.conf", "."] {
            let dir = tempfile::tempdir_in("/tmp").unwrap();
            let path = dir.path().join("rabbitmq-env.conf");
            std::fs::write(&path, "RUNS_AS=$(id -u)").unwrap();
            for entry in [dir.path(), &path] {
                std::fs::set_permissions(entry, PermissionsExt::from_mode(0o755)).unwrap();
            }
            let changed = dir.path().join(changed);
            if leveret_host::is_root() {
                chown(&changed, Some(12345), Some(12345)).unwrap();
            }
            let owner = std::fs::metadata(changed).unwrap().uid();
            let set = run(&path, &BTreeMap::new()).unwrap();
            assert_eq!(set["RUNS_AS"], owner.to_string());
        }
    }

    #[test]
    fn env_file_overrides_environment_except_for_pid_file() {
        let environment = of(
            &[
                ("RABBITMQ_NODENAME", "a@h"),
                ("RABBITMQ_PID_FILE", "/run/a"),
                ("LOG_BASE", "/not/ours"),
                ("SYS_PREFIX", "/p"),
            ],
            &[("RABBITMQ_NODENAME", "b@h"), ("PID_FILE", "/run/b")],
        );
        assert_eq!(environment.node_name(), "b@h");
        assert_eq!(environment.pid_file(), Path::new("/run/a"));
        assert_eq!(
            environment.data_dir(),
            Path::new("/p/var/lib/rabbitmq/mnesia/b@h")
        );
        assert_eq!(environment.log_file(false), None);
        let log = environment.log_file(true);
        assert_eq!(
            log.as_deref(),
            Some(Path::new("/p/var/log/rabbitmq/b@h.log"))
        );
    }

    #[test]
    fn paths_and_ports_follow_the_variables() {
        let environment = of(&[], &[("NODENAME", "c"), ("NODE_PORT", "5700")]);
        assert!(environment.node_name().starts_with("c@"));
        assert_eq!(environment.listener().as_deref(), Ok("5700"));
        assert_eq!(environment.dist_port(), Ok(25700));
        let environment = of(
            &[("RABBITMQ_MNESIA_BASE", "/d"), ("RABBITMQ_NODENAME", "c@h")],
            &[("RABBITMQ_NODE_IP_ADDRESS", "::1"), ("DIST_PORT", "7")],
        );
        assert_eq!(environment.listener().as_deref(), Ok("::1:5672"));
        assert_eq!(environment.dist_port(), Ok(7));
        assert_eq!(environment.data_dir(), Path::new("/d/c@h"));
        assert_eq!(environment.pid_file(), Path::new("/d/c@h.pid"));
        assert!(of(&[("RABBITMQ_NODE_PORT", "x")], &[]).listener().is_err());
    }

    #[test]
    fn cookie_from_environment_is_stored_with_mode_0600() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let prefix = dir.path().to_str().unwrap();
        let named = of(
            &[("SYS_PREFIX", prefix), ("RABBITMQ_ERLANG_COOKIE", "s")],
            &[],
        );
        let path = named.keep_cookie().unwrap().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "s");
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let found = of(&[("SYS_PREFIX", prefix)], &[]).keep_cookie().unwrap();
        assert_eq!(found, Some(path));
        assert_eq!(
            of(&[("SYS_PREFIX", "/nowhere")], &[]).keep_cookie(),
            Ok(None)
        );
    }

    #[test]
    fn root_prefers_the_rabbitmq_users_cookie() {
        let dir = tempfile::tempdir().unwrap();
        let (home, folder) = (dir.path().join("root"), dir.path().join("var/lib/rabbitmq"));
        for place in [&home, &folder] {
            std::fs::create_dir_all(place).unwrap();
            std::fs::write(place.join(COOKIE), "s").unwrap();
        }
        let (prefix, home_text) = (dir.path().to_str().unwrap(), home.to_str().unwrap());
        let mut found = of(&[("SYS_PREFIX", prefix), ("HOME", home_text)], &[]);
        assert_eq!(found.cookie_file(), Some(home.join(COOKIE)));
        found.is_root = true;
        assert_eq!(found.cookie_file(), Some(folder.join(COOKIE)));
        std::fs::remove_file(folder.join(COOKIE)).unwrap();
        assert_eq!(found.cookie_file(), Some(home.join(COOKIE)));
    }
}
