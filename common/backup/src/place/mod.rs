//! A place for backups: a directory, or a part of a bucket.
//!
//! * `settings`: what the environment says of a store. `line`: requests, also over slow lines. `upload`: large files.
//!   `cause`: why a store refuses.
//!
//! **Invariant**: a place that is away for some minutes delays what is being done there, and nothing else.

mod azure;
mod cause;
mod line;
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
use url::Url;

pub use self::settings::Settings;
pub(crate) use self::upload::Upload;
use crate::layout::PRIVATE;

/// How long a place may be away that has not answered yet: its address may be wrong.
const AT_FIRST: Duration = Duration::from_secs(10);
/// And one that has.
const LATER: Duration = Duration::from_secs(900);
/// The pause before a request is repeated, and the longest one.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// How often a person is told that it is away.
const AGAIN: Duration = Duration::from_secs(60);
/// What is wrong if the file system refuses the user.
const DENIED: &str = ": permission denied. The user of the servers and the one of this command must both be able to write there: run it as the user of the servers, or give the directory to a group of both";
/// Other file systems are on a disk of this machine: the types of those that are not (`statfs`).
const REMOTE: [u64; 10] = [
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

/// What went wrong with a place or with a file in it. Texts contain no credentials.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// There is no such file.
    #[error("{0}")]
    Missing(String),
    /// The place does not exist, refuses, or is full.
    #[error("{0}")]
    Place(String),
    /// The place does not answer, or is too busy.
    #[error("{0}")]
    Away(String),
    /// A file is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// The cluster or the request is the cause.
    #[error("{0}")]
    Refused(String),
}

/// Where the files are.
#[derive(Clone)]
enum At {
    Directory(PathBuf),
    Bucket(Arc<dyn MultipartStore>),
}

/// An open place.
#[derive(Clone)]
pub struct Place {
    store: Arc<dyn ObjectStore>,
    at: At,
    prefix: Path,
    url: String,
    settings: Settings,
    /// It has answered before. So if it is away, that passes.
    answered: Arc<AtomicBool>,
    /// Whether the store may keep deleted objects, as far as its responses have shown.
    keeps_versions: Arc<AtomicBool>,
    /// Is told that it is away.
    tell: fn(&str),
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Place({})", self.url)
    }
}

/// A file that is being written piece by piece.
pub(crate) enum Large {
    /// Its path. The place is a directory.
    File(PathBuf),
    /// The place is a bucket.
    Upload(Box<Upload>),
}

impl Place {
    /// Opens a place: an absolute path of a directory, or a URL such as `s3://bucket/folder`. Nothing is read or written
    /// yet.
    ///
    /// # Errors
    /// It is no place, or a setting is wrong.
    pub fn open(url: &str, settings: Settings) -> Result<Self, Error> {
        let wrong = |why: &dyn fmt::Display| {
            Error::Place(cause::clean(&format!("{url} cannot be used: {why}"), &settings))
        };
        let parsed = parse(url)?;
        let (scheme, prefix) = scheme(&parsed)?;
        // Requests are repeated here, with a new signature each time.
        let retry = RetryConfig {
            max_retries: 2,
            retry_timeout: Duration::from_secs(5),
            ..RetryConfig::default()
        };
        let client = ClientOptions::new()
            .with_connect_timeout(Duration::from_secs(5))
            .with_timeout_disabled();
        settings.validate().map_err(|e| wrong(&e))?;
        let roots = settings.root_certificates().map_err(|e| wrong(&e))?;
        let client = roots.into_iter().fold(client, ClientOptions::with_root_certificate);
        // Google's responses do not show whether a bucket keeps deleted objects, and it does so by default.
        let keeps_versions =
            Arc::new(AtomicBool::new(scheme == ObjectStoreScheme::GoogleCloudStorage));
        macro_rules! bucket {
            ($builder:ident, $key:ident, $($defaults:expr),*) => {{
                let builder = $builder::new()
                    .with_client_options(client)
                    .with_retry(retry)
                    .with_http_connector(line::Line { keeps_versions: keeps_versions.clone() })
                    .with_url(url);
                $(let builder = builder.with_config($defaults, "true");)*
                let with = |builder: $builder, (name, value): (&String, &String)| {
                    match $key::from_str(name) {
                        Ok(key) => builder.with_config(key, value),
                        Err(_) => builder,
                    }
                };
                let builder = settings.0.iter().fold(builder, with);
                let store = Arc::new(builder.build().map_err(|e| wrong(&e))?);
                (store.clone() as Arc<dyn ObjectStore>, At::Bucket(store))
            }};
        }
        let (store, at) = match scheme {
            ObjectStoreScheme::AmazonS3 => {
                // Not every store can delete several files with one request.
                bucket!(AmazonS3Builder, AmazonS3ConfigKey, AmazonS3ConfigKey::DisableBulkDelete)
            }
            ObjectStoreScheme::GoogleCloudStorage => {
                bucket!(GoogleCloudStorageBuilder, GoogleConfigKey,)
            }
            ObjectStoreScheme::MicrosoftAzure => bucket!(MicrosoftAzureBuilder, AzureConfigKey,),
            ObjectStoreScheme::Local => {
                let dir = parsed.to_file_path().map_err(|()| wrong(&"it is not a path"))?;
                if !dir.is_dir() {
                    let text = format!(
                        "{} is not a directory here: check its name; a place must exist, and be mounted at every server",
                        dir.display()
                    );
                    return Err(Error::Place(text));
                }
                // A file is private until it is shared with the group of the place.
                rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
                let files = LocalFileSystem::new_with_prefix(&dir).map_err(|e| wrong(&e))?;
                let store = Arc::new(files.with_fsync(true)) as Arc<dyn ObjectStore>;
                (store, At::Directory(dir))
            }
            _ => {
                let text = "it takes a directory, or a URL of s3://, gs:// or az://";
                return Err(wrong(&text));
            }
        };
        let prefix = if matches!(at, At::Directory(_)) { Path::default() } else { prefix };
        let tell = |why: &str| tracing::warn!(why, "the place for backups is away: trying again");
        let answered = Arc::default();
        Ok(Self { store, at, prefix, url: url.into(), settings, answered, keeps_versions, tell })
    }

