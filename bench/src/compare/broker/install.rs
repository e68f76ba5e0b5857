//! Chooses the RabbitMQ that a comparison runs, and installs RabbitMQ 4 from conda-forge.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::error::{Context, Error, Result};
use crate::flags::Flags;

/// The package and version in conda-forge. `bench/fleet.py` reads the same file.
const PACKAGE: &str = include_str!("../../../rabbitmq.txt");
/// The conda environment without `--rabbitmq-env`.
const DEFAULT_ENV: &str = "target/tools/rabbitmq-4";
const DEBIAN_SCRIPT: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";
/// The start script within a conda environment. The wrapper in `bin` would change the directory.
const CONDA_SCRIPT: &str = "lib/rabbitmq/sbin/rabbitmq-server";

/// An installed RabbitMQ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Installation {
    /// The start script. The CLI tools are in the same folder.
    pub(super) script: PathBuf,
    /// The folder of its own Erlang, if it does not use the one on `PATH`.
    pub(super) erlang: Option<PathBuf>,
    /// Where it comes from, for the report.
    pub(super) origin: &'static str,
}

impl Installation {
    fn system(script: &str, origin: &'static str) -> Installation {
        Installation {
            script: script.into(),
            erlang: None,
            origin,
        }
    }

    fn debian() -> Installation {
        Installation::system(DEBIAN_SCRIPT, "Debian's package")
    }
}

/// The flags `--rabbitmq-script` and `--rabbitmq-env`.
pub(super) struct Sources {
    pub(super) script: Option<String>,
    env: Option<String>,
}

impl Sources {
    pub(super) fn take(flags: &mut Flags) -> Result<Sources> {
        Ok(Sources {
            script: flags.text("rabbitmq-script")?,
            env: flags.text("rabbitmq-env")?,
        })
    }

    /// Returns the RabbitMQ to run, and installs it if necessary. Mirrored classic queues need
    /// Debian's 3.10, because RabbitMQ 4 has none.
    ///
    /// # Errors
    /// The installation fails.
    pub(super) fn provide(&self, needs_mirroring: bool) -> Result<Installation> {
        if let Some(script) = &self.script {
            return Ok(Installation::system(script, "the given start script"));
        }
        if needs_mirroring {
            return Ok(Installation::debian());
        }
        let env = self.env.as_deref().unwrap_or(DEFAULT_ENV);
        let env = std::path::absolute(env).context("--rabbitmq-env")?;
        let script = env.join(CONDA_SCRIPT);
        if script.exists() || install(&env)? {
            return Ok(Installation {
                script,
                erlang: Some(env.join("bin")),
                origin: "conda-forge's package",
            });
        }
        let missing = format!(
            "RabbitMQ is not in {}, and micromamba is not installed",
            env.display()
        );
        if self.env.is_some() || !Path::new(DEBIAN_SCRIPT).exists() {
            return Err(Error::Failed(missing));
        }
        eprintln!("{missing}; using Debian's RabbitMQ");
        Ok(Installation::debian())
    }
}

/// Installs the package into `env`. Returns false if micromamba is missing.
fn install(env: &Path) -> Result<bool> {
    // `create` would replace an environment that holds other packages.
    let verb = if env.join("conda-meta").exists() {
        "install"
    } else {
        "create"
    };
    let status = Command::new("micromamba")
        .args([verb, "-qy", "-c", "conda-forge", PACKAGE.trim(), "-p"])
        .arg(env)
        .status();
    match status {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        status => match status.context("running micromamba")? {
            status if status.success() => Ok(true),
            status => Err(Error::Failed(format!(
                "micromamba could not install {}: {status}",
                PACKAGE.trim()
            ))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conda_is_used_except_for_mirroring_and_a_given_script() {
        let env = tempfile::tempdir().unwrap();
        let script = env.path().join(CONDA_SCRIPT);
        std::fs::create_dir_all(script.parent().unwrap()).unwrap();
        std::fs::write(&script, "").unwrap();
        let mut sources = Sources {
            script: None,
            env: env.path().to_str().map(str::to_owned),
        };
        let conda = sources.provide(false).unwrap();
        assert_eq!(conda.script, script);
        assert_eq!(conda.erlang, Some(env.path().join("bin")));
        assert_eq!(sources.provide(true).unwrap(), Installation::debian());
        sources.script = Some("/opt/rabbitmq-server".into());
        for needs_mirroring in [false, true] {
            let given = sources.provide(needs_mirroring).unwrap();
            assert_eq!(given.script, Path::new("/opt/rabbitmq-server"));
        }
    }
}
