//! The owner of a directory, as recorded in its file `NAMESERVER`.
//!
//! **Invariants**
//! * A directory gets its uuid once. Every message between nameservers names the uuid of its receiver, so a directory
//!   that was wiped or exchanged is never taken for its predecessor (O13).
//! * `node` is written (synced) before the first Raft message is accepted or sent in its name, and never changes once
//!   the directory has Raft state.
//! * The file's format is the format level in force ([`Level`]). It is written before anything else of that level, so
//!   an older version refuses the directory. The first version reads format 1 only.
//! * No file says that a directory is *empty*: it is empty as long as it holds no vote, no entry and no snapshot. A
//!   crash while the group is founded leaves either an empty directory, which is asked again, or a member.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use stela_common::fs::{self, Disk};
use stela_types::level::Level;

use crate::config::Config;
use crate::error::StartError;
use crate::hold::Hold;

/// The name of the file.
const FILE: &str = "NAMESERVER";
const MAGIC: &str = "stela nameserver";
/// The line of a nameserver that holds the format level back. The first version ignores it.
const HOLDS: &str = "holds level";
/// The line with the time at which the level was held or released. Versions that do not know it ignore it, and drop it
/// when they write the file.
const DECIDED: &str = "hold_decided";

/// The owner of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster.
    pub cluster: String,
    /// The server's endpoint at its last start.
    pub endpoint: String,
    /// Generated when the directory was made.
    pub dir_uuid: String,
    /// Its number in the group; 0: it is in no group yet.
    pub node: u64,
    /// The list of nameservers at the time the uuid was generated. An empty directory that is started with another list
    /// gets another uuid.
    pub nameservers: Vec<String>,
    /// The highest format level of anything in the directory.
    pub level: Level,
    /// Whether operators hold the format level back.
    pub hold: Hold,
}

impl Identity {
    /// A new identity for an empty directory.
    #[must_use]
    pub fn draw(config: &Config) -> Self {
        let (high, low): (u64, u64) = (rand::random(), rand::random());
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

    /// Reads the identity of a directory; `None`: it has none.
    ///
    /// # Errors
    /// The file was written by a newer version or for another kind of server, or is unreadable.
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
            // An older version has written the file when it was told to hold the level back, or later.
            let written = Disk::real().open(&path).and_then(|file| file.modified_ms());
            identity.hold.decided = written.map_err(StartError::io(path))?;
        }
        Ok(Some(identity))
    }

    fn parse(text: &str, path: &Path) -> Result<Self, StartError> {
        let damaged = |what: &str| StartError::Damaged {
            dir: path.parent().unwrap_or(path).to_owned(),
            what: format!("file {FILE} is damaged ({what})"),
        };
        let mut lines = text.lines();
        let version = lines
            .next()
            .and_then(|l| l.strip_prefix(MAGIC))
            .and_then(|v| v.trim().parse::<u32>().ok());
        let level = match version {
            None => return Err(damaged("no header")),
            Some(found) if found > Level::KNOWN.0 => {
                let known = Level::KNOWN.0;
                return Err(StartError::Newer { path: path.to_owned(), found, known });
            }
            Some(found) => Level(found),
        };
        let (body, crc) = text.rsplit_once("crc ").ok_or_else(|| damaged("no checksum"))?;
        if u32::from_str_radix(crc.trim(), 16).ok() != Some(crc32c::crc32c(body.as_bytes())) {
            return Err(damaged("checksum"));
        }
        let field = |name: &str| {
            body.lines()
                .find_map(|l| l.strip_prefix(name)?.strip_prefix(' '))
                .map(str::to_owned)
                .ok_or_else(|| damaged(name))
        };
        Ok(Self {
            cluster: field("cluster")?,
            endpoint: field("endpoint")?,
            dir_uuid: field("dir_uuid")?,
            node: field("node")?.parse().map_err(|_| damaged("node"))?,
            nameservers: field("nameservers")?.split(',').map(str::to_owned).collect(),
            level,
            hold: Hold {
                decided: field(DECIDED).ok().and_then(|at| at.parse().ok()).unwrap_or(0),
                holds: body.lines().any(|l| l == HOLDS),
            },
        })
    }

    /// Writes it, synced.
    ///
    /// # Errors
    /// The disk refused.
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
            body.push_str(&format!("{HOLDS}\n"));
        }
        if self.hold.decided != 0 {
            body.push_str(&format!("{DECIDED} {}\n", self.hold.decided));
        }
        let crc = crc32c::crc32c(body.as_bytes());
        let path = dir.join(FILE);
        fs::replace(disk, &path, format!("{body}crc {crc:08x}\n").as_bytes())
            .map_err(StartError::io(path))
    }

    /// Checks that the directory belongs to the cluster of the server. Its address may have changed.
    ///
    /// # Errors
    /// The directory belongs to another cluster.
    pub fn check(&self, config: &Config) -> Result<(), StartError> {
        let foreign =
            |owner, own, flag| StartError::Foreign { dir: config.dir.clone(), owner, own, flag };
        if self.cluster != config.cluster {
            return Err(foreign(
                format!("cluster '{}'", self.cluster),
                format!("'{}'", config.cluster),
                "--cluster",
            ));
        }
        Ok(())
    }
}