    /// The same place. If it has answered another server, it is known to exist.
    #[must_use]
    pub fn that_answered(self, answered: bool) -> Self {
        self.answered.fetch_or(answered, Ordering::Relaxed);
        self
    }

    /// The same S3 bucket with a checksum on every upload, which object lock requires. The setting reaches the tablets with
    /// the others. It is not the default because some compatible stores reject it. `None`: it would change nothing.
    pub(crate) fn with_checksums(&self) -> Option<Self> {
        const SETTING: &str = "aws_checksum_algorithm";
        let (scheme, _) = scheme(&parse(&self.url).ok()?).ok()?;
        if scheme != ObjectStoreScheme::AmazonS3 || self.settings.0.contains_key(SETTING) {
            return None;
        }
        let mut settings = self.settings.clone();
        settings.0.insert(SETTING.into(), "sha256".into());
        let place = Self::open(&self.url, settings).ok()?;
        Some(place.that_answered(self.answered.load(Ordering::Relaxed)).telling(self.tell))
    }

    /// The same place, which tells a person that it is away.
    #[must_use]
    pub fn telling(self, tell: fn(&str)) -> Self {
        Self { tell, ..self }
    }

    /// Whether the files are surely not on a disk of this machine alone.
    #[must_use]
    pub fn is_elsewhere(&self) -> bool {
        match &self.at {
            At::Bucket(_) => true,
            At::Directory(dir) => rustix::fs::statfs(dir)
                .is_ok_and(|found| REMOTE.contains(&(found.f_type.cast_unsigned() & 0xffff_ffff))),
        }
    }

