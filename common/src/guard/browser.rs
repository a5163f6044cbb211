//! Protection against cross-site request forgery and DNS rebinding.
//!
//! A browser sends requests on behalf of any page that the user opens, and attaches stored credentials. A page may
//! therefore make changes only if it is served by this server or its origin is listed in `--cors`.
//!
//! **Invariants**
//! * Requests from clients other than browsers are not affected, because they carry no browser headers.
//! * The host name that a browser uses must be one of the server's own, or one that cannot be registered on the
//!   Internet. Otherwise the name's owner could point it at this server, and their pages would count as same-origin.

use std::net::IpAddr;
use std::sync::OnceLock;

use axum::http::header::{HOST, ORIGIN, USER_AGENT};
use axum::http::{HeaderMap, HeaderValue, Method, Uri, request};

/// Domain suffixes that never belong to a public Internet host.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// The tokens of which every browser's user agent has at least one.
const BROWSER_ENGINES: [&str; 3] = ["AppleWebKit/", "Gecko/", "Trident/"];

/// The probes, which any client may request by any host name.
const PROBE_PATHS: [&str; 2] = ["/livez", "/readyz"];

/// A value of `--cors` that is not a web origin.
#[derive(Debug, thiserror::Error)]
#[error("'{0}' is not the origin of a page, such as https://app.example.com")]
pub struct InvalidOrigin(pub String);

/// The origins and host names that browser requests may use.
#[derive(Default)]
pub struct BrowserPolicy {
    host_names: OnceLock<Vec<String>>,
    origins: OnceLock<Vec<HeaderValue>>,
}

/// Returns the lowercase host of `host:port`.
fn host_of(authority: &str) -> String {
    let authority = authority.rsplit_once('@').map_or(authority, |(_, rest)| rest);
    let host = match authority.strip_prefix('[') {
        Some(ip) => ip.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    };
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns whether `origin` is the same as the host that the request is addressed to.
fn is_same_origin(origin: &HeaderValue, host: &str) -> bool {
    let Some((scheme, origin_host)) = origin.to_str().ok().and_then(|text| text.split_once("://"))
    else {
        return false;
    };

    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let normalize = |authority: &str| {
        authority.strip_suffix(default_port).unwrap_or(authority).to_ascii_lowercase()
    };
    normalize(origin_host) == normalize(host)
}

impl BrowserPolicy {
    /// Sets the addresses by which this server is known. The machine's host name is added automatically.
    pub fn set_own_addresses(&self, addresses: &[String]) {
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let names = addresses.iter().chain([&machine]).map(|address| host_of(address)).collect();
        // The addresses are set once, before any request is served.
        let _ = self.host_names.set(names);
    }

    /// Allows the origins given with `--cors`.
    ///
    /// # Errors
    /// Fails if a value is not a valid origin.
    pub fn allow_origins(&self, origins: &[String]) -> Result<(), InvalidOrigin> {
        let origin = |page: &String| {
            let parsed: Option<Uri> = page.parse().ok();
            let is_origin = parsed.is_some_and(|uri| {
                uri.scheme().is_some() && uri.host().is_some() && uri.path().len() <= 1
            });
            let trimmed = page.trim_end_matches('/').to_ascii_lowercase();
            match HeaderValue::from_str(&trimmed) {
                Ok(origin) if is_origin => Ok(origin),
                _ => Err(InvalidOrigin(page.clone())),
            }
        };

        let _ = self.origins.set(origins.iter().map(origin).collect::<Result<_, _>>()?);
        Ok(())
    }

    /// Returns the origins given with `--cors`.
    #[must_use]
    pub fn allowed_origins(&self) -> &[HeaderValue] {
        self.origins.get().map_or(&[], Vec::as_slice)
    }

    fn is_trusted_host(&self, host: &str) -> bool {
        let name = host_of(host);
        let is_page = |page: &HeaderValue| {
            page.to_str().is_ok_and(|page| {
                page.split_once("://").is_some_and(|(_, authority)| host_of(authority) == name)
            })
        };

        !name.contains('.')
            || name.parse::<IpAddr>().is_ok()
            || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || self.host_names.get().is_some_and(|names| names.contains(&name))
            || self.allowed_origins().iter().any(is_page)
    }

    /// Returns the reason for rejecting a browser request, or `None` if it is allowed.
    pub(super) fn rejection_reason(&self, head: &request::Parts) -> Option<String> {
        let text =
            |name| head.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let origin = head.headers.get(ORIGIN);
        let site = text("sec-fetch-site");

        let is_from_browser = origin.is_some() || site.is_some() || is_browser(&head.headers);
        if !is_from_browser || PROBE_PATHS.contains(&head.uri.path()) {
            return None;
        }
        if origin.is_some_and(|origin| self.allowed_origins().contains(origin)) {
            return None;
        }

        // After DNS rebinding, a foreign page counts as same-origin, so the host name is checked even for reads.
        let host = head
            .uri
            .authority()
            .map(|authority| authority.as_str())
            .or_else(|| text(HOST.as_str()));
        let host = host.unwrap_or_default();
        if !self.is_trusted_host(host) {
            let name = host_of(host);
            return Some(format!(
                "this server is not known as {name}: open it by its address, or start it with --cors=http://{host}"
            ));
        }

        let is_mutating = !matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS);
        // A proxy may replace the host that the browser used. A page cannot forge `Sec-Fetch-Site`, and a page of
        // another origin cannot add `X-Forwarded-Host` without a CORS preflight, which fails.
        let forwarded = text("x-forwarded-host").and_then(|hosts| hosts.split(',').next());
        let is_own = |origin| {
            site == Some("same-origin")
                || is_same_origin(origin, host)
                || forwarded.is_some_and(|host| is_same_origin(origin, host.trim()))
        };

        let is_cross_origin =
            site == Some("cross-site") || origin.is_some_and(|origin| !is_own(origin));
        (is_mutating && is_cross_origin).then(|| {
            "a page of another site must not change anything, unless the server is started with --cors and its address"
                .to_owned()
        })
    }
}

