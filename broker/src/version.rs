//! The release and commit of this binary.

use std::sync::LazyLock;

use leveret_cluster::version::VersionRange;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The commit, unless the binary was built without git.
fn commit() -> Option<&'static str> {
    option_env!("LEVERET_COMMIT").filter(|commit| !commit.is_empty())
}

/// The build as `cluster_status` shows it, such as `0.2.0+1a2b3c4`.
pub(crate) static BUILD: LazyLock<String> = LazyLock::new(|| match commit() {
    Some(commit) => format!("{RELEASE}+{commit}"),
    None => RELEASE.to_owned(),
});

/// The text of `leveret --version`, after the program's name.
pub(crate) static DESCRIPTION: LazyLock<String> = LazyLock::new(|| {
    let commit = commit().unwrap_or("unknown");
    let range = VersionRange::SUPPORTED;
    format!("{RELEASE} (commit {commit}, protocol versions {range})")
});
