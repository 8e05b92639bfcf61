//! Parses an `s3://` URL, and reads the connection settings from the environment.

use super::error::config_error;
use crate::error::Failure;
use object_store::{BackoffConfig, RetryConfig};
use reqwest::Url;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;
use tokio_rustls::rustls::RootCertStore;

/// Time after which a failing request is no longer retried. S3 can throttle requests for minutes
/// while it scales up.
const RETRY_PERIOD: Duration = Duration::from_secs(5 * 60);

const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(200),
    max_backoff: Duration::from_secs(5),
    base: 3.0,
};

/// The region for a custom endpoint. Servers that have no regions expect this name.
const DEFAULT_REGION: &str = "us-east-1";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct S3Url {
    pub bucket: String,
    /// The key prefix, which is either empty or ends with a slash.
    pub prefix: String,
}

impl S3Url {
    pub(super) fn parse(url: &str) -> Result<Self, Failure> {
        // The URL is not quoted in errors, because it may contain a secret key.
        let invalid = |why: &str| {
            config_error("invalid S3 URL", why).advice("use the form s3://BUCKET/PREFIX")
        };
        let rest = url.strip_prefix("s3://").ok_or_else(|| invalid("it must start with s3://"))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.contains([':', '@']) || prefix.contains('?') {
            return Err(invalid(
                "it cannot contain credentials, a host or options; set AWS_ACCESS_KEY_ID, \
                 AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL instead",
            ));
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !bucket.chars().all(is_allowed)
        {
            return Err(invalid("the bucket name is missing or contains an invalid character"));
        }
        if prefix.is_empty() {
            return Ok(Self { bucket: bucket.to_owned(), prefix: String::new() });
        }
        let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
        // HTTP clients and servers normalize such paths, which would select other objects.
        if prefix.split('/').any(|segment| ["", ".", ".."].contains(&segment))
            || prefix.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER)
        {
            return Err(invalid(
                "the prefix must be printable UTF-8 without empty, \".\" or \"..\" segments",
            ));
        }
        Ok(Self { bucket: bucket.to_owned(), prefix: format!("{prefix}/") })
    }
}

/// Looks up environment variables.
#[derive(Clone, Copy)]
pub(super) struct Environment<'a>(pub &'a dyn Fn(&str) -> Option<String>);

impl Environment<'_> {
    /// Returns the first of the variables that is not blank.
    pub(super) fn get(self, names: &[&str]) -> Option<String> {
        let values = names.iter().filter_map(|name| self.0(name));
        values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
    }

    /// Returns the first of the variables that is not blank, which must be an endpoint URL.
    pub(super) fn get_url(self, names: &[&str]) -> Result<Option<String>, Failure> {
        let Some((name, text)) = names.iter().find_map(|name| Some((name, self.get(&[name])?)))
        else {
            return Ok(None);
        };
        match Url::parse(&text) {
            Ok(url)
                if ["http", "https"].contains(&url.scheme())
                    && !text.contains(['@', '?', '#'])
                    && url.as_str().parse::<hyper::Uri>().is_ok() =>
            {
                Ok(Some(url.into()))
            }
            _ => {
                let why = "it must be an http:// or https:// URL without credentials or a query";
                Err(config_error(&format!("invalid endpoint in {name}"), why)
                    .advice(format!("set {name} to a URL such as https://example.com:9000")))
            }
        }
    }
}

pub(super) struct S3Config {
    pub bucket: String,
    pub bucket_url: Url,
    pub region: String,
    pub roots: RootCertStore,
    pub retry: RetryConfig,
}

impl S3Config {
    pub(super) fn from_environment(
        bucket: &str,
        environment: Environment<'_>,
    ) -> Result<Self, Failure> {
        let region = environment.get(&["AWS_REGION", "AWS_DEFAULT_REGION"]);
        if region.as_ref().is_some_and(|region| region.contains(char::is_control)) {
            return Err(config_error("invalid S3 region", "it contains a control character")
                .advice("set AWS_REGION to a name such as eu-west-1"));
        }
        let bucket_url = locate_bucket(bucket, environment, region.as_deref())?;
        let roots = match load_roots(environment) {
            // A plaintext endpoint must work on a system without CA certificates.
            Err(_) if bucket_url.scheme() == "http" => RootCertStore::empty(),
            roots => roots?,
        };
        let attempts = match environment.get(&["AWS_MAX_ATTEMPTS"]) {
            None => NonZeroUsize::MAX,
            Some(text) => text.parse().map_err(|_| {
                config_error(
                    "invalid AWS_MAX_ATTEMPTS",
                    format!("{text} is not a positive integer"),
                )
                .advice("unset AWS_MAX_ATTEMPTS, or set it to 1 to disable retries")
            })?,
        };
        Ok(Self {
            bucket: bucket.to_owned(),
            bucket_url,
            region: region.unwrap_or_else(|| DEFAULT_REGION.to_owned()),
            roots,
            retry: RetryConfig {
                backoff: BACKOFF,
                max_retries: attempts.get() - 1,
                retry_timeout: RETRY_PERIOD,
            },
        })
    }
}

