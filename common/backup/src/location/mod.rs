//! A backup location: a directory, or a prefix in an object store bucket.
//!
//! * [`settings`] and [`azure`] read the store's configuration from the environment.
//! * [`connector`] applies timeouts that suit slow networks, and [`upload`] implements multipart uploads.
//! * [`cause`] classifies the store's errors.
//!
//! **Invariant**: an outage of a few minutes delays operations on the location, but has no other effect.

mod azure;
mod cause;
mod connector;
#[cfg(test)]
mod mock;
mod settings;
#[cfg(test)]
mod tests;
mod upload;

use std::fmt;
use std::ops::Range;
use std::path::{Path as FilePath, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{
    ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _, ObjectStoreScheme, RetryConfig,
};
use stela_common::fs;
use stela_types::backoff::Backoff;
use url::Url;

pub use self::settings::Settings;
pub(crate) use self::upload::Upload;
use crate::layout::PRIVATE_FILES;

/// How long to retry if the location has never responded. This is short because its address may be wrong.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to retry if the location has responded before.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(900);
/// The initial and the maximum delay between retries.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// The interval between reports of a continuing outage.
const OUTAGE_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The message suffix for a file system permission error.
const PERMISSION_DENIED_HINT: &str = ": permission denied. The user of the servers and the one of this command must both be able to write there: run it as the user of the servers, or give the directory to a group of both";
/// The `statfs` types of network file systems. All other types are assumed to be on a local disk.
const REMOTE_FILE_SYSTEMS: [u64; 10] = [
    0x6969,      // NFS
    0x517b,      // SMB
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB 2
    0x6573_5546, // FUSE
    0x00c3_6400, // Ceph
    0x0bd0_0bd0, // Lustre
    0x0102_1997, // 9P
    0x5346_414f, // AFS
    0x0116_1970, // GFS2
];

/// An error of a backup or restore operation. Messages never contain credentials.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The file does not exist.
    #[error("{0}")]
    Missing(String),
    /// The location does not exist, rejects the request, or is full.
    #[error("{0}")]
    Location(String),
    /// The location is unreachable or overloaded.
    #[error("{0}")]
    Unavailable(String),
    /// A file differs from what was written.
    #[error("{0}")]
    Corrupt(String),
    /// The request is invalid, or the cluster cannot carry it out.
    #[error("{0}")]
    Rejected(String),
}

/// The kind of storage behind a location.
#[derive(Clone)]
enum Backend {
    Directory(PathBuf),
    Bucket(Arc<dyn MultipartStore>),
}

/// An open backup location.
#[derive(Clone)]
pub struct BackupLocation {
    store: Arc<dyn ObjectStore>,
    backend: Backend,
    prefix: Path,
    url: String,
    settings: Settings,
    /// Whether the location has ever responded. If so, an outage is assumed to be temporary.
    has_responded: Arc<AtomicBool>,
    /// Whether the store may keep deleted objects, as far as its responses have shown.
    keeps_versions: Arc<AtomicBool>,
    /// The callback that reports an outage.
    report_outage: fn(&str),
}

impl fmt::Debug for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupLocation({})", self.url)
    }
}

/// The destination of a large file that is written incrementally.
pub(crate) enum LargeFile {
    /// The path of the file, if the location is a directory.
    File(PathBuf),
    /// A multipart upload, if the location is a bucket.
    Upload(Box<Upload>),
}

impl BackupLocation {
    /// Opens a location given as an absolute directory path or as a URL such as `s3://bucket/folder`. Nothing is read
    /// or written yet.
    ///
    /// # Errors
    /// Fails if the URL or a setting is invalid.
    pub fn open(url: &str, settings: Settings) -> Result<Self, Error> {
        let parsed = parse(url)?;
        let (scheme, prefix) = scheme(&parsed)?;
        let opener = StoreOpener { url, settings: &settings };
        let client = opener.client_options()?;

        // Google's responses do not show whether a bucket keeps deleted objects, and it does so by default.
        let keeps_versions =
            Arc::new(AtomicBool::new(scheme == ObjectStoreScheme::GoogleCloudStorage));
        let (store, backend) = match scheme {
            ObjectStoreScheme::Local => opener.open_directory(&parsed)?,
            _ => opener.open_bucket(&scheme, client, &keeps_versions)?,
        };

        // The store of a directory is already rooted at its path.
        let prefix =
            if matches!(backend, Backend::Directory(_)) { Path::default() } else { prefix };
        let report_outage = |reason: &str| {
            tracing::warn!(why = reason, "the backup location is unavailable; retrying")
        };
        Ok(Self {
            store,
            backend,
            prefix,
            url: url.into(),
            settings,
            has_responded: Arc::default(),
            keeps_versions,
            report_outage,
        })
    }

