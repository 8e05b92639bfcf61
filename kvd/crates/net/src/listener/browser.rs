//! Protection against malicious web pages that use a visitor's browser to send requests to a node.
//!
//! Two attacks are covered. In the first, a page sends a cross-origin request, which browsers label
//! with `Origin` or `Sec-Fetch-Site`. In the second (DNS rebinding), a page resolves its own host
//! name to the node's address, so its requests are same-origin and can be detected only by their
//! `Host` header. Non-browser clients send arbitrary `Host` values, so `Host` is checked only for
//! browser requests.

use super::failures;
use crate::errors::Failure;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_LANGUAGE, ACCESS_CONTROL_ALLOW_CREDENTIALS,
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, ORIGIN, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use std::net::Ipv4Addr;
use std::str::FromStr;
use tonic::body::Body;

/// Domain suffixes that cannot be registered in the public DNS, so an attacker cannot control host
/// names that end in them.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// The policy that determines which browser requests a listener accepts.
#[derive(Clone, Debug, Default)]
pub struct BrowserPolicy {
    /// Origins whose pages may send cross-origin requests.
    pub origins: AllowedOrigins,
    /// Public host names that browsers may use to reach the listener over plain HTTP.
    pub hosts: AllowedHosts,
    /// The node's advertised address. Its host name is always allowed in the `Host` header.
    pub advertised: String,
    /// Whether the listener uses TLS. With TLS, the browser verifies the host name against the
    /// certificate, which prevents DNS rebinding.
    pub is_tls: bool,
}

/// The kind of client that sent an accepted request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum SenderKind {
    /// A client that is not a browser.
    Program,
    /// A browser request that was initiated by the user or by a same-origin page.
    Browser,
    /// A web page from an origin listed in `--allowed-origins`.
    AllowedOrigin(HeaderValue),
}

impl BrowserPolicy {
    /// Classifies the sender of a request, or rejects the request.
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<SenderKind, Failure> {
        let headers = request.headers();
        let origin = get_header_str(headers, ORIGIN.as_str());
        if let Some(allowed) = headers.get(ORIGIN).filter(|it| self.origins.contains(it)) {
            return Ok(SenderKind::AllowedOrigin(allowed.clone()));
        }
        // Browsers send this only to localhost and over HTTPS, and neither can be rebound.
        if let Some(site) = get_header_str(headers, "sec-fetch-site") {
            let follows_link = request.method() == Method::GET
                && get_header_str(headers, "sec-fetch-dest") == Some("document");
            return match matches!(site, "same-origin" | "none") || follows_link {
                true => Ok(SenderKind::Browser),
                false => Err(failures::cross_origin_rejected(origin)),
            };
        }
        let authority = request.uri().authority().map(Authority::as_str);
        let host = authority.or_else(|| get_header_str(headers, HOST.as_str())).unwrap_or_default();
        match origin {
            Some(origin) if !is_same_origin(origin, host, headers) => {
                Err(failures::cross_origin_rejected(Some(origin)))
            }
            None if !is_unlabeled_browser_read(request) => Ok(SenderKind::Program),
            _ if self.is_tls || self.trusts_host(host) => Ok(SenderKind::Browser),
            _ => Err(failures::host_not_allowed(host)),
        }
    }

    fn trusts_host(&self, host: &str) -> bool {
        let Some(name) = parse_host_name(host) else { return false };
        // A name without a dot is an IPv6 address, a local name, or the upstream name of a proxy.
        !name.contains('.')
            || name.parse::<Ipv4Addr>().is_ok()
            || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
            || self.hosts.0.iter().any(|allowed| *allowed == name || allowed == "*")
            || parse_host_name(&self.advertised) == Some(name)
    }
}

impl SenderKind {
    /// Returns the response to a CORS preflight request from an allowed origin, or `None` for any
    /// other request.
    pub(super) fn preflight_response<B>(&self, request: &Request<B>) -> Option<Response<Body>> {
        if !matches!(self, Self::AllowedOrigin(_)) || request.method() != Method::OPTIONS {
            return None;
        }
        let method = request.headers().get(ACCESS_CONTROL_REQUEST_METHOD)?;
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        if let Some(names) = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
        Some(response)
    }

    /// Adds the CORS or resource-policy headers that control which web pages may read the response.
    pub(super) fn add_headers(self, headers: &mut HeaderMap) {
        match self {
            Self::Program => {}
            // Over plain HTTP, a cross-origin <script> or <img> request looks like a same-origin one.
            Self::Browser => {
                headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
                let same_origin = HeaderValue::from_static("same-origin");
                headers.insert("cross-origin-resource-policy", same_origin);
            }
            Self::AllowedOrigin(origin) => {
                let names: Vec<&str> = headers.keys().map(|name| name.as_str()).collect();
                if let Ok(names) = HeaderValue::try_from(names.join(", ")) {
                    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names);
                }
                headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
                // A browser presents a client certificate only in a request with credentials.
                headers.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
                headers.append(VARY, HeaderValue::from_static("origin"));
            }
        }
    }
}

/// Returns the value of a header. A non-ASCII value is returned as an empty string, so that the
/// header still counts as present.
fn get_header_str<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Returns whether `origin` matches the request's host. A proxy that rewrites `Host` can pass the
/// original value in `X-Forwarded-Host`. A cross-origin page cannot forge `X-Forwarded-Host`,
/// because setting it requires a successful CORS preflight.
fn is_same_origin(origin: &str, host: &str, headers: &HeaderMap) -> bool {
    let Some((_, authority)) = origin.split_once("://") else { return false };
    let mut hosts = [host].into_iter().chain(get_header_str(headers, "x-forwarded-host"));
    hosts.any(|host| host.eq_ignore_ascii_case(authority))
}

