//! The identity of a nameserver's data directory, stored in the file `NAMESERVER`.
//!
//! **Invariants**
//! * A directory's UUID is generated once. Every message between nameservers carries the UUID of its receiver, so a
//!   wiped or replaced directory is never mistaken for its predecessor (O13).
//! * `node` is synced to disk before the first Raft message is sent or accepted under that ID, and never changes once
//!   the directory has Raft state.
//! * The file's format version is the active format level ([`Level`]). It is written before any other data of that
//!   level, so that an older version rejects the directory. The first released version reads only format 1.
//! * No file marks a directory as *empty*. It is empty as long as it holds no vote, entry or snapshot. A crash during
//!   bootstrap therefore leaves either an empty directory, which takes part in bootstrap again, or a member.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use stela_common::fs::{self, Disk};
use stela_types::level::Level;

use crate::config::Config;
use crate::error::StartError;
use crate::hold::Hold;

/// The name of the identity file.
const FILE: &str = "NAMESERVER";
const MAGIC: &str = "stela nameserver";
/// The line that marks a hold on the format level. The first released version ignores it.
const HOLD_LINE: &str = "holds level";
/// The key of the line that holds the time of the last hold or release. Older versions ignore the line, and drop it
/// when they rewrite the file.
const HOLD_TIME_KEY: &str = "hold_decided";

/// The identity of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster: String,
    /// The server's endpoint at its last start.
    pub endpoint: String,
    /// A random ID, generated when the directory was initialized.
    pub dir_uuid: String,
    /// The Raft node ID, or 0 if the directory is not in a group yet.
    pub node: u64,
    /// The nameserver list at the time the UUID was generated. An empty directory that is started with a different list
    /// gets a new UUID.
    pub nameservers: Vec<String>,
    /// The highest format level of anything in the directory.
    pub level: Level,
    /// The operator's hold on the format level.
    pub hold: Hold,
}

impl Identity {
    /// Generates a new identity for an empty directory.
    #[must_use]
    pub fn generate(config: &Config) -> Self {
        let high: u64 = rand::random();
        let low: u64 = rand::random();
        Self {
            cluster: config.cluster.clone(),
            endpoint: config.endpoint.clone(),
            dir_uuid: format!("{high:016x}{low:016x}"),
            node: 0,
            nameservers: config.list().into_iter().collect(),
            level: Level::FIRST,
            hold: Hold::default(),
        }
    }