    /// Records whether the location has responded to another server. If so, it is known to exist and gets the longer
    /// outage timeout.
    #[must_use]
    pub fn with_known_reachable(self, has_responded: bool) -> Self {
        self.has_responded.fetch_or(has_responded, Ordering::Relaxed);
        self
    }

    /// Reopens an S3 location with a checksum on every upload, which object lock requires. The setting is sent to the
    /// tablets with the others. It is not the default because some compatible stores reject it. Returns `None` if it
    /// would change nothing.
    pub(crate) fn with_checksums(&self) -> Option<Self> {
        const SETTING: &str = "aws_checksum_algorithm";
        let (scheme, _) = scheme(&parse(&self.url).ok()?).ok()?;
        if scheme != ObjectStoreScheme::AmazonS3 || self.settings.0.contains_key(SETTING) {
            return None;
        }

        let mut settings = self.settings.clone();
        settings.0.insert(SETTING.into(), "sha256".into());
        let location = Self::open(&self.url, settings).ok()?;
        Some(
            location
                .with_known_reachable(self.has_responded.load(Ordering::Relaxed))
                .with_outage_reporter(self.report_outage),
        )
    }

    /// Sets the callback that reports outages to the user.
    #[must_use]
    pub fn with_outage_reporter(self, report_outage: fn(&str)) -> Self {
        Self { report_outage, ..self }
    }