/// Returns whether the request appears to be a GET from a browser over plain HTTP. Browsers may
/// omit both the `Origin` and `Sec-Fetch-*` headers from such requests.
///
/// Browsers always send `Accept-Language` and `Accept-Encoding`, and a web page cannot remove them.
/// Node.js sends both headers too, but it also sends `Sec-Fetch-Mode`, which a web page cannot set.
/// `User-Agent` is ignored because a web page can override it, and because PowerShell's user agent
/// also starts with `Mozilla`.
fn is_unlabeled_browser_read<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    request.version() < Version::HTTP_2
        && matches!(*request.method(), Method::GET | Method::HEAD)
        && headers.contains_key(ACCEPT_LANGUAGE)
        && headers.contains_key(ACCEPT_ENCODING)
        && !headers.contains_key("sec-fetch-mode")
}

/// Returns the host part of `HOST[:PORT]`, in lower case and without a trailing dot.
fn parse_host_name(authority: &str) -> Option<String> {
    let authority = authority.parse::<Authority>().ok()?;
    Some(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

/// The value of `--allowed-origins`, normalized to the form that browsers send.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct AllowedOrigins(Vec<String>);

impl TryFrom<String> for AllowedOrigins {
    type Error = String;

    fn try_from(list: String) -> Result<Self, String> {
        list.parse()
    }
}

impl AllowedOrigins {
    fn contains(&self, origin: &HeaderValue) -> bool {
        self.0.iter().any(|allowed| allowed == origin)
    }
}

impl FromStr for AllowedOrigins {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let normalize = |origin: &str| {
            let origin = origin.to_ascii_lowercase();
            let (scheme, authority) = origin.split_once("://")?;
            let default_port = match scheme {
                "http" => ":80",
                "https" => ":443",
                _ => return None,
            };
            let parsed = authority.parse::<Authority>().ok()?;
            let has_valid_port = parsed.host() == authority || parsed.port_u16().is_some();
            let is_valid =
                has_valid_port && !parsed.host().is_empty() && !authority.contains(['*', '@']);
            let authority = authority.strip_suffix(default_port).unwrap_or(authority);
            is_valid.then(|| format!("{scheme}://{authority}"))
        };
        let expected = "an origin without a path or wildcard, such as https://app.example.net:8443";
        parse_list(list, expected, normalize).map(Self)
    }
}

/// The value of `--allowed-hosts`: host names in lower case, or `*`.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct AllowedHosts(Vec<String>);

impl TryFrom<String> for AllowedHosts {
    type Error = String;

    fn try_from(list: String) -> Result<Self, String> {
        list.parse()
    }
}

impl FromStr for AllowedHosts {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let normalize = |name: &str| match name {
            "*" => Some(name.to_owned()),
            _ if name.contains(['*', '@', ':']) => None,
            _ => parse_host_name(name),
        };
        let expected = "a host name without a port, such as kv.example.net, or *";
        parse_list(list, expected, normalize).map(Self)
    }
}

fn parse_list(
    list: &str,
    expected: &str,
    normalize: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    let items = list.split(',').map(str::trim).filter(|item| !item.is_empty());
    items
        .map(|item| {
            normalize(item).ok_or_else(|| format!("invalid value {item:?}: expected {expected}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized_or_rejected() {
        let origins: AllowedOrigins =
            "HTTPS://App.example.net:443, http://[::1]:8080".parse().unwrap();
        assert_eq!(origins.0, ["https://app.example.net", "http://[::1]:8080"]);
        for invalid in [
            "*",
            "null",
            "a.net",
            "https://",
            "https://a.net/",
            "https://*.a.net",
            "https://a.net:x",
            "ftp://a.net",
        ] {
            assert!(invalid.parse::<AllowedOrigins>().is_err(), "{invalid}");
        }
        for invalid in ["a.net:80", "*.a.net", "http://a.net", "a.net/"] {
            assert!(invalid.parse::<AllowedHosts>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn public_host_name_is_rejected_unless_allowed_or_tls_is_enabled() {
        let accepts = |policy: &BrowserPolicy, host: &str| {
            let request = Request::put("/").header(HOST, host);
            let request = request.header(ORIGIN, format!("http://{host}")).body(()).unwrap();
            policy.check(&request).is_ok()
        };
        let policy = BrowserPolicy {
            hosts: "KV.example.net".parse().unwrap(),
            advertised: "db1.example.net:7400".into(),
            ..Default::default()
        };
        for host in [
            "kv.example.net.:80",
            "db1.example.net",
            "10.0.0.1:1",
            "[::1]:1",
            "a.svc.cluster.local",
        ] {
            assert!(accepts(&policy, host), "{host}");
        }
        let any = BrowserPolicy { hosts: "*".parse().unwrap(), ..Default::default() };
        let tls = BrowserPolicy { is_tls: true, ..Default::default() };
        for host in ["x.kv.example.net", "localhost.example", "127.0.0.1.example", "a.notlocal"] {
            assert!(!accepts(&policy, host), "{host}");
            assert!(accepts(&any, host) && accepts(&tls, host), "{host}");
        }
    }
}
