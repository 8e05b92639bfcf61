//! Tests for S3 credentials, proxies, retries and errors. Every endpoint is a mock on loopback.

use crate::stub::*;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "static"), ("AWS_SECRET_ACCESS_KEY", "hunter2")];
const WEB_IDENTITY: [(&str, &str); 2] =
    [("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), ("AWS_ROLE_ARN", "backup-role")];
const ENABLE_METADATA: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "false");
const FUTURE: &str = "2100-01-01T00:00:00Z";

/// A status, optionally followed by header lines, and a body.
type Reply = (&'static str, String);

/// An HTTP server that records the head of each request.
struct Mock {
    url: String,
    log: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    fn start(mut respond: impl FnMut(&str) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock =
            Self { url: format!("http://{}", listener.local_addr().unwrap()), log: Arc::default() };
        let log = Arc::clone(&mock.log);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
                let (status, body) = respond(&head);
                log.lock().unwrap().push(head);
                let _ = write!(stream, "HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{body}");
            }
        });
        mock
    }

    fn start_empty_bucket() -> Self {
        Self::start(|_| listing(""))
    }

    /// Counts the requests that contain `text`.
    fn count(&self, text: &str) -> usize {
        self.log.lock().unwrap().iter().filter(|head| head.contains(text)).count()
    }
}

fn listing(entries: &str) -> Reply {
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    ("200", format!("<ListBucketResult xmlns='{namespace}'>{entries}</ListBucketResult>"))
}

fn rejection(status: &'static str, code: &str) -> Reply {
    (status, format!("<Error><Code>{code}</Code><Message>for hunter2</Message></Error>"))
}

fn role_credentials(id: &str, expiration: &str) -> Reply {
    let json = serde_json::json!({
        "AccessKeyId": id, "SecretAccessKey": "hunter2", "Token": "temporary", "Expiration": expiration,
    });
    ("200", json.to_string())
}

/// Runs `backup list`, and checks its exit code and that stderr contains `message` but no secret.
#[track_caller]
fn assert_list(s3: &Mock, provider: &Mock, variables: &[(&str, &str)], exit: i32, message: &str) {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("token"), "hunter2").unwrap();
    let args = ["backup", "list", "s3://bucket/prod", "--verbose"];
    let output = build_kvctl_command(home.path(), closed_address(), &args)
        .current_dir(&home)
        .env("AWS_ENDPOINT_URL", &s3.url)
        .env("AWS_ENDPOINT_URL_STS", &provider.url)
        .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &provider.url)
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    assert_exit(&output, exit);
    let stderr = as_utf8(&output.stderr);
    assert!(stderr.contains(message) && !stderr.contains("hunter2"), "{stderr}");
}

#[test]
fn instance_role_is_renewed_and_bypasses_the_proxy() {
    let mut replies = [role_credentials("old", "2000-01-01T00:00:00Z")].into_iter();
    let metadata = Mock::start(move |head| match head {
        _ if head.starts_with("PUT /latest/api/token ") => ("200", "imds".into()),
        _ if !head.contains("x-aws-ec2-metadata-token: imds") => ("401", String::new()),
        _ if head.contains("/security-credentials/ ") => ("200", "role".into()),
        _ => replies.next().unwrap_or_else(|| role_credentials("new", FUTURE)),
    });
    let proxy = Mock::start(|head| match head.contains("Credential=new/") {
        true => listing(""),
        false => rejection("503", "SlowDown"),
    });
    let s3 = Mock::start_empty_bucket();
    let variables = [ENABLE_METADATA, ("HTTP_PROXY", &proxy.url), ("AWS_MAX_ATTEMPTS", "2")];
    assert_list(&s3, &metadata, &variables, 0, "");
    assert_eq!(proxy.count("x-amz-security-token: temporary"), 2);
    assert_eq!((proxy.count("/latest/"), s3.count("")), (0, 0));
}

