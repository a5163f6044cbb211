//! Two sites in network namespaces, connected by a link with delay and packet loss.
//!
//! The drill moves into a namespace of its own, so it changes nothing on the machine. Each namespace has one TUN device,
//! and this process forwards the IP packets between them, which works on kernels without netem. The drill's clients
//! reach both sites without delay, also while the sites cannot reach each other.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use stela_common::fs;

use crate::cluster::AS_STELA;

/// The environment variable that is set once the drill runs in its own namespace.
const ISOLATED_VARIABLE: &str = "STELA_TESTS_IN_NAMESPACE";
/// The position of the drill's own namespace, after those of the sites 0 and 1.
const CLIENTS: usize = 2;
const MAX_PACKET_BYTES: usize = 1500;

/// Returns the address of a site, from a range that is reserved for documentation.
pub(crate) fn address(site: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, site as u8 + 1)
}

/// Replaces this process with the same command in a new network namespace, unless it already runs in one.
pub(crate) fn enter_namespace() -> Result<()> {
    if std::env::var_os(ISOLATED_VARIABLE).is_some() {
        return Ok(());
    }
    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--net"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1));
    Err(command.env(ISOLATED_VARIABLE, "1").exec())
        .context("cannot run unshare, which util-linux provides")
}

/// The properties of the link in each direction.
#[derive(Clone, Copy)]
pub(crate) struct LinkQuality {
    pub(crate) one_way_delay: Duration,
    /// The fraction of packets that are lost.
    pub(crate) loss_rate: f64,
}

/// The state that the forwarding threads share.
struct Wire {
    quality: LinkQuality,
    devices: [OwnedFd; 3],
    /// For each site, whether its packets to the other site are dropped.
    is_cut: [AtomicBool; 2],
    forwarded_bytes: AtomicU64,
}

/// The sites and their link. Its threads end with the process.
pub(crate) struct Wan {
    link: Arc<Wire>,
    /// The processes that keep the sites' namespaces alive until their standard input closes.
    holders: [Child; 2],
}

impl Wan {
    pub(crate) fn start(seed: u64, quality: LinkQuality) -> Result<Self> {
        let holders = [hold_namespace()?, hold_namespace()?];
        let owners = [holders[0].id(), holders[1].id(), std::process::id()];
        let [east, west, clients] =
            [0, 1, CLIENTS].map(|position| create_device(position, owners[position]));
        let link = Arc::new(Wire {
            quality,
            devices: [east?, west?, clients?],
            is_cut: Default::default(),
            forwarded_bytes: AtomicU64::new(0),
        });

        for from in 0..=CLIENTS {
            let link = link.clone();
            std::thread::spawn(move || {
                forward(&link, from, StdRng::seed_from_u64(seed ^ from as u64))
            });
        }
        Ok(Self { link, holders })
    }

    /// Writes a script into `dir` that runs `stela` in a site, and returns its path.
    pub(crate) fn launcher(&self, site: usize, dir: &Path) -> Result<PathBuf> {
        let path = dir.join(format!("site{site}"));
        let holder = self.holders[site].id();
        let harness = std::env::current_exe()?;
        fs::write(
            &path,
            format!(
                "#!/bin/sh\nexec nsenter --target {holder} --net '{}' {AS_STELA} \"$@\"\n",
                harness.display()
            ),
        )?;
        rustix::fs::chmod(&path, Mode::RWXU)?;
        Ok(path)
    }

    /// Drops all packets that these sites send to the other one, and lets the rest pass.
    pub(crate) fn cut_from(&self, sites: &[usize]) {
        for (site, is_cut) in self.link.is_cut.iter().enumerate() {
            is_cut.store(sites.contains(&site), Ordering::Relaxed);
        }
    }

    /// Returns the bytes that have crossed the link between the sites.
    pub(crate) fn forwarded_bytes(&self) -> u64 {
        self.link.forwarded_bytes.load(Ordering::Relaxed)
    }
}

/// Starts a process in a new network namespace, and waits until it has entered it.
fn hold_namespace() -> Result<Child> {
    let mut command = Command::new("unshare");
    command
        .args(["--net", "sh", "-c", "echo && exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut holder = command.spawn()?;
    let output = holder.stdout.as_mut().context("no output")?;
    std::io::Read::read_exact(output, &mut [0]).context("cannot create a network namespace")?;
    Ok(holder)
}

/// Creates the TUN device of `position` in the namespace of the process `owner`.
#[expect(unsafe_code, reason = "Linux creates TUN devices only through an ioctl")]
fn create_device(position: usize, owner: u32) -> Result<OwnedFd> {
    const TUNSETIFF: Opcode = opcode::write::<std::ffi::c_int>(b'T', 202);
    const IFF_TUN_WITHOUT_PACKET_INFO: u16 = 0x1001;

    let device = rustix::fs::open("/dev/net/tun", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    let device = device.context("cannot open /dev/net/tun")?;
    let name = format!("wan{position}");
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&IFF_TUN_WITHOUT_PACKET_INFO.to_ne_bytes());
    // SAFETY: TUNSETIFF reads and writes a `struct ifreq`, which has at most 40 bytes: a name of 16, and then the flags.
    unsafe { ioctl(&device, Updater::<TUNSETIFF, [u8; 40]>::new(&mut request)) }
        .context("cannot create a TUN device")?;

    let ip = |pid: u32, words: String| {
        let output = Command::new("nsenter")
            .args(["--target", &pid.to_string(), "--net", "ip"])
            .args(words.split(' '))
            .output()?;
        ensure!(output.status.success(), "ip {words}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    ip(std::process::id(), format!("link set {name} netns {owner}"))?;
    ip(owner, "link set lo up".into())?;
    ip(owner, format!("address add {}/24 dev {name}", address(position)))?;
    ip(owner, format!("link set {name} mtu {MAX_PACKET_BYTES} txqueuelen 10000 up"))?;
    Ok(device)
}

/// Forwards the packets that leave the namespace `from`.
fn forward(link: &Arc<Wire>, from: usize, mut random: StdRng) {
    let (delayed, queue) = mpsc::channel::<(Instant, usize, Vec<u8>)>();
    let delivering = link.clone();
    std::thread::spawn(move || {
        for (arrival, to, packet) in queue {
            std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
            // A packet that the device rejects is lost like any other.
            let _ = rustix::io::write(&delivering.devices[to], &packet);
        }
    });

    let mut buffer = [0; MAX_PACKET_BYTES];
    while let Ok(len) =
        rustix::io::retry_on_intr(|| rustix::io::read(&link.devices[from], &mut buffer))
    {
        let packet = &buffer[..len];
        let is_destination =
            |to: &usize| packet[0] >> 4 == 4 && packet.get(16..20) == Some(&address(*to).octets());
        let Some(to) = (0..=CLIENTS).find(is_destination) else { continue };

        // Only the traffic between the two sites is delayed or lost.
        if from == CLIENTS || to == CLIENTS {
            let _ = rustix::io::write(&link.devices[to], packet);
        } else if !link.is_cut[from].load(Ordering::Relaxed)
            && !random.random_bool(link.quality.loss_rate)
        {
            link.forwarded_bytes.fetch_add(len as u64, Ordering::Relaxed);
            let _ =
                delayed.send((Instant::now() + link.quality.one_way_delay, to, packet.to_vec()));
        }
    }
}
