//! Gives a running backend new credentials, at a reload and when their files change. This is the only place that looks
//! for such a change, for all stores.

use hathi_config::DcsSection;
use hathi_dcs::PendingCredentials;
use hathi_disk::on_disk;
use parking_lot::Mutex;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::OwnedMutexGuard;

/// Time between two looks at the files.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which changed files must stay as they are. A certificate and its key are written one after the other, and
/// half of a password or of a list of authorities looks like a whole one.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Time limit for reading the files at a reload.
const RELOAD_LIMIT: Duration = Duration::from_secs(10);

/// Reads the credentials of a section for the backend, and blocks on their files.
pub(crate) type Prepare =
    Arc<dyn Fn(&DcsSection) -> Result<PendingCredentials, String> + Send + Sync>;

/// A section, and the content of its files at one moment.
#[derive(Clone, PartialEq)]
pub(crate) struct Reading {
    section: DcsSection,
    /// Hashes of this node's certificate, and of all files.
    certificate: u64,
    files: u64,
}

impl Reading {
    /// Blocks on the files. This must come before the backend reads them, so that no change is missed.
    pub(crate) fn of(section: DcsSection) -> Self {
        let (authorities, own) = section.certificate_files();
        let named = [authorities, own, section.key_file()].into_iter().flatten();
        let files = hash_of(named.map(Path::to_owned).chain(super::unnamed_files(&section)));
        Self { certificate: hash_of(own.map(Path::to_owned)), files, section }
    }
}

/// Returns a number that changes with the content of the files. It protects nothing.
fn hash_of(files: impl IntoIterator<Item = PathBuf>) -> u64 {
    let mut hasher = DefaultHasher::new();
    files.into_iter().for_each(|file| std::fs::read(file).ok().hash(&mut hasher));
    hasher.finish()
}

/// The credentials with which one backend reaches its store.
pub struct StoreCredentials {
    prepare: Prepare,
    /// Locked from the beginning of a renewal to its end.
    in_force: Arc<tokio::sync::Mutex<Reading>>,
    /// The reason why the files were not used at the last look.
    failure: Mutex<Option<String>>,
}

/// Credentials that can be used. Dropping this changes nothing.
#[must_use = "the old credentials stay in force until `apply` is called"]
pub struct Renewal<'a> {
    credentials: &'a StoreCredentials,
    in_force: OwnedMutexGuard<Reading>,
    reading: Reading,
    /// `None`: nothing has changed.
    pending: Option<PendingCredentials>,
}

impl Renewal<'_> {
    /// Puts the credentials in force.
    pub fn apply(mut self) {
        if let Some(pending) = self.pending {
            pending.apply();
            tracing::info!("{}: the new credentials are in force", self.reading.section.name());
        }
        *self.in_force = self.reading;
        *self.credentials.failure.lock() = None;
    }
}

impl StoreCredentials {
    pub(crate) fn new(first: Reading, prepare: Prepare) -> Arc<Self> {
        Arc::new(Self { prepare, in_force: Arc::new(first.into()), failure: Mutex::default() })
    }

    /// Creates credentials that belong to no backend, for tests of a reload.
    pub fn without_backend(section: DcsSection) -> Arc<Self> {
        Self::new(Reading::of(section), Arc::new(|_| Ok(PendingCredentials::new(|| {}))))
    }

    /// Reads the credentials of a section that was loaded again. Its other keys are ignored.
    ///
    /// # Errors
    /// One line that names the file which cannot be used.
    pub async fn prepare_reload(&self, new: &DcsSection) -> Result<Renewal<'_>, String> {
        let renewal = async {
            let in_force = self.in_force.clone().lock_owned().await;
            let reading = read(in_force.section.with_credentials_of(new)).await?;
            self.prepare_renewal(in_force, reading).await
        };
        let late = |_| Err("the files of the store's credentials were not read in time".to_owned());
        tokio::time::timeout(RELOAD_LIMIT, renewal).await.unwrap_or_else(late)
    }

    /// Applies each change of the files, and never ends. Changes of the configuration itself wait for a reload.
    pub async fn follow_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.look_at_files().await;
        }
    }

    /// Returns the reason why the files are not in force, as long as they cannot be used.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    async fn look_at_files(&self) {
        if let Err(why) = self.renew_from_files().await {
            let why = format!("the store's credentials stay as they were: {why}");
            if self.failure.lock().replace(why.clone()).as_ref() != Some(&why) {
                tracing::warn!("{why}");
            }
        }
    }

    /// There is no time limit, so that a disk that hangs holds only one thread. No call of the store waits for this.
    async fn renew_from_files(&self) -> Result<(), String> {
        let before = self.in_force.lock().await.clone();
        let first = read(before.section.clone()).await;
        if first.as_ref() == Ok(&before) {
            *self.failure.lock() = None;
            return Ok(());
        }
        tokio::time::sleep(SETTLE_TIME).await;
        let in_force = self.in_force.clone().lock_owned().await;
        let second = read(in_force.section.clone()).await;
        if second == first {
            self.prepare_renewal(in_force, second?).await?.apply();
        }
        Ok(())
    }

    async fn prepare_renewal(
        &self,
        in_force: OwnedMutexGuard<Reading>,
        reading: Reading,
    ) -> Result<Renewal<'_>, String> {
        let mut pending = None;
        if reading != *in_force {
            let (prepare, section) = (self.prepare.clone(), reading.section.clone());
            let has_new_certificate = reading.certificate != in_force.certificate;
            let prepared = on_disk(move || {
                let prepared = prepare(&section).map_err(io::Error::other)?;
                if let Some(file) = section.certificate_files().1.filter(|_| has_new_certificate) {
                    check_validity(file, SystemTime::now()).map_err(io::Error::other)?;
                }
                Ok(prepared)
            });
            pending = Some(prepared.await?);
        }
        Ok(Renewal { credentials: self, in_force, reading, pending })
    }
}