#[test]
fn web_identity_token_is_exchanged_for_credentials() {
    let sts = Mock::start(|head| {
        if !head.contains("RoleArn=backup-role") || !head.contains("WebIdentityToken=hunter2") {
            return rejection("400", "InvalidIdentityToken");
        }
        let body = format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
             <SessionToken>t</SessionToken><Expiration>{FUTURE}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
        );
        ("200", body)
    });
    let s3 = Mock::start_empty_bucket();
    assert_list(&s3, &sts, &WEB_IDENTITY, 0, "");
    let closed = format!("http://{}", closed_address());
    for (variable, exit, message) in [
        (("AWS_ROLE_ARN", "other"), 10, "InvalidIdentityToken"),
        (("AWS_WEB_IDENTITY_TOKEN_FILE", "absent"), 10, "absent"),
        (("AWS_ENDPOINT_URL_STS", closed.as_str()), 6, "credentials from STS"),
    ] {
        assert_list(
            &s3,
            &sts,
            &[WEB_IDENTITY, [variable, ("AWS_MAX_ATTEMPTS", "1")]].concat(),
            exit,
            message,
        );
    }
    assert_eq!((s3.count("Credential=web/"), s3.count("")), (1, 1));
}

#[test]
fn container_credentials_are_fetched_once() {
    let agent = Mock::start(|_| role_credentials("pod", FUTURE));
    let mut pages = [listing("<NextContinuationToken>2</NextContinuationToken>")].into_iter();
    let s3 = Mock::start(move |_| pages.next().unwrap_or_else(|| listing("")));
    let variables = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", agent.url.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "token"),
    ];
    assert_list(&s3, &agent, &variables, 0, "");
    assert_eq!((agent.count("authorization: hunter2"), s3.count("Credential=pod/")), (1, 2));
}

#[test]
fn invalid_settings_do_not_fall_back_to_the_instance_role() {
    let mock = Mock::start(|_| ("404", String::new()));
    assert_list(&mock, &mock, &[], 2, "AWS_EC2_METADATA_DISABLED");
    for (variable, message) in [
        (KEYS[0], "AWS_SECRET_ACCESS_KEY is missing"),
        (WEB_IDENTITY[0], "AWS_ROLE_ARN is missing"),
        (("AWS_CONTAINER_CREDENTIALS_FULL_URI", &mock.url), "TOKEN_FILE is missing"),
        (("AWS_PROFILE", "backup"), "AWS profiles are not supported"),
        (("AWS_MAX_ATTEMPTS", "0"), "not a positive integer"),
    ] {
        assert_list(&mock, &mock, &[ENABLE_METADATA, variable], 2, message);
    }
    assert_list(
        &mock,
        &mock,
        &[KEYS[0], KEYS[1], ("AWS_SESSION_TOKEN", "a\nb")],
        10,
        "control character",
    );
    assert_eq!(mock.count(""), 0);
    assert_list(&mock, &mock, &[ENABLE_METADATA], 2, "instance metadata provided none");
}

#[test]
fn proxy_tunnels_tls_and_honors_exclusions() {
    let (s3, proxy) = (Mock::start_empty_bucket(), Mock::start(|_| ("407 X", String::new())));
    let variables = [KEYS, [("http_proxy", &proxy.url), ("NO_PROXY", "127.0.0.1")]].concat();
    assert_list(&s3, &s3, &variables, 0, "");
    assert_eq!(proxy.count(""), 0);

    let tls = s3.url.replace("http:", "https:");
    let login = proxy.url.replace("//", "//user:hunter2@");
    let variables = [
        KEYS[0],
        KEYS[1],
        ("HTTPS_PROXY", &login),
        ("AWS_ENDPOINT_URL", &tls),
        ("AWS_MAX_ATTEMPTS", "1"),
    ];
    assert_list(&s3, &s3, &variables, 6, "proxy authorization required");
    assert_eq!((proxy.count("CONNECT 127.0.0.1:"), proxy.count("Basic dXNlcjpodW50ZXIy")), (1, 1));
}