/// Returns the host name of an Amazon service. `object_store` always assumes `amazonaws.com`.
pub(super) fn format_amazon_host(service: &str, region: &str) -> String {
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("{service}.{region}.amazonaws.com{suffix}")
}

fn locate_bucket(
    name: &str,
    environment: Environment<'_>,
    region: Option<&str>,
) -> Result<Url, Failure> {
    let is_host_label =
        |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    let unknown = || {
        let why = "AWS_ENDPOINT_URL is not set, and AWS_REGION is not set to a region name";
        config_error("the S3 endpoint is unknown", why)
            .advice("set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another service")
    };
    let host = region.filter(|it| is_host_label(it)).map(|it| format_amazon_host("s3", it));
    let url = match (environment.get_url(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])?, host) {
        (Some(endpoint), _) => format!("{}/{name}/", endpoint.trim_end_matches('/')),
        (None, Some(host)) if is_host_label(name) => format!("https://{name}.{host}/"),
        // Amazon's wildcard certificate does not cover a bucket name that contains dots.
        (None, Some(host)) => format!("https://{host}/{name}/"),
        (None, None) => return Err(unknown()),
    };
    url.parse().map_err(|_| unknown())
}

fn load_roots(environment: Environment<'_>) -> Result<RootCertStore, Failure> {
    let Some(bundle) = environment.get(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]).map(PathBuf::from)
    else {
        return proto::tls::system_roots().map_err(|_| {
            config_error("cannot verify the S3 server's certificate", "the system has no CA bundle")
                .advice("install the ca-certificates package, or set AWS_CA_BUNDLE to a PEM file")
        });
    };
    let certificates = proto::tls::certificates(&bundle).map_err(|error| {
        config_error("cannot load the CA bundle for the S3 endpoint", error.to_string())
            .advice("set AWS_CA_BUNDLE to a PEM file with the certificate of the server's CA")
    })?;
    let mut roots = RootCertStore::empty();
    // System bundles can contain old certificates that rustls rejects.
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_split_into_bucket_and_prefix() {
        for (url, prefix) in
            [("s3://b", ""), ("s3://b/", ""), ("s3://b/x y/z", "x y/z/"), ("s3://b/x/", "x/")]
        {
            let expected = S3Url { bucket: "b".to_owned(), prefix: prefix.to_owned() };
            assert_eq!(S3Url::parse(url).unwrap(), expected);
        }
        for url in ["s3:/b", "s3://", "s3://../x", "s3://b//", "s3://b/x/../y", "s3://b/x?a=1"] {
            assert_eq!(S3Url::parse(url).unwrap_err().exit, crate::exit::Exit::Usage, "{url}");
        }
    }

    #[test]
    fn endpoint_is_explicit_or_derived_from_the_region() {
        let locate = |name, endpoint: Option<&str>, region: Option<&str>| {
            locate_bucket(name, Environment(&|_| endpoint.map(Into::into)), region)
                .ok()
                .map(String::from)
        };
        let region = Some("eu-west-1");
        assert_eq!(locate("b", None, region).unwrap(), "https://b.s3.eu-west-1.amazonaws.com/");
        assert_eq!(locate("a.b", None, region).unwrap(), "https://s3.eu-west-1.amazonaws.com/a.b/");
        assert_eq!(locate("b", Some("http://[::1]:9"), region).unwrap(), "http://[::1]:9/b/");
        assert_eq!(
            locate("b", None, Some("cn-north-1")).unwrap(),
            "https://b.s3.cn-north-1.amazonaws.com.cn/"
        );
        assert_eq!(locate("b", None, None), None);
        assert_eq!(locate("b", None, Some("example.com/")), None);
        for endpoint in ["host:9000", "ftp://host", "https://key:secret@host"] {
            assert_eq!(locate("b", Some(endpoint), None), None, "{endpoint}");
        }
    }
}
