//! Replaces the credentials of a backend while it runs.
//!
//! There are two steps, so that a reload can apply its whole file or nothing: the first one reads the files and may
//! fail, and the second one cannot fail. A backend never looks for changed files itself; `hathi-stores` does.

use parking_lot::Mutex;
use std::sync::Arc;

/// A backend whose certificates, tokens and logins can be replaced without the loss of its lease.
pub trait Renewable {
    /// The settings that name the credentials.
    type Config;

    /// Reads the credentials of `config`, and changes nothing yet. The other settings in it must be those with which
    /// the backend was opened. Blocks on the files.
    ///
    /// # Errors
    /// One line that names the file which cannot be used.
    fn prepare_credentials(&self, config: &Self::Config) -> Result<PendingCredentials, String>;
}

/// Credentials that were read and can be used.
#[must_use = "the old credentials stay in force until `apply` is called"]
pub struct PendingCredentials(Box<dyn FnOnce() + Send>);

impl PendingCredentials {
    /// Wraps the step that puts the credentials in force. That step must not block.
    pub fn new(apply: impl FnOnce() + Send + 'static) -> Self {
        Self(Box::new(apply))
    }

    /// Puts the credentials in force: each connection that begins after this call uses them.
    pub fn apply(self) {
        (self.0)();
    }
}

/// The credentials in force, in the form in which a backend uses them. Clones share them.
pub struct ActiveCredentials<T> {
    read_first: Arc<dyn Fn() -> Result<T, String> + Send + Sync>,
    current: Arc<Mutex<Option<Arc<T>>>>,
}

impl<T> Clone for ActiveCredentials<T> {
    fn clone(&self) -> Self {
        Self { read_first: self.read_first.clone(), current: self.current.clone() }
    }
}

impl<T: Send + Sync + 'static> ActiveCredentials<T> {
    /// Creates credentials that `read_first` reads at each use, until it has succeeded or they were replaced.
    pub fn new(read_first: impl Fn() -> Result<T, String> + Send + Sync + 'static) -> Self {
        Self { read_first: Arc::new(read_first), current: Arc::default() }
    }

    /// Returns the credentials. Blocks on the files as long as there are none.
    ///
    /// # Errors
    /// There have never been usable ones. One line that names the file.
    pub fn get(&self) -> Result<Arc<T>, String> {
        if let Some(current) = self.current.lock().clone() {
            return Ok(current);
        }
        let first = Arc::new((self.read_first)()?);
        Ok(self.current.lock().get_or_insert(first).clone())
    }

    /// True if these credentials, which [`Self::get`] returned, have been replaced since.
    pub fn is_outdated(&self, used: &Arc<T>) -> bool {
        self.current.lock().as_ref().is_some_and(|current| !Arc::ptr_eq(current, used))
    }

    /// Returns the step that replaces the credentials by `new`.
    pub fn prepare(&self, new: T) -> PendingCredentials {
        let current = self.current.clone();
        PendingCredentials::new(move || *current.lock() = Some(Arc::new(new)))
    }
}