#[test]
fn five_seconds_of_throttling_are_retried() {
    let mut first = None;
    let s3 = Mock::start(move |_| {
        match first.get_or_insert_with(Instant::now).elapsed() < Duration::from_secs(5) {
            true => rejection("503", "SlowDown"),
            false => listing(""),
        }
    });
    assert_list(&s3, &s3, &KEYS, 0, "");
}

#[test]
fn transient_errors_with_a_client_error_status_are_retried() {
    for (status, code) in
        [("400", "ThrottlingException"), ("403", "RequestThrottled"), ("409", "OperationAborted")]
    {
        let mut replies = [rejection(status, code)].into_iter();
        let s3 = Mock::start(move |_| replies.next().unwrap_or_else(|| listing("")));
        assert_list(&s3, &s3, &KEYS, 0, "");
        assert_eq!(s3.count(""), 2, "{code}");
    }
}

#[test]
fn server_that_never_responds_fails_after_five_attempts() {
    let s3 = Mock::start(|_| ("not HTTP", String::new()));
    assert_list(&s3, &s3, &KEYS, 6, "check the network");
    assert_eq!(s3.count(""), 5);
}

#[test]
fn permanent_errors_are_explained_and_not_retried() {
    for (status, code, requests, exit, message) in [
        ("400", "ExpiredToken", 1, 10, "renew AWS_SESSION_TOKEN"),
        ("301\r\nx-amz-bucket-region: eu-west-1", "PermanentRedirect", 1, 2, "region eu-west-1"),
        ("307\r\nLocation: /loop", "TemporaryRedirect", 6, 6, "more than 5 redirects"),
    ] {
        let s3 = Mock::start(move |_| rejection(status, code));
        assert_list(&s3, &s3, &KEYS, exit, message);
        assert_eq!(s3.count(""), requests, "{code}");
    }
}

#[test]
fn google_listing_with_unusual_keys_is_accepted() {
    const LISTING: &str = "<?xml version='1.0' encoding='UTF-8'?>\
        <ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'>\
        <Name>bucket</Name><Prefix>prod/</Prefix><IsTruncated>false</IsTruncated>\
        <NextContinuationToken>stale</NextContinuationToken>\
        <Contents><Key>prod/</Key><Generation>1</Generation><MetaGeneration>1</MetaGeneration>\
        <LastModified>2026-11-23T14:02:07.250Z</LastModified><Size>0</Size></Contents>\
        <Contents><Key>prod/Icon&#xD;</Key>\
        <LastModified>2026-11-23T14:02:07.250Z</LastModified><Size>0</Size></Contents>\
        <CommonPrefixes><Prefix>prod//</Prefix></CommonPrefixes>\
        <CommonPrefixes><Prefix>prod/./</Prefix></CommonPrefixes>\
        <CommonPrefixes><Prefix>prod/2026-11-23T140207.250Z/</Prefix></CommonPrefixes>\
        </ListBucketResult>";
    let s3 = Mock::start(|head| match head {
        _ if head.contains("stale") => rejection("400", "InvalidArgument"),
        _ if head.contains("list-type=") => ("200", LISTING.into()),
        // The server ignores the requested range.
        _ if head.contains("manifest.json") => ("200", "{".into()),
        _ => ("200", String::new()),
    });
    assert_list(&s3, &s3, &KEYS, 0, "unfinished backup 2026-11-23T140207.250Z");
}

#[test]
fn unusable_listing_is_not_mistaken_for_an_empty_bucket() {
    for (reply, message) in [
        (("200", "<html><body>Sign in</body></html>".to_owned()), "not an S3 listing"),
        (listing("<IsTruncated>true</IsTruncated>"), "no continuation token"),
    ] {
        let s3 = Mock::start(move |_| reply.clone());
        assert_list(&s3, &s3, &KEYS, 6, message);
    }
}