    /// Whether deleted files may still use space, because the bucket has versioning, object lock or soft delete. The result
    /// is reliable after a deletion.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Ordering::Relaxed)
    }

    /// The directory or URL, as it was given.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The settings with which it was opened.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Begins a large file, of about `expected` bytes.
    pub(crate) async fn large(&self, name: &str, expected: u64) -> Result<Large, Error> {
        Ok(match &self.at {
            At::Directory(dir) => Large::File(dir.join(name)),
            At::Bucket(store) => {
                Large::Upload(Box::new(Upload::begin(self, store, name, expected).await?))
            }
        })
    }

    /// Asks until the place answers, as long as it may be away.
    async fn again<T, F>(&self, name: &str, ask: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let (mut away, mut pause, mut told) = (None, PAUSE.0, None);
        loop {
            let error = match ask().await {
                Ok(answer) => {
                    self.answered.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(error) => self.error(name, &error),
            };
            let since = *away.get_or_insert_with(Instant::now);
            let patience = if self.answered.load(Ordering::Relaxed) { LATER } else { AT_FIRST };
            if !matches!(error, Error::Away(_)) || since.elapsed() + pause > patience {
                return Err(error);
            }
            if told.is_none_or(|told: Instant| told.elapsed() > AGAIN) {
                told = Some(Instant::now());
                (self.tell)(&error.to_string());
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    pub(crate) fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), |path, part| path.join(part))
    }

    pub(crate) fn error(&self, name: &str, error: &object_store::Error) -> Error {
        let at = |what: &str| format!("{}/{name}{what}", self.url);
        match error {
            object_store::Error::NotFound { .. } => Error::Missing(at(" is not there")),
            error if denied(error) => Error::Place(at(DENIED)),
            error => {
                let cause::Cause { text, passes, answers } = cause::of(error, &self.settings);
                self.answered.fetch_or(answers, Ordering::Relaxed);
                let kind = if passes { Error::Away } else { Error::Place };
                kind(at(&format!(": {text}")))
            }
        }
    }

    /// An error of the file system at a file of the place.
    pub(crate) fn io(&self, name: &str, error: &std::io::Error) -> Error {
        match error.kind() {
            std::io::ErrorKind::PermissionDenied => {
                Error::Place(format!("{}/{name}{DENIED}", self.url))
            }
            _ => Error::Place(format!("{}/{name}: {error}", self.url)),
        }
    }

    /// Reads a small file.
    ///
    /// # Errors
    /// It is not there, or the place does not answer.
    pub async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let path = self.path(name);
        self.again(name, || async { self.store.get(&path).await?.bytes().await }).await
    }

    /// Writes a small file, which replaces one of that name at once.
    ///
    /// # Errors
    /// The place refuses or is full.
    pub async fn write(&self, name: &str, bytes: impl Into<Bytes>) -> Result<(), Error> {
        let (path, bytes) = (self.path(name), bytes.into());
        self.again(name, || self.store.put(&path, bytes.clone().into())).await?;
        self.share(name);
        Ok(())
    }

    /// Lets the owner and the group of the place read and write a file, if it is a directory: servers and operators may be
    /// different users. Everybody else has no access, and only the owner reads what has the hashes of passwords.
    pub(crate) fn share(&self, name: &str) {
        let At::Directory(place) = &self.at else { return };
        let group = fs::mode(place).unwrap_or(0) & 0o070;
        let mut at = place.clone();
        for part in name.split('/') {
            at.push(part);
            fs::share_owner(&at, place);
            match fs::mode(&at) {
                Some(mode) if at.is_dir() => fs::set_mode(&at, mode & 0o7000 | 0o700 | group),
                Some(_) if PRIVATE.contains(&part) => fs::set_mode(&at, 0o600),
                Some(_) => fs::set_mode(&at, 0o600 | group & 0o060),
                None => {}
            }
        }
    }

    /// Gives a file the present time, if the place is a directory.
    pub(crate) fn touch(&self, name: &str) -> bool {
        let At::Directory(dir) = &self.at else { return false };
        let file = fs::open_read(dir.join(name));
        file.is_ok_and(|file| file.set_modified(SystemTime::now()).is_ok())
    }

    /// Deletes a file. If it is gone already, that is no error.
    ///
    /// # Errors
    /// The place refuses.
    pub async fn delete(&self, name: &str) -> Result<(), Error> {
        let path = self.path(name);
        match self.again(name, || self.store.delete(&path)).await {
            Ok(()) | Err(Error::Missing(_)) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// The names of the folders.
    ///
    /// # Errors
    /// The place refuses or does not answer.
    pub async fn folders(&self) -> Result<Vec<String>, Error> {
        let prefix = Some(&self.prefix).filter(|p| !p.as_ref().is_empty());
        let listed = self.again("", || self.store.list_with_delimiter(prefix)).await?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        Ok(listed.common_prefixes.iter().filter_map(name).collect())
    }

    /// The files of a folder, each with its name and what the store knows of it.
    ///
    /// # Errors
    /// The place refuses or does not answer.
    pub async fn files(&self, folder: &str) -> Result<Vec<(String, ObjectMeta)>, Error> {
        let path = self.path(folder);
        let files =
            self.again(folder, || self.store.list(Some(&path)).try_collect::<Vec<_>>()).await?;
        let named = files.into_iter().map(|meta| {
            let name = meta.location.filename().unwrap_or_default();
            (format!("{folder}/{name}"), meta)
        });
        Ok(named.collect())
    }

    /// The length of a file.
    ///
    /// # Errors
    /// It is not there, or the place does not answer.
    pub async fn length(&self, name: &str) -> Result<u64, Error> {
        let path = self.path(name);
        Ok(self.again(name, || self.store.head(&path)).await?.size)
    }

    /// A part of a file.
    pub(crate) async fn range(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.path(name);
        self.again(name, || self.store.get_range(&path, range.clone())).await
    }
}

/// Whether the file system refuses the user of this process.
fn denied(error: &object_store::Error) -> bool {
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

/// The URL of a place. A path must be absolute, as it is opened by several servers.
fn parse(url: &str) -> Result<Url, Error> {
    if url.starts_with('/') {
        let parsed = Url::from_directory_path(FilePath::new(url));
        return parsed.map_err(|()| Error::Place(format!("{url} is not the path of a directory")));
    }
    let parsed = Url::parse(url).map_err(|_| {
        Error::Place(format!(
            "{url} is neither an absolute path nor a URL such as s3://bucket/folder"
        ))
    })?;
    if parsed.password().is_some() || parsed.query().is_some() {
        // The text must not be repeated.
        let text = "the URL of a place must contain no credentials: set them in the environment, such as AWS_SECRET_ACCESS_KEY";
        return Err(Error::Place(text.into()));
    }
    Ok(parsed)
}

fn scheme(url: &Url) -> Result<(ObjectStoreScheme, Path), Error> {
    let wrong = |e: &dyn fmt::Display| Error::Place(format!("{url} cannot be used: {e}"));
    let (scheme, path) = ObjectStoreScheme::parse(url).map_err(|e| wrong(&e))?;
    Ok((scheme, Path::parse(path).map_err(|e| wrong(&e))?))
}