    /// Reads the identity of a directory. Returns `None` if it has no identity file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or was written by a newer version or for another server role.
    pub fn read(dir: &Path) -> Result<Option<Self>, StartError> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e)
                if matches!(
                    e.kind(),
                    std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory
                ) =>
            {
                return Ok(None);
            }
            Err(e) => return Err(StartError::io(path)(e)),
        };

        let text = String::from_utf8_lossy(&bytes);
        let mut identity = Self::parse(&text, &path)?;
        if identity.hold == Hold::UNDATED {
            // An older version wrote the file at or after the time of the hold, so use the modification time.
            let written = Disk::real().open(&path).and_then(|file| file.modified_ms());
            identity.hold.decided = written.map_err(StartError::io(path))?;
        }
        Ok(Some(identity))
    }

    fn parse(text: &str, path: &Path) -> Result<Self, StartError> {
        let corrupt = |what: &str| StartError::Corrupt {
            dir: path.parent().unwrap_or(path).to_owned(),
            what: format!("file {FILE} is corrupt ({what})"),
        };

        // The version is checked first, so that a newer file is not reported as corrupt.
        let mut lines = text.lines();
        let version = lines
            .next()
            .and_then(|line| line.strip_prefix(MAGIC))
            .and_then(|digits| digits.trim().parse::<u32>().ok());
        let level = match version {
            None => return Err(corrupt("no header")),
            Some(version) if version > Level::KNOWN.0 => {
                return Err(StartError::Newer {
                    path: path.to_owned(),
                    found: version,
                    known: Level::KNOWN.0,
                });
            }
            Some(version) => Level(version),
        };

        let (body, crc) = text.rsplit_once("crc ").ok_or_else(|| corrupt("no checksum"))?;
        if u32::from_str_radix(crc.trim(), 16).ok() != Some(crc32c::crc32c(body.as_bytes())) {
            return Err(corrupt("checksum"));
        }

        let field = |name: &str| {
            body.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
                .map(str::to_owned)
                .ok_or_else(|| corrupt(name))
        };
        Ok(Self {
            cluster: field("cluster")?,
            endpoint: field("endpoint")?,
            dir_uuid: field("dir_uuid")?,
            node: field("node")?.parse().map_err(|_| corrupt("node"))?,
            nameservers: field("nameservers")?.split(',').map(str::to_owned).collect(),
            level,
            hold: Hold {
                decided: field(HOLD_TIME_KEY).ok().and_then(|time| time.parse().ok()).unwrap_or(0),
                holds: body.lines().any(|line| line == HOLD_LINE),
            },
        })
    }

    /// Atomically writes and syncs the identity file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, disk: &Disk, dir: &Path) -> Result<(), StartError> {
        let mut body = format!(
            "{MAGIC} {}\ncluster {}\nendpoint {}\ndir_uuid {}\nnode {}\nnameservers {}\n",
            self.level,
            self.cluster,
            self.endpoint,
            self.dir_uuid,
            self.node,
            self.nameservers.join(",")
        );

        if self.hold.holds {
            body.push_str(&format!("{HOLD_LINE}\n"));
        }
        if self.hold.decided != 0 {
            body.push_str(&format!("{HOLD_TIME_KEY} {}\n", self.hold.decided));
        }

        let crc = crc32c::crc32c(body.as_bytes());
        let path = dir.join(FILE);
        fs::replace(disk, &path, format!("{body}crc {crc:08x}\n").as_bytes())
            .map_err(StartError::io(path))
    }

    /// Checks that the directory belongs to the configured cluster. The endpoint is allowed to change.
    ///
    /// # Errors
    /// Fails if the directory belongs to another cluster.
    pub fn check(&self, config: &Config) -> Result<(), StartError> {
        if self.cluster != config.cluster {
            return Err(StartError::Foreign {
                dir: config.dir.clone(),
                owner: format!("cluster '{}'", self.cluster),
                own: format!("'{}'", config.cluster),
                flag: "--cluster",
            });
        }
        Ok(())
    }
}

/// A shared handle to the identity of an open directory. Changes are persisted before they become visible.
#[derive(Clone)]
pub struct IdentityStore {
    disk: Disk,
    dir: PathBuf,
    /// Held while the file is written, so that readers do not wait for the disk.
    writing: Arc<Mutex<()>>,
    identity: Arc<Mutex<Identity>>,
}

impl IdentityStore {
    /// Wraps an identity that is already stored in `dir`.
    #[must_use]
    pub fn new(disk: Disk, dir: PathBuf, identity: Identity) -> Self {
        Self { disk, dir, writing: Arc::default(), identity: Arc::new(Mutex::new(identity)) }
    }

