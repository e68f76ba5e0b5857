//! Cookie rotation: a node has several cookies for a while, and reloads their files.
//!
//! An acceptor answers with the cookie that the dialler proved. A dialler tries its cookies in
//! order, each on a new connection. The handshake's bytes are the same as with one cookie.

use std::path::{Path, PathBuf};

use leveret_tls::{FileError, Loaded, Watched};

use super::hello::Cookie;

/// The cookies of a node.
pub(super) struct Cookies {
    first: Cookie,
    others: Vec<Cookie>,
    path: PathBuf,
}

fn second_path(path: &Path) -> PathBuf {
    let mut second = path.as_os_str().to_owned();
    second.push(".second");
    second.into()
}

impl Cookies {
    #[allow(clippy::disallowed_methods, reason = "the operator's files")]
    fn load(path: &Path, configured: Option<&Cookie>) -> Result<Cookies, FileError> {
        let load = |path| Cookie::load(path).map_err(|error| FileError::new(path, error.reason));
        let (first, second) = (load(path)?, second_path(path));
        let second = second.exists().then(|| load(&second)).transpose()?;
        Ok(Cookies {
            first,
            others: second.into_iter().chain(configured.cloned()).collect(),
            path: path.to_owned(),
        })
    }

    fn all(&self) -> impl Iterator<Item = &Cookie> {
        std::iter::once(&self.first).chain(&self.others)
    }
}

impl Loaded for Cookies {
    fn objection(&self, current: &Self) -> Option<FileError> {
        let is_kept = |old: &Cookie| self.all().any(|new| new.secret == old.secret);
        let reason = format!(
            "the new cookie would lock out nodes that have the old one. Keep the old one in {} \
             until all nodes have the new one",
            second_path(&self.path).display()
        );
        (!current.all().any(is_kept)).then(|| FileError::new(&self.path, reason))
    }
}

impl Cookie {
    /// Loads the cookie at `path`, and the one in `PATH.second` if that exists. Both are reloaded
    /// when they change and on SIGHUP. `configured` is a further cookie. Blocks.
    ///
    /// # Errors
    /// As [`Cookie::load`], for either file.
    pub fn watch(path: &Path, configured: Option<Cookie>) -> Result<Cookie, FileError> {
        let (paths, path) = (vec![path.to_owned(), second_path(path)], path.to_owned());
        let load = move || Cookies::load(&path, configured.as_ref());
        let files = Watched::load("cookie files", paths, load)?;
        files.watch();
        Ok(Cookie {
            secret: files.current().first.secret.clone(),
            files: Some(files),
        })
    }

    /// The cookies that are valid now, in the order in which a dialler tries them.
    pub(crate) fn candidates(&self) -> Vec<Cookie> {
        match &self.files {
            Some(files) => files.current().all().cloned().collect(),
            None => vec![self.clone()],
        }
    }
}