async fn read(mut section: DcsSection) -> Result<Reading, String> {
    on_disk(move || Ok(section.read_secret_files().map(|()| Reading::of(section)))).await?
}

/// Refuses a certificate that the store would refuse for its dates. OpenSSL does not check those of its own.
fn check_validity(file: &Path, now: SystemTime) -> Result<(), String> {
    let named = |why: &str| format!("{}: {why}", file.display());
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let chain = hathi_tls::certificates(file).map_err(|why| named(&why))?;
    // The file may also have authorities, in any order. The store may not need those.
    let own = chain
        .iter()
        .filter(|one| chain.iter().all(|other| other == *one || one.issued(other).as_raw() != 0));
    let mut fault = None;
    for certificate in own {
        fault = Some(match hathi_tls::validity(certificate).map_err(|why| named(&why))? {
            valid if now < *valid.start() => "the certificate is not valid yet",
            valid if now > *valid.end() => "the certificate has expired; renew it",
            _ => return Ok(()),
        });
    }
    fault.map_or(Ok(()), |why| Err(named(why)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_config::{ALL_STORES, Environment};
    use hathi_test_support::certs::Certs;

    /// Loads a node's file whose section `consul` has these keys.
    fn section(keys: &str) -> DcsSection {
        let login = "{username: u, password: dummy}";
        let file = format!(
            "scope: demo\nname: a\nrestapi: {{listen: '127.0.0.1:8008'}}\nconsul: {{scheme: https, {keys}}}\n\
             postgresql: {{listen: '127.0.0.1:5432', connect_address: '127.0.0.1:5432', data_dir: /data, \
             authentication: {{superuser: {login}, replication: {login}}}}}\n"
        );
        let environment: Environment =
            [("PATRONI_CONFIGURATION".to_owned(), file)].into_iter().collect();
        hathi_config::load(None, &environment, ALL_STORES).expect("a good file").0.dcs
    }

    /// What reaches the backend, and when a failure is reported.
    #[tokio::test]
    async fn only_changed_and_usable_files_are_applied() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [ours, renewed] = [0, 1].map(|n| Certs::make(dirs[n].path()));
        let token = dirs[0].path().join("token");
        std::fs::write(&token, "one").unwrap();
        let keys = format!("token_file: {token:?}, cert: {:?}", ours.cert);
        let applied = Arc::new(Mutex::new(Vec::new()));
        let tokens = applied.clone();
        let prepare: Prepare = Arc::new(move |section| {
            let DcsSection::Consul(consul) = section else { panic!("another store") };
            let (tokens, token) = (tokens.clone(), consul.token.clone().unwrap());
            Ok(PendingCredentials::new(move || tokens.lock().push(token.expose().to_owned())))
        });
        let credentials = StoreCredentials::new(Reading::of(section(&keys)), prepare);
        let certificate = std::fs::read_to_string(&renewed.cert).unwrap();
        for (file, content, expected, failure) in [
            (&token, "one", &[][..], None),
            (&token, "", &[], Some("token: the first line is empty")),
            (&token, "one", &[], None),
            (&token, "two\n", &["two"], None),
            (&ours.cert, &certificate[..100], &["two"], Some("leaf.crt")),
            (&ours.cert, &certificate, &["two", "two"], None),
        ] {
            std::fs::write(file, content).unwrap();
            credentials.look_at_files().await;
            assert_eq!(*applied.lock(), expected, "{content}");
            match (credentials.failure(), failure) {
                (Some(why), Some(words)) => assert!(why.contains(words), "{why}"),
                (why, words) => assert_eq!(why.as_deref(), words),
            }
        }
        let reloaded = section("token: three");
        drop(credentials.prepare_reload(&reloaded).await.unwrap());
        assert_eq!(applied.lock().len(), 2, "a reload that is given up changes nothing");
        credentials.prepare_reload(&reloaded).await.unwrap().apply();
        std::fs::write(&token, "four").unwrap();
        credentials.look_at_files().await;
        assert_eq!(*applied.lock(), ["two", "two", "three"], "the file is not named any more");

        let (now, week) = (SystemTime::now(), Duration::from_secs(7 * 86_400));
        assert!(check_validity(&ours.cert, now - week).unwrap_err().contains("not valid yet"));
        assert!(check_validity(&ours.cert, now + week).unwrap_err().contains("has expired"));
    }
}
