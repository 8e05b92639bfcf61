//! Parses an `s3://` URL, and reads the endpoint and credentials from the environment.
//!
//! The environment is the only source of credentials. In particular, kvctl never contacts an
//! instance metadata service.

use crate::error::Failure;
use rusty_s3::{Bucket, Credentials, UrlStyle};
use std::path::{Path, PathBuf};

/// Locations of the system's CA bundle on Debian, Red Hat, SUSE, and macOS or the BSDs.
const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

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

pub(super) struct S3Config {
    pub bucket: Bucket,
    pub credentials: Credentials,
    /// The CA bundle that verifies the server, or `None` if the endpoint does not use TLS.
    pub ca_bundle: Option<PathBuf>,
}

impl S3Config {
    pub(super) fn from_environment(
        bucket: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, Failure> {
        let first_of = |names: &[&str]| {
            let values = names.iter().filter_map(|name| variable(name));
            values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
        };
        let (Some(key), Some(secret)) =
            (first_of(&["AWS_ACCESS_KEY_ID"]), first_of(&["AWS_SECRET_ACCESS_KEY"]))
        else {
            let why = "credentials are read only from the environment, not from AWS profiles or \
                       instance metadata";
            return Err(config_error("S3 credentials are not set", why)
                .advice("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        };
        let credentials = match first_of(&["AWS_SESSION_TOKEN"]) {
            Some(token) => Credentials::new_with_token(key, secret, token),
            None => Credentials::new(key, secret),
        };
        let endpoint = first_of(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let bucket =
            locate_bucket(bucket, endpoint, first_of(&["AWS_REGION", "AWS_DEFAULT_REGION"]))?;
        let ca_bundle = match first_of(&["AWS_CA_BUNDLE", "SSL_CERT_FILE"]) {
            _ if bucket.base_url().scheme() == "http" => None,
            Some(file) => Some(file.into()),
            None => Some(find_system_ca_bundle()?),
        };
        Ok(Self { bucket, credentials, ca_bundle })
    }
}

fn locate_bucket(
    name: &str,
    endpoint: Option<String>,
    region: Option<String>,
) -> Result<Bucket, Failure> {
    let is_host_label =
        |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    let (endpoint, style) = match (endpoint, &region) {
        (Some(endpoint), _) => (endpoint, UrlStyle::Path),
        (None, Some(region)) if is_host_label(region) => {
            // Amazon's wildcard certificate does not cover a bucket name that contains dots.
            let style = if is_host_label(name) { UrlStyle::VirtualHost } else { UrlStyle::Path };
            (format!("https://s3.{region}.amazonaws.com"), style)
        }
        (None, _) => {
            let why = "AWS_ENDPOINT_URL is not set, and AWS_REGION is not set to a region name";
            return Err(config_error("the S3 endpoint is unknown", why)
                .advice("set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another service"));
        }
    };
    let invalid = || {
        let why = "it must be an http:// or https:// URL without credentials or a query";
        config_error("invalid S3 endpoint", why)
            .advice("set AWS_ENDPOINT_URL to a URL such as https://s3.example.com:9000")
    };
    if endpoint.contains(['@', '?', '#']) {
        return Err(invalid());
    }
    let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
    let endpoint = endpoint.parse().map_err(|_| invalid())?;
    Bucket::new(endpoint, style, name.to_owned(), region).map_err(|_| invalid())
}

fn find_system_ca_bundle() -> Result<PathBuf, Failure> {
    let found = SYSTEM_CA_BUNDLES.iter().map(Path::new).find(|path| path.is_file());
    found.map(Path::to_owned).ok_or_else(|| {
        config_error("cannot verify the S3 server's certificate", "the system has no CA bundle")
            .advice("install the ca-certificates package, or set AWS_CA_BUNDLE to a PEM file")
    })
}

fn config_error(what: &str, why: &str) -> Failure {
    Failure::usage(what).why(why).state("nothing was changed")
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
            let bucket = locate_bucket(name, endpoint.map(Into::into), region.map(Into::into));
            bucket.ok().map(|bucket| bucket.base_url().to_string())
        };
        let region = Some("eu-west-1");
        assert_eq!(locate("b", None, region).unwrap(), "https://b.s3.eu-west-1.amazonaws.com/");
        assert_eq!(locate("a.b", None, region).unwrap(), "https://s3.eu-west-1.amazonaws.com/a.b/");
        assert_eq!(locate("b", Some("http://[::1]:9"), region).unwrap(), "http://[::1]:9/b/");
        assert_eq!(locate("b", None, None), None);
        assert_eq!(locate("b", None, Some("example.com/")), None);
        for endpoint in ["host:9000", "ftp://host", "https://key:secret@host"] {
            assert_eq!(locate("b", Some(endpoint), None), None, "{endpoint}");
        }
    }
}
