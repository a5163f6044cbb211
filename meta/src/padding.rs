//! The padding that makes a request fail on a link that drops large packets, as entries and metadata updates would.
//!
//! The padding fills the largest packet that this host can send. More would only load a slow link.

use std::path::Path;
use std::sync::LazyLock;

use bytes::Bytes;
use stela_common::fs;

use crate::host;

/// The MTU of Ethernet, which applies unless an interface has a larger one.
const DEFAULT_MTU: usize = 1_500;
/// The largest jumbo frame. The MTU of a virtual interface may be far larger than any packet on the wire.
const MAX_MTU: usize = 9_216;

/// Returns the padding for a request.
pub(crate) fn padding() -> Bytes {
    // Simulated hosts use jumbo frames, which are the harder case for slow links.
    static LENGTH: LazyLock<usize> = LazyLock::new(|| match host::simulation() {
        Some(_) => MAX_MTU,
        None => largest_mtu(Path::new("/sys/class/net")),
    });
    vec![0; *LENGTH].into()
}

/// Returns the largest MTU of the interfaces in `dir`, other than the loopback interface.
fn largest_mtu(dir: &Path) -> usize {
    let mut interfaces = fs::read_dir(dir).unwrap_or_default();
    interfaces.retain(|interface| !interface.ends_with("lo"));

    let texts = interfaces.iter().flat_map(|interface| fs::read_to_string(interface.join("mtu")));
    let mtus = texts.flat_map(|text| text.trim().parse::<usize>());
    mtus.fold(DEFAULT_MTU, usize::max).min(MAX_MTU)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_padding_fills_the_largest_packet_that_can_leave_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let with_interface = |name: &str, mtu: &str| {
            fs::create_dir_all(&fs::Disk::real(), dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("mtu"), mtu).unwrap();
            largest_mtu(dir.path())
        };

        assert_eq!(largest_mtu(&dir.path().join("missing")), 1_500);
        assert_eq!(with_interface("lo", "65536\n"), 1_500);
        assert_eq!(with_interface("wg0", "1420\n"), 1_500);
        assert_eq!(with_interface("eth0", "9001\n"), 9_001);
        assert_eq!(with_interface("ib0", "65520\n"), 9_216);
    }
}
