//! The release and commit of this binary.

use std::sync::{LazyLock, OnceLock};

use leveret_cluster::version::VersionRange;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit that `leveret --version` and `cluster_status` show. Call it before anything else
/// in this crate. Only the first call counts, and an empty text means that the commit is unknown.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit.trim());
}

/// The commit, unless the binary was built without git.
fn commit() -> Option<&'static str> {
    COMMIT.get().copied().filter(|commit| !commit.is_empty())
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