    /// Returns the current identity.
    #[must_use]
    pub fn get(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Modifies and persists the identity. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be written, in which case the identity is unchanged.
    pub fn change(&self, change: impl FnOnce(&mut Identity)) -> Result<(), StartError> {
        let _writing = self.writing.lock();
        let before = self.get();
        let mut changed = before.clone();
        change(&mut changed);

        if changed != before {
            changed.write(&self.disk, &self.dir)?;
            *self.identity.lock() = changed;
        }
        Ok(())
    }

    /// Records that data of this format level is about to be written to the directory. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if this version does not support the level, or the file cannot be written.
    pub fn raise_level(&self, level: Level) -> Result<(), StartError> {
        if level > Level::KNOWN {
            return Err(StartError::TooOld { level });
        }
        self.change(|identity| identity.level = identity.level.max(level))
    }
}

/// Checks that the directory is empty or belongs to a nameserver.
///
/// # Errors
/// Fails if the directory belongs to a tablet, has a log but no identity file, or contains unrelated files.
pub fn check_directory_role(config: &Config) -> Result<(), StartError> {
    let path_of = |name: &str| -> PathBuf { config.dir.join(name) };
    if fs::exists(path_of("TABLET")) {
        return Err(StartError::Foreign {
            dir: config.dir.clone(),
            owner: "a tablet".into(),
            own: "a nameserver".into(),
            flag: "--role",
        });
    }

    if fs::exists(path_of(FILE)) {
        return Ok(());
    }
    if fs::exists(path_of("log")) {
        let what = format!("it has a log, but no file {FILE} that identifies its nameserver");
        return Err(StartError::Corrupt { dir: config.dir.clone(), what });
    }

    // A crash before the file was renamed leaves a directory that counts as empty.
    let own_names = ["LOCK".to_owned(), format!("{FILE}.tmp"), fs::LOST_AND_FOUND.to_owned()];
    let files = fs::read_dir(&config.dir).unwrap_or_default();
    let is_foreign = |path: &&PathBuf| {
        path.file_name().is_none_or(|name| own_names.iter().all(|own| name != own.as_str()))
    };
    match files.iter().find(is_foreign) {
        Some(file) => Err(StartError::NotEmpty { dir: config.dir.clone(), file: file.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::wall_ms;

    use super::*;

    #[test]
    fn rejects_directory_with_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        let list = vec!["a:1".to_owned()];
        let config = Config::new("a:1".into(), list, dir.path().into(), "c".into());
        check_directory_role(&config).unwrap();
        fs::write(dir.path().join("LOCK"), b"").unwrap();
        check_directory_role(&config).unwrap();
        fs::write(dir.path().join("mine.txt"), b"x").unwrap();
        assert!(matches!(check_directory_role(&config), Err(StartError::NotEmpty { .. })));
        Identity::generate(&config).write(&Disk::real(), dir.path()).unwrap();
        check_directory_role(&config).unwrap();
    }

    /// Versions without hold timestamps keep the hold, but drop the timestamp when they rewrite the file.
    #[test]
    fn hold_survives_downgrade() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("a:1".into(), vec![], dir.path().into(), "c".into());
        let store = |hold: Hold| {
            let identity = Identity { hold, ..Identity::generate(&config) };
            identity.write(&Disk::real(), dir.path()).unwrap();
            Identity::read(dir.path()).unwrap().unwrap().hold
        };

        let hold = Hold { decided: 1_000, holds: true };
        let released = hold.followed_by(false, 2_000);
        assert_eq!((store(hold), store(released)), (hold, released));
        let lines = fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert!(lines.contains("\nhold_decided 2000\n") && !lines.contains(HOLD_LINE), "{lines}");

        let before = wall_ms() - 1_000; // the file system's clock is coarse
        let kept = store(Hold::UNDATED);
        assert!(kept.holds && kept.decided >= before, "{kept:?}");
        assert!(kept > released, "an older version was told to hold after the release");
    }

    #[test]
    fn identity_round_trips_and_rejects_modified_file() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(
            "a:1".into(),
            vec!["b:2".into(), "a:1".into()],
            dir.path().into(),
            "c".into(),
        );
        assert_eq!(Identity::read(dir.path()).unwrap(), None);

        let mut id = Identity::generate(&config);
        id.node = 3;
        id.write(&Disk::real(), dir.path()).unwrap();
        assert_eq!(Identity::read(dir.path()).unwrap(), Some(id.clone()));

        id.check(&config).unwrap();
        let other = Config { cluster: "d".into(), ..config.clone() };
        assert!(id.check(&other).unwrap_err().to_string().contains("belongs to cluster 'c'"));
        id.check(&Config { endpoint: "b:2".into(), ..config }).unwrap();

        let path = dir.path().join(FILE);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replace("node 3", "node 4").as_bytes()).unwrap();
        assert!(matches!(Identity::read(dir.path()), Err(StartError::Corrupt { .. })));

        fs::write(&path, text.replace("nameserver 1", "nameserver 9").as_bytes()).unwrap();
        assert!(matches!(Identity::read(dir.path()), Err(StartError::Newer { found: 9, .. })));
    }
}
