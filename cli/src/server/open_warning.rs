//! Warns when the access policy leaves a server open to anyone. Certificates and peer secrets alone restrict no client.

use std::net::SocketAddr;

use stela_common::guard::{Access, Guard};

use super::initial_access;
use crate::flags::Flags;

/// Logs the warning that the current access policy calls for, and again whenever a change of the policy calls for
/// another. `address` is the address on which the server listens.
pub(super) fn start(guard: &Guard, address: SocketAddr, flags: &Flags) {
    let exposure = Exposure::new(address, flags);
    let mut policies = guard.watch_policy();
    tokio::spawn(async move {
        let mut previous = None;
        loop {
            let warning =
                policies.borrow_and_update().as_ref().and_then(|policy| exposure.warning(policy));
            if warning != previous
                && let Some(text) = &warning
            {
                tracing::warn!("{text}");
            }
            previous = warning;

            if policies.changed().await.is_err() {
                return;
            }
        }
    });
}

/// The address of a server, and the protection that its operator expects.
struct Exposure {
    address: SocketAddr,
    is_silenced: bool,
    expects_authentication: bool,
    expects_tls: bool,
}

impl Exposure {
    fn new(address: SocketAddr, flags: &Flags) -> Self {
        Self {
            address,
            is_silenced: flags.boolean("insecure"),
            expects_authentication: initial_access::is_requested(flags),
            expects_tls: flags.boolean("bootstrap_tls"),
        }
    }

    fn warning(&self, access: &Access) -> Option<String> {
        if self.is_silenced {
            return None;
        }
        if access.on {
            let text = "this cluster accepts unencrypted connections, because --bootstrap_tls applies only to a new \
                        cluster: run 'stela access on --tls', or remove the flag";
            return (self.expects_tls && !access.tls).then(|| text.to_owned());
        }

        let cause = if self.expects_authentication {
            ", because --admin_password_file applies only to a new cluster"
        } else if self.address.ip().to_canonical().is_loopback() {
            return None;
        } else {
            ""
        };
        Some(format!(
            "anyone who can reach {} can read and change everything{cause}: \
             see docs/operate/security.md, or silence this with --insecure",
            self.address
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_follows_the_policy_and_not_the_credentials() {
        for (address, flag, on, warns) in [
            ("0.0.0.0:1", "--tls_ca=ca.pem", false, true),
            ("192.0.2.1:1", "--peer_secrets=secrets", false, true),
            ("192.0.2.1:1", "--tls_ca=ca.pem", true, false),
            ("192.0.2.1:1", "--insecure", false, false),
            ("127.0.0.2:1", "--tls_ca=ca.pem", false, false),
            ("[::ffff:127.0.0.1]:1", "--tls_ca=ca.pem", false, false),
            ("127.0.0.1:1", "--admin_password_file=password", false, true),
            ("127.0.0.1:1", "--admin_password_file=password", true, false),
            ("127.0.0.1:1", "--bootstrap_tls", true, true),
        ] {
            let flags = crate::flags::parse(&[flag.to_owned()], |_| None).flags;
            let warning = Exposure::new(address.parse().unwrap(), &flags)
                .warning(&Access { on, ..Access::default() });
            assert_eq!(warning.is_some(), warns, "{address} {flag} {on}: {warning:?}");
        }
    }
}