    /// Returns whether the location is known to be remote: a bucket or a network file system.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        match &self.backend {
            Backend::Bucket(_) => true,
            Backend::Directory(dir) => rustix::fs::statfs(dir).is_ok_and(|stats| {
                REMOTE_FILE_SYSTEMS.contains(&(stats.f_type.cast_unsigned() & 0xffff_ffff))
            }),
        }
    }

    /// Whether deleted files may still use space, because the bucket has versioning, object lock or soft delete. The
    /// result is reliable after a deletion.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Ordering::Relaxed)
    }

    /// The directory or URL, as it was given.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the settings with which the location was opened.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Starts a large file of about `expected` bytes.
    pub(crate) async fn create_large_file(
        &self,
        name: &str,
        expected: u64,
    ) -> Result<LargeFile, Error> {
        Ok(match &self.backend {
            Backend::Directory(dir) => LargeFile::File(dir.join(name)),
            Backend::Bucket(store) => {
                LargeFile::Upload(Box::new(Upload::begin(self, store, name, expected).await?))
            }
        })
    }

    /// Runs `request`, retrying with exponential backoff while the location is unavailable and the outage timeout has
    /// not expired.
    async fn with_retries<T, F>(&self, name: &str, request: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut outage_start = None;
        let mut last_report = None;
        let mut backoff = RETRY_BACKOFF;

        loop {
            let error = match request().await {
                Ok(response) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => self.error(name, &error),
            };

            // A location that has never responded may have a wrong address, so it gets less time.
            let started_at = *outage_start.get_or_insert_with(Instant::now);
            let timeout = if self.has_responded.load(Ordering::Relaxed) {
                OUTAGE_TIMEOUT
            } else {
                FIRST_CONTACT_TIMEOUT
            };
            let pause = backoff.next_delay();
            if !matches!(error, Error::Unavailable(_)) || started_at.elapsed() + pause > timeout {
                return Err(error);
            }

            if last_report
                .is_none_or(|last_report: Instant| last_report.elapsed() > OUTAGE_REPORT_INTERVAL)
            {
                last_report = Some(Instant::now());
                (self.report_outage)(&error.to_string());
            }
            tokio::time::sleep(pause).await;
        }
    }

    pub(crate) fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), |path, part| path.join(part))
    }

    pub(crate) fn error(&self, name: &str, error: &object_store::Error) -> Error {
        let message = |suffix: &str| format!("{}/{name}{suffix}", self.url);
        match error {
            object_store::Error::NotFound { .. } => Error::Missing(message(" is not there")),
            error if is_permission_denied(error) => {
                Error::Location(message(PERMISSION_DENIED_HINT))
            }
            error => {
                let cause::Cause { text, is_retryable, store_responded } =
                    cause::classify(error, &self.settings);
                self.has_responded.fetch_or(store_responded, Ordering::Relaxed);
                let kind = if is_retryable { Error::Unavailable } else { Error::Location };
                kind(message(&format!(": {text}")))
            }
        }
    }

    /// Converts a file system error on the file `name`.
    pub(crate) fn io_error(&self, name: &str, error: &std::io::Error) -> Error {
        match error.kind() {
            std::io::ErrorKind::PermissionDenied => {
                Error::Location(format!("{}/{name}{PERMISSION_DENIED_HINT}", self.url))
            }
            _ => Error::Location(format!("{}/{name}: {error}", self.url)),
        }
    }

    /// Reads a small file.
    ///
    /// # Errors
    /// Fails if the file does not exist or the location is unreachable.
    pub async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let path = self.path(name);
        self.with_retries(name, || async { self.store.get(&path).await?.bytes().await }).await
    }

    /// Writes a small file, atomically replacing any existing one.
    ///
    /// # Errors
    /// Fails if the location rejects the write or is full.
    pub async fn write(&self, name: &str, bytes: impl Into<Bytes>) -> Result<(), Error> {
        let path = self.path(name);
        let bytes = bytes.into();
        self.with_retries(name, || self.store.put(&path, bytes.clone().into())).await?;
        self.share_with_group(name);
        Ok(())
    }

    /// In a directory, grants the directory's owner and group access to a file, because servers and operators may be
    /// different users. Other users get no access, and only the owner can read files with password hashes.
    pub(crate) fn share_with_group(&self, name: &str) {
        let Backend::Directory(location) = &self.backend else { return };
        let group = fs::mode(location).unwrap_or(0) & 0o070;

        // The folders that lead to the file must be accessible too.
        let mut path = location.clone();
        for part in name.split('/') {
            path.push(part);
            fs::share_owner(&path, location);
            match fs::mode(&path) {
                // A folder keeps its setuid, setgid and sticky bits (0o7000). A file is never executable.
                Some(mode) if path.is_dir() => fs::set_mode(&path, mode & 0o7000 | 0o700 | group),
                Some(_) if PRIVATE_FILES.contains(&part) => fs::set_mode(&path, 0o600),
                Some(_) => fs::set_mode(&path, 0o600 | group & 0o060),
                None => {}
            }
        }
    }

    /// Sets a file's modification time to now. Returns `false` if that fails or the location is a bucket.
    pub(crate) fn touch(&self, name: &str) -> bool {
        let Backend::Directory(dir) = &self.backend else { return false };
        let file = fs::open_read(dir.join(name));
        file.is_ok_and(|file| file.set_modified(SystemTime::now()).is_ok())
    }

    /// Deletes a file. A missing file is not an error.
    ///
    /// # Errors
    /// Fails if the location rejects the request.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        match self.with_retries(name, || self.store.delete(&path)).await {
            Ok(()) | Err(Error::Missing(_)) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Lists the names of the top-level folders.
    ///
    /// # Errors
    /// Fails if the location rejects the request or is unreachable.
    pub async fn folders(&self) -> Result<Vec<String>, Error> {
        let prefix = Some(&self.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let listing = self.with_retries("", || self.store.list_with_delimiter(prefix)).await?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        Ok(listing.common_prefixes.iter().filter_map(name).collect())
    }

    /// Lists the files in a folder, with their paths and metadata.
    ///
    /// # Errors
    /// Fails if the location rejects the request or is unreachable.
    pub async fn files(&self, folder: &str) -> Result<Vec<(String, ObjectMeta)>, Error> {
        let path = self.path(folder);
        let files = self
            .with_retries(folder, || self.store.list(Some(&path)).try_collect::<Vec<_>>())
            .await?;

        let named = files.into_iter().map(|meta| {
            let name = meta.location.filename().unwrap_or_default();
            (format!("{folder}/{name}"), meta)
        });
        Ok(named.collect())
    }

    /// Returns the length of a file.
    ///
    /// # Errors
    /// Fails if the file does not exist or the location is unreachable.
    pub async fn length(&self, name: &str) -> Result<u64, Error> {
        let path = self.path(name);
        Ok(self.with_retries(name, || self.store.head(&path)).await?.size)
    }

    /// Reads a byte range of a file.
    pub(crate) async fn read_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.path(name);
        self.with_retries(name, || self.store.get_range(&path, range.clone())).await
    }
}

/// Creates the object store behind a location.
struct StoreOpener<'a> {
    url: &'a str,
    settings: &'a Settings,
}

