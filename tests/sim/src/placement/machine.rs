//! The failure domains and the hardware of a simulated tablet.

pub const MIB: u64 = 1 << 20;
pub const GIB: u64 = 1 << 30;

/// The `--disk_reserve_mb` of every tablet.
pub const DISK_RESERVE_BYTES: u64 = 256 * MIB;

/// The number of a zone, starting at 1.
pub type ZoneNumber = u32;

/// The zone of a tablet that has none.
pub const NO_ZONE: ZoneNumber = 0;

/// Returns the name of a zone, which is empty for [`NO_ZONE`].
pub fn zone_name(zone: ZoneNumber) -> String {
    if zone == NO_ZONE { String::new() } else { format!("zone-{zone}") }
}

/// The location and the capacity of one tablet.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    pub zone: ZoneNumber,
    /// The number of the host, which is unique across zones.
    pub host: u32,
    /// Whether the tablet names its host with `--host_name`. Its address then does not reveal the host.
    pub names_host: bool,
    pub memory_limit: u64,
    pub disk_capacity: u64,
    pub threads: u32,
}

impl Machine {
    /// Returns a machine of the default size.
    pub const fn new(zone: ZoneNumber, host: u32) -> Self {
        Self {
            zone,
            host,
            names_host: false,
            memory_limit: 8 * GIB,
            disk_capacity: 256 * GIB,
            threads: 4,
        }
    }

    /// Returns the address of the cluster's tablet with the given number, if it runs on this machine.
    pub fn endpoint(&self, number: u32) -> String {
        match self.names_host {
            true => format!("pod-{number}:9000"),
            false => format!("host-{}:{}", self.host, 9000 + number),
        }
    }
}
