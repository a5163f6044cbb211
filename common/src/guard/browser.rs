//! Which web pages may ask a server.
//!
//! A browser sends requests for any page that somebody opens, and adds the password that it keeps. So a page may change
//! something only if it comes from the server itself, or if it is named by `--cors`.
//!
//! **Invariants**
//! * Requests of other programs are not concerned: they say nothing of pages.
//! * The name by which a browser reaches the server is its own, or cannot be anybody's on the Internet. Otherwise whoever
//!   owns that name could let it point to this server, and his page would seem to come from it.

use std::net::IpAddr;
use std::sync::OnceLock;

use axum::http::header::{HOST, ORIGIN, USER_AGENT};
use axum::http::{HeaderMap, HeaderValue, Method, Uri, request};

/// Names that end like this are never those of a machine on the Internet.
const PRIVATE: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// A value of `--cors` that is not a web origin.
#[derive(Debug, thiserror::Error)]
#[error("'{0}' is not the origin of a page, as https://app.example.com is")]
pub struct InvalidOrigin(pub String);

/// The pages and names that are known.
#[derive(Default)]
pub struct Browsers {
    names: OnceLock<Vec<String>>,
    pages: OnceLock<Vec<HeaderValue>>,
}

/// The host of `host:port`, in small letters.
fn host_of(authority: &str) -> String {
    let authority = authority.rsplit_once('@').map_or(authority, |(_, rest)| rest);
    let host = match authority.strip_prefix('[') {
        Some(ip) => ip.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    };
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether a page at this origin comes from the server that the request names.
fn is_own(origin: &HeaderValue, host: &str) -> bool {
    let Some((scheme, from)) = origin.to_str().ok().and_then(|o| o.split_once("://")) else {
        return false;
    };
    let usual = if scheme == "https" { ":443" } else { ":80" };
    let bare = |at: &str| at.strip_suffix(usual).unwrap_or(at).to_ascii_lowercase();
    bare(from) == bare(host)
}

impl Browsers {
    /// Says by which addresses this server is known.
    pub fn are_told(&self, addresses: &[String]) {
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let names = addresses.iter().chain([&machine]).map(|address| host_of(address)).collect();
        // It is said once, before anybody is served.
        let _ = self.names.set(names);
    }

    /// Adds the pages of `--cors`.
    ///
    /// # Errors
    /// One of them is no origin.
    pub fn allow(&self, pages: &[String]) -> Result<(), InvalidOrigin> {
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
        let _ = self.pages.set(pages.iter().map(origin).collect::<Result<_, _>>()?);
        Ok(())
    }

    /// The pages of `--cors`.
    #[must_use]
    pub fn pages(&self) -> &[HeaderValue] {
        self.pages.get().map_or(&[], Vec::as_slice)
    }

    fn knows(&self, host: &str) -> bool {
        let name = host_of(host);
        let is_page = |page: &HeaderValue| {
            page.to_str()
                .is_ok_and(|page| page.split_once("://").is_some_and(|p| host_of(p.1) == name))
        };
        !name.contains('.')
            || name.parse::<IpAddr>().is_ok()
            || PRIVATE.iter().any(|end| name.ends_with(end))
            || self.names.get().is_some_and(|names| names.contains(&name))
            || self.pages().iter().any(is_page)
    }

    /// Why the page that sends a request may not do that.
    pub(super) fn refuse(&self, head: &request::Parts) -> Option<String> {
        let text =
            |name| head.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
        let origin = head.headers.get(ORIGIN);
        let site = text("sec-fetch-site");
        if origin.is_none() && site.is_none() && !is_browser(&head.headers) {
            return None;
        }
        if origin.is_some_and(|origin| self.pages().contains(origin)) {
            return None;
        }
        let host = head.uri.authority().map(|at| at.as_str()).or_else(|| text(HOST.as_str()));
        let host = host.unwrap_or_default();
        if !self.knows(host) {
            let name = host_of(host);
            return Some(format!(
                "this server is not known as {name}: open it by its address, or start it with --cors=http://{host}"
            ));
        }
        let changes = !matches!(head.method, Method::GET | Method::HEAD | Method::OPTIONS);
        let is_other = site == Some("cross-site") || origin.is_some_and(|o| !is_own(o, host));
        (changes && is_other).then(|| {
            "a page of another site may not change anything, unless the server is started with --cors and its address"
                .to_owned()
        })
    }
}

fn is_browser(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn refused(browsers: &Browsers, method: &str, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder().method(method).uri("/tables/t/rows");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        browsers.refuse(&request.body(()).unwrap().into_parts().0).is_some()
    }

    #[test]
    fn only_pages_of_this_server_and_those_that_are_named_change_anything() {
        let browsers = Browsers::default();
        browsers.are_told(&["ns1.example.com:6527".to_owned()]);
        browsers.allow(&["https://App.example.com/".to_owned()]).unwrap();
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
            // The name points to this server, and is somebody else's.
            ("evil.example:6527", "http://evil.example:6527"),
        ] {
            assert!(page(host, origin), "{host} {origin}");
        }
        let agent = ("user-agent", "Mozilla/5.0 (X11)");
        assert!(with("GET", &[("host", "evil.example:6527"), agent]));
        assert!(!with("GET", &[("host", "10.0.0.1:6527"), agent]));
        assert!(with("DELETE", &[("host", "10.0.0.1:1"), ("sec-fetch-site", "cross-site")]));
        // Other programs may use any name.
        assert!(!with("POST", &[("host", "stela.example.com"), ("user-agent", "curl/8.0")]));
    }

    #[test]
    fn a_page_is_named_by_its_origin() {
        for wrong in ["*", "app.example.com", "https://a.example/page", "https://", ""] {
            let error = Browsers::default().allow(&[wrong.to_owned()]).unwrap_err().to_string();
            assert!(error.contains("is not the origin"), "{wrong}: {error}");
        }
    }
}