impl StoreOpener<'_> {
    /// Validates the settings, and returns the options of the HTTP client.
    fn client_options(&self) -> Result<ClientOptions, Error> {
        self.settings.validate().map_err(|e| self.error(&e))?;
        let roots = self.settings.root_certificates().map_err(|e| self.error(&e))?;

        let client = ClientOptions::new()
            .with_connect_timeout(Duration::from_secs(5))
            .with_timeout_disabled();
        Ok(roots.into_iter().fold(client, ClientOptions::with_root_certificate))
    }

    /// Opens a directory, which must exist.
    fn open_directory(&self, url: &Url) -> Result<(Arc<dyn ObjectStore>, Backend), Error> {
        let dir = url.to_file_path().map_err(|()| self.error(&"it is not a path"))?;
        if !dir.is_dir() {
            let text = format!(
                "{} is not a directory here: check its name; a backup location must exist, and be mounted at every server",
                dir.display()
            );
            return Err(Error::Location(text));
        }

        // A new file is private until it is shared with the directory's group.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        let files = LocalFileSystem::new_with_prefix(&dir).map_err(|e| self.error(&e))?;
        Ok((Arc::new(files.with_fsync(true)), Backend::Directory(dir)))
    }

    /// Opens a bucket, whose responses update `keeps_versions`.
    fn open_bucket(
        &self,
        scheme: &ObjectStoreScheme,
        client: ClientOptions,
        keeps_versions: &Arc<AtomicBool>,
    ) -> Result<(Arc<dyn ObjectStore>, Backend), Error> {
        // Keep the retries of `object_store` short. Our own retry loop signs each attempt afresh.
        let retry = RetryConfig {
            max_retries: 2,
            retry_timeout: Duration::from_secs(5),
            ..RetryConfig::default()
        };
        let connector = connector::StoreConnector { keeps_versions: keeps_versions.clone() };

        // The builders have the same methods, but share no trait.
        macro_rules! bucket {
            ($builder:ident, $key:ident, $($defaults:expr),*) => {{
                let mut builder = $builder::new()
                    .with_client_options(client)
                    .with_retry(retry)
                    .with_http_connector(connector)
                    .with_url(self.url);
                $(builder = builder.with_config($defaults, "true");)*
                for (name, value) in &self.settings.0 {
                    if let Ok(key) = $key::from_str(name) {
                        builder = builder.with_config(key, value);
                    }
                }

                let store = Arc::new(builder.build().map_err(|e| self.error(&e))?);
                Ok((store.clone() as Arc<dyn ObjectStore>, Backend::Bucket(store)))
            }};
        }

        match scheme {
            ObjectStoreScheme::AmazonS3 => {
                // Not every store can delete several files with one request.
                bucket!(AmazonS3Builder, AmazonS3ConfigKey, AmazonS3ConfigKey::DisableBulkDelete)
            }
            ObjectStoreScheme::GoogleCloudStorage => {
                bucket!(GoogleCloudStorageBuilder, GoogleConfigKey,)
            }
            ObjectStoreScheme::MicrosoftAzure => bucket!(MicrosoftAzureBuilder, AzureConfigKey,),
            _ => {
                let text =
                    "it must be a directory, or a URL that starts with s3://, gs:// or az://";
                Err(self.error(&text))
            }
        }
    }

    /// Returns the error for an unusable location, without credentials.
    fn error(&self, reason: &dyn fmt::Display) -> Error {
        let text = format!("{} cannot be used: {reason}", self.url);
        Error::Location(cause::sanitize(&text, self.settings))
    }
}

/// Returns whether the error was caused by a file system permission error.
fn is_permission_denied(error: &object_store::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        let io = error.downcast_ref::<std::io::Error>();
        if io.is_some_and(|e| e.kind() == std::io::ErrorKind::PermissionDenied) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Parses the URL of a location. A path must be absolute, because several servers open it.
fn parse(url: &str) -> Result<Url, Error> {
    if url.starts_with('/') {
        let parsed = Url::from_directory_path(FilePath::new(url));
        return parsed
            .map_err(|()| Error::Location(format!("{url} is not the path of a directory")));
    }

    let parsed = Url::parse(url).map_err(|_| {
        Error::Location(format!(
            "{url} is neither an absolute path nor a URL such as s3://bucket/folder"
        ))
    })?;
    if parsed.password().is_some() || parsed.query().is_some() {
        // Do not quote the URL, because it contains a secret.
        let text = "the URL of a backup location must not contain credentials: set them in the environment, such as AWS_SECRET_ACCESS_KEY";
        return Err(Error::Location(text.into()));
    }
    Ok(parsed)
}

fn scheme(url: &Url) -> Result<(ObjectStoreScheme, Path), Error> {
    let invalid = |e: &dyn fmt::Display| Error::Location(format!("{url} cannot be used: {e}"));
    let (scheme, path) = ObjectStoreScheme::parse(url).map_err(|e| invalid(&e))?;
    Ok((scheme, Path::parse(path).map_err(|e| invalid(&e))?))
}