/// The identity of an open directory, shared by all that change it. A change is on disk before it is visible.
#[derive(Clone)]
pub struct Keeper {
    disk: Disk,
    dir: PathBuf,
    /// Held while the file is written, so that readers do not wait for the disk.
    writing: Arc<Mutex<()>>,
    identity: Arc<Mutex<Identity>>,
}

impl Keeper {
    /// Keeps the identity that the file in `dir` holds already.
    #[must_use]
    pub fn new(disk: Disk, dir: PathBuf, identity: Identity) -> Self {
        Self { disk, dir, writing: Arc::default(), identity: Arc::new(Mutex::new(identity)) }
    }

    /// The identity as it is now.
    #[must_use]
    pub fn get(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Changes it. Blocks.
    ///
    /// # Errors
    /// The disk refused, and the identity is unchanged.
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

    /// Records that data of this format level is about to be written into the directory. Blocks.
    ///
    /// # Errors
    /// This version does not know the level, or the disk refused.
    pub fn raise(&self, level: Level) -> Result<(), StartError> {
        if level > Level::KNOWN {
            return Err(StartError::TooOld { level });
        }
        self.change(|identity| identity.level = identity.level.max(level))
    }
}

/// Refuses the directory of another kind of server, and one that has Raft state but no identity.
///
/// # Errors
/// The reason why the directory is refused.
pub fn check_kind(config: &Config) -> Result<(), StartError> {
    let at = |name: &str| -> PathBuf { config.dir.join(name) };
    if fs::exists(at("TABLET")) {
        return Err(StartError::Foreign {
            dir: config.dir.clone(),
            owner: "a tablet".into(),
            own: "a nameserver".into(),
            flag: "--role",
        });
    }
    if fs::exists(at(FILE)) {
        return Ok(());
    }
    if fs::exists(at("log")) {
        let what = format!("it has a log, but no file {FILE} that says whose it is");
        return Err(StartError::Damaged { dir: config.dir.clone(), what });
    }
    // A crash before the file was renamed leaves a directory that counts as empty.
    let ours = ["LOCK".to_owned(), format!("{FILE}.tmp"), fs::LOST_AND_FOUND.to_owned()];
    let found = fs::read_dir(&config.dir).unwrap_or_default();
    let foreign =
        |p: &&PathBuf| p.file_name().is_none_or(|n| ours.iter().all(|ours| n != ours.as_str()));
    match found.iter().find(foreign) {
        Some(file) => Err(StartError::NotEmpty { dir: config.dir.clone(), file: file.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use stela_common::clock::wall_ms;

    use super::*;

    #[test]
    fn a_directory_with_somebody_elses_files_is_not_taken() {
        let dir = tempfile::tempdir().unwrap();
        let list = vec!["a:1".to_owned()];
        let config = Config::new("a:1".into(), list, dir.path().into(), "c".into());
        check_kind(&config).unwrap();
        fs::write(dir.path().join("LOCK"), b"").unwrap();
        check_kind(&config).unwrap();
        fs::write(dir.path().join("mine.txt"), b"x").unwrap();
        assert!(matches!(check_kind(&config), Err(StartError::NotEmpty { .. })));
        Identity::draw(&config).write(&Disk::real(), dir.path()).unwrap();
        check_kind(&config).unwrap();
    }

    /// Versions that do not know the time of a hold keep the hold, and drop the time when they write the file.
    #[test]
    fn a_hold_survives_the_way_back_to_an_older_version() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("a:1".into(), vec![], dir.path().into(), "c".into());
        let store = |hold: Hold| {
            let identity = Identity { hold, ..Identity::draw(&config) };
            identity.write(&Disk::real(), dir.path()).unwrap();
            Identity::read(dir.path()).unwrap().unwrap().hold
        };
        let held = Hold { decided: 1_000, holds: true };
        let released = held.followed_by(false, 2_000);
        assert_eq!((store(held), store(released)), (held, released));
        let lines = fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert!(lines.contains("\nhold_decided 2000\n") && !lines.contains(HOLDS), "{lines}");
        let before = wall_ms() - 1_000; // the file system's clock is coarse
        let kept = store(Hold::UNDATED);
        assert!(kept.holds && kept.decided >= before, "{kept:?}");
        assert!(kept > released, "an older version was told to hold after the release");
    }

    #[test]
    fn what_is_written_is_read_and_what_is_changed_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(
            "a:1".into(),
            vec!["b:2".into(), "a:1".into()],
            dir.path().into(),
            "c".into(),
        );
        assert_eq!(Identity::read(dir.path()).unwrap(), None);
        let mut id = Identity::draw(&config);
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
        assert!(matches!(Identity::read(dir.path()), Err(StartError::Damaged { .. })));
        fs::write(&path, text.replace("nameserver 1", "nameserver 9").as_bytes()).unwrap();
        assert!(matches!(Identity::read(dir.path()), Err(StartError::Newer { found: 9, .. })));
    }
}
