//! Names the commit from which the `leveret` binary is built.
//!
//! This is a macro and not a build script, because cargo compiles a whole package again when its
//! build script runs. With the macro, a new commit compiles only the file that calls it.

#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to the short id of the checkout's `HEAD`, as a `&'static str`. The text is empty if the
/// source is not in a git checkout. The calling package must be a top-level folder of the checkout.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let head = package.parent().and_then(Head::of).unwrap_or_default();
    // Cargo compiles the caller again when an included file changes.
    let files = head.files.iter().filter_map(|file| file.to_str());
    let includes = files.map(|file| format!("const _: &[u8] = include_bytes!({file:?});"));
    format!("{{ {} {:?} }}", String::from_iter(includes), head.commit)
        .parse()
        .expect("constants and a string literal are valid tokens")
}

/// The current commit of a checkout.
#[derive(Default)]
struct Head {
    commit: String,
    /// Git changes at least one of these files when the commit changes.
    files: Vec<PathBuf>,
}

impl Head {
    fn of(checkout: &Path) -> Option<Head> {
        // An unpacked source archive may lie inside an unrelated repository.
        if !checkout.join(".git").exists() {
            return None;
        }
        let branch = git(checkout, &["symbolic-ref", "HEAD"]);
        let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
        let files = names.filter_map(|name| git(checkout, &["rev-parse", "--git-path", name]));
        let files = files.map(|file| checkout.join(file));
        Some(Head {
            commit: git(checkout, &["rev-parse", "--short=7", "HEAD"])?,
            files: files.filter(|file| file.is_file()).collect(),
        })
    }
}

/// The output of a git command that succeeds.
fn git(folder: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    let output = command.current_dir(folder).args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add_commit(checkout: &Path) {
        let command = "-c user.name=test -c user.email=test@leveret.invalid -c commit.gpgsign=false \
                       commit --allow-empty --message=test";
        git(checkout, &Vec::from_iter(command.split_whitespace())).unwrap();
    }

    fn contents(head: &Head) -> Vec<Vec<u8>> {
        let files = head.files.iter();
        files.map(|file| std::fs::read(file).unwrap()).collect()
    }

    #[test]
    fn a_commit_changes_a_watched_file_on_any_kind_of_head() {
        let folder = tempfile::tempdir().unwrap();
        let checkout = folder.path();
        git(checkout, &["init"]).unwrap();
        add_commit(checkout);
        let steps: [&[&str]; 3] = [
            &["status"],
            &["pack-refs", "--all"],
            &["checkout", "--detach"],
        ];
        for step in steps {
            git(checkout, step).unwrap();
            let head = Head::of(checkout).unwrap();
            let before = contents(&head);
            add_commit(checkout);
            assert_ne!(contents(&head), before, "after {step:?}");
            assert_ne!(Head::of(checkout).unwrap().commit, head.commit);
        }
    }

    #[test]
    fn an_archive_inside_another_repository_has_no_commit() {
        let folder = tempfile::tempdir().unwrap();
        git(folder.path(), &["init"]).unwrap();
        add_commit(folder.path());
        let archive = folder.path().join("leveret");
        std::fs::create_dir(&archive).unwrap();
        assert!(Head::of(&archive).is_none());
    }
}