/// Returns whether the user agent names a browser engine. `Mozilla/` alone does not identify a browser, because
/// PowerShell and many monitors send it too.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = String::from_utf8_lossy(headers.get(USER_AGENT).map_or(&[], HeaderValue::as_bytes));
    agent.starts_with("Mozilla/") && BROWSER_ENGINES.iter().any(|engine| agent.contains(engine))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn refused(browsers: &BrowserPolicy, method: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/tables/t/rows");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        browsers.rejection_reason(&request.body(()).unwrap().into_parts().0).is_some()
    }

    #[test]
    fn only_same_origin_and_cors_origins_may_mutate() {
        let browsers = BrowserPolicy::default();
        browsers.set_own_addresses(&["ns1.example.com:6527".to_owned()]);
        browsers.allow_origins(&["https://App.example.com/".to_owned()]).unwrap();
        let with = |method, headers: &[(&str, &str)]| refused(&browsers, method, headers);
        let page = |host: &str, origin: &str| with("POST", &[("host", host), ("origin", origin)]);

        for (host, origin) in [
            ("10.0.0.1:6527", "http://10.0.0.1:6527"),
            ("[::1]:6527", "http://[::1]:6527"),
            ("ns1.example.com:6527", "http://NS1.example.com:6527"),
            ("localhost", "http://localhost:80"),
            ("node1:443", "https://node1"),
            ("ns.stela.svc.cluster.local:1", "http://ns.stela.svc.cluster.local:1"),
            ("10.0.0.1:6527", "https://app.example.com"),
        ] {
            assert!(!page(host, origin), "{host} {origin}");
        }

        for (host, origin) in [
            ("10.0.0.1:6527", "http://other.example"),
            ("10.0.0.1:6527", "http://10.0.0.1:6528"),
            ("10.0.0.1:6527", "null"),
            ("10.0.0.1:6527", "https://app.example.com.evil.example"),
            // DNS rebinding: a third party's name resolves to this server.
            ("evil.example:6527", "http://evil.example:6527"),
        ] {
            assert!(page(host, origin), "{host} {origin}");
        }

        let agent = (
            "user-agent",
            "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0",
        );
        assert!(with("GET", &[("host", "evil.example:6527"), agent]));
        assert!(!with("GET", &[("host", "10.0.0.1:6527"), agent]));
        assert!(with("DELETE", &[("host", "10.0.0.1:1"), ("sec-fetch-site", "cross-site")]));

        // Clients other than browsers may use any host name.
        assert!(!with("POST", &[("host", "stela.example.com"), ("user-agent", "curl/8.0")]));
    }

    #[test]
    fn cors_value_must_be_an_origin() {
        for wrong in ["*", "app.example.com", "https://a.example/page", "https://", ""] {
            let error = BrowserPolicy::default()
                .allow_origins(&[wrong.to_owned()])
                .unwrap_err()
                .to_string();
            assert!(error.contains("is not the origin"), "{wrong}: {error}");
        }
    }

    #[test]
    fn applications_that_call_themselves_mozilla_may_use_any_host_name() {
        let browsers = BrowserPolicy::default();
        let chrome = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0 Safari/537.36";
        for (agent, is_rejected) in [
            ("Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.4.0", false),
            ("Mozilla/5.0 (compatible; HealthMonitor/1.0)", false),
            (chrome, true),
        ] {
            let headers = [("host", "stela.example.com"), ("user-agent", agent)];
            assert_eq!(refused(&browsers, "GET", &headers), is_rejected, "{agent}");
        }
        let probe = Request::get("/readyz")
            .header("host", "stela.example.com")
            .header("user-agent", chrome);
        assert_eq!(browsers.rejection_reason(&probe.body(()).unwrap().into_parts().0), None);
    }

    #[test]
    fn only_a_page_of_the_proxy_may_mutate_through_it() {
        let browsers = BrowserPolicy::default();
        let is_rejected = |origin, header| {
            refused(&browsers, "POST", &[("host", "10.0.0.1:6527"), ("origin", origin), header])
        };
        let forwarded = ("x-forwarded-host", "stela.example.com, inner-proxy");
        assert!(!is_rejected("https://stela.example.com", forwarded));
        assert!(!is_rejected("https://stela.example.com", ("sec-fetch-site", "same-origin")));
        assert!(is_rejected("https://other.example", forwarded));
        assert!(is_rejected("https://other.example.com", ("sec-fetch-site", "same-site")));
        // These headers do not help a page whose name was rebound to this server.
        let rebound = [
            ("host", "evil.example"),
            ("origin", "http://evil.example"),
            ("sec-fetch-site", "same-origin"),
            ("x-forwarded-host", "evil.example"),
        ];
        assert!(refused(&browsers, "POST", &rebound));
    }
}
