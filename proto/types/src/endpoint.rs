//! Validation of server addresses of the form `host:port`. An IPv6 host is written in brackets.

use std::net::{IpAddr, Ipv6Addr};

/// The reason why a string is not a usable server address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EndpointError {
    /// The address lacks a valid host or port.
    #[error("'{0}' is not ip:port")]
    Malformed(String),
    /// The address is a URL.
    #[error("'{0}' is not ip:port: leave out the URL scheme")]
    HasScheme(String),
    /// The host is an IPv6 address without brackets.
    #[error(
        "'{host}:{port}' is not ip:port: an IPv6 address must be in brackets, as [{host}]:{port}"
    )]
    MissingBrackets {
        /// The part before the last colon.
        host: String,
        /// The part after the last colon.
        port: String,
    },
    /// The host is `0.0.0.0` or `[::]`, to which other machines cannot connect.
    #[error(
        "'{0}' is a wildcard address, which other machines cannot connect to: specify a reachable address of the server, and set --listen={0}"
    )]
    Unspecified(String),
}

/// Validates an address on which a server listens.
///
/// # Errors
/// Fails if the address is not of the form `host:port`.
pub fn check_listen(text: &str) -> Result<(), EndpointError> {
    let malformed = || Err(EndpointError::Malformed(text.into()));
    if text.contains("://") {
        return Err(EndpointError::HasScheme(text.into()));
    }

    let Some((host, port)) = text.rsplit_once(':') else { return malformed() };
    if !port.parse::<u16>().is_ok_and(|port| port != 0) {
        return malformed();
    }

    // Only an IPv6 address in brackets may contain further colons.
    if let Some(inner) = host.strip_prefix('[') {
        return match inner.strip_suffix(']').map(str::parse::<Ipv6Addr>) {
            Some(Ok(_)) => Ok(()),
            _ => malformed(),
        };
    }
    if host.contains(':') {
        return Err(EndpointError::MissingBrackets { host: host.into(), port: port.into() });
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if host.is_empty() || !host.chars().all(is_allowed) { malformed() } else { Ok(()) }
}

/// Validates the address that a server advertises to clients and other servers.
///
/// # Errors
/// Fails if the address is not of the form `host:port`, or is a wildcard address.
pub fn check(text: &str) -> Result<(), EndpointError> {
    check_listen(text)?;
    if is_unspecified(text) {
        return Err(EndpointError::Unspecified(text.into()));
    }
    Ok(())
}

/// Returns whether the address is `0.0.0.0:port` or `[::]:port`.
fn is_unspecified(text: &str) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_addresses_and_host_names_are_accepted() {
        for good in ["10.0.0.1:6527", "localhost:1", "tablet-0.stela_2.svc:65535", "[fe80::1]:9527"]
        {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        assert_eq!(check_listen("0.0.0.0:6527"), Ok(()));
        assert_eq!(check_listen("[::]:6527"), Ok(()));
    }

    #[test]
    fn invalid_addresses_are_rejected_with_a_remedy() {
        let all = "|x|10.0.0.1|:1|a:0|a:65536|a b:1|a/b:1|[::1:5|[x]:5|a!}:95|a%41:1|b\u{fc}ro:1";
        for bad in all.split('|') {
            assert!(
                check(bad).is_err_and(|error| error.to_string().contains("is not ip:port")),
                "{bad}"
            );
        }
        assert!(check("::1:6527").unwrap_err().to_string().ends_with("as [::1]:6527"));
        assert!(check("fe80::2:9527").unwrap_err().to_string().ends_with("as [fe80::2]:9527"));
        assert!(check("http://a:1").unwrap_err().to_string().contains("leave out"));
        for wildcard in ["0.0.0.0:6527", "[::]:6527"] {
            let error = check(wildcard).unwrap_err().to_string();
            assert!(error.to_string().contains(&format!("--listen={wildcard}")), "{error}");
        }
    }
}
