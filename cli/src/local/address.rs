//! Chooses an address for each cluster, so that its ports do not collide with others.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, bail};

/// The default ports of nameservers and tablets.
pub(crate) const NAMESERVER_PORTS: [u16; 3] = [6527, 6528, 6529];
pub(crate) const TABLET_PORTS: [u16; 3] = [9527, 9528, 9529];

/// Returns an address in 127.0.0.0/8 on which all these ports are free. With `prefer_localhost`, 127.0.0.1 is tried
/// first, because users expect a cluster there.
pub(crate) fn find_free_address(prefer_localhost: bool) -> Result<IpAddr> {
    let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
    if prefer_localhost && is_free(localhost).is_ok() {
        return Ok(localhost);
    }

    let mut last_error = None;
    for _ in 0..20 {
        let [a, b, c]: [u8; 3] = rand::random();
        let ip = IpAddr::V4(Ipv4Addr::new(127, a.clamp(1, 254), b, c.clamp(2, 254)));
        match is_free(ip) {
            Ok(()) => return Ok(ip),
            Err(error) => last_error = Some(error),
        }
    }

    let cause = last_error.map_or_else(String::new, |e| format!(" ({e})"));
    bail!(
        "no loopback address with free ports 6527-6529 and 9527-9529{cause}: stop what listens there on all addresses"
    )
}

fn is_free(ip: IpAddr) -> std::io::Result<()> {
    for port in NAMESERVER_PORTS.into_iter().chain(TABLET_PORTS) {
        TcpListener::bind(SocketAddr::new(ip, port))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_port_in_use() {
        let ip = find_free_address(false).unwrap();
        let _taken = TcpListener::bind(SocketAddr::new(ip, TABLET_PORTS[2])).unwrap();
        assert!(is_free(ip).is_err());
        assert!(find_free_address(true).is_ok());
    }
}
