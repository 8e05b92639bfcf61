//! The S3 operations that backups need, with retries. `rusty_s3` signs the requests and parses the
//! responses.

use super::config::S3Config;
use super::transport::Transport;
use crate::commands::bulk::backup::storage::{StoredFile, describe_damage};
use crate::error::Failure;
use crate::exit::Exit;
use crate::time::parse_rfc3339;
use crate::value::to_base64;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_LENGTH, ETAG};
use hyper::{Request, Response, StatusCode};
use md5::{Digest, Md5};
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Bucket, Credentials, Method, S3Action};
use std::io::Read;
use std::time::Duration;

/// Size of each part of a multipart upload. Smaller objects are uploaded in one request.
const PART_BYTES: u64 = 8 << 20;

/// Maximum number of parts that S3 accepts for one object.
const PARTS_MAX: u64 = 10_000;

/// Maximum number of attempts per request.
const ATTEMPTS_MAX: u32 = 5;

/// Delay before the first retry. The delay doubles for each further retry.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The lowest rates, in bytes per second, at which a transfer and a server-side copy do not time
/// out.
const TRANSFER_RATE_MIN: u64 = 64 << 10;
const COPY_RATE_MIN: u64 = 4 << 20;

/// Validity period of a request's signature.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Maximum number of entries in one directory listing, and of the requests that fetch them.
const LISTED_MAX: usize = 4_000_000;
const PAGES_MAX: usize = 100_000;

pub(super) struct Client {
    bucket: Bucket,
    credentials: Credentials,
    transport: Transport,
    timeout: Duration,
}

/// The immediate children of a key prefix. All names are relative to the prefix.
#[derive(Default)]
pub(super) struct Listing {
    pub objects: Vec<StoredFile>,
    pub directories: Vec<String>,
}

/// The parts of a request that an [`S3Action`] does not define.
#[derive(Default)]
struct Payload {
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    /// The time allowed for moving data, in addition to the request timeout.
    transfer_time: Duration,
    /// Whether the server can report a failure in the body of a response with status 200.
    may_fail_late: bool,
}

impl Payload {
    fn from_body(body: Bytes) -> Self {
        // The signature does not cover the body, so the server needs a checksum to verify it.
        let headers = vec![("content-md5", to_base64(&Md5::digest(&body)))];
        let transfer_time = Duration::from_secs(body.len() as u64 / TRANSFER_RATE_MIN);
        Self { headers, body, transfer_time, may_fail_late: false }
    }
}

enum RequestError {
    /// The server did not send a usable response.
    Transport(String),
    Rejected {
        status: StatusCode,
        code: String,
        message: String,
    },
}

impl RequestError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::Rejected { status, code, .. } => {
                status.is_server_error()
                    || [200, 408, 429].contains(&status.as_u16())
                    || ["RequestTimeout", "BadDigest"].contains(&code.as_str())
            }
        }
    }

    fn is_missing_object(&self) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == "NoSuchKey")
    }

    fn malformed(error: impl std::fmt::Display) -> Self {
        Self::Transport(format!("the response is not valid S3: {error}"))
    }
}

impl Client {
    pub(super) fn new(config: S3Config, timeout: Duration) -> Result<Self, Failure> {
        let transport = Transport::new(&config)?;
        Ok(Self { bucket: config.bucket, credentials: config.credentials, transport, timeout })
    }

    /// Lists the objects and directories directly under `prefix`, following all pages.
    pub(super) fn list(&self, prefix: &str) -> Result<Listing, Failure> {
        let failed = |error| self.to_failure("list", prefix, error);
        let relative = |key: &str| {
            let name = key.strip_prefix(prefix)?.trim_end_matches('/');
            (!name.is_empty()).then(|| name.to_owned())
        };
        let (mut listing, mut token) = (Listing::default(), None::<String>);
        for _ in 0..PAGES_MAX {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(prefix);
            action.with_delimiter("/");
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            let body = self.send(action, Payload::default()).map_err(failed)?.into_body();
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&body));
            let page = page.map_err(|error| failed(RequestError::malformed(error)))?;
            listing.objects.extend(page.contents.iter().filter_map(|object| {
                let modified_ms = object.last_modified.as_deref().and_then(parse_rfc3339);
                let bytes = object.size.unwrap_or_default();
                Some(StoredFile { name: relative(&object.key)?, bytes, modified_ms })
            }));
            let directories = page.common_prefixes.iter().filter_map(|it| relative(&it.prefix));
            listing.directories.extend(directories);
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(listing);
            }
            if listing.objects.len() + listing.directories.len() > LISTED_MAX {
                break;
            }
        }
        Err(Failure::usage(format!("s3://{}/{prefix} has too many entries", self.bucket.name()))
            .why(format!("a listing is limited to {LISTED_MAX} entries and {PAGES_MAX} pages"))
            .advice("use a prefix that contains only backups"))
    }

    /// Reads `length` bytes at `offset`, or fewer at the end of the object. Returns `None` if the
    /// object does not exist.
    pub(super) fn get_range(
        &self,
        key: &str,
        offset: u64,
        length: u64,
    ) -> Result<Option<Bytes>, Failure> {
        let payload = Payload {
            headers: vec![("range", format!("bytes={offset}-{}", offset + length - 1))],
            transfer_time: Duration::from_secs(length / TRANSFER_RATE_MIN),
            ..Payload::default()
        };
        match self.send(self.bucket.get_object(Some(&self.credentials), key), payload) {
            Ok(response) if offset == 0 || response.status() == StatusCode::PARTIAL_CONTENT => {
                Ok(Some(response.into_body()))
            }
            Ok(_) => Err(RequestError::malformed("the server ignored the Range header")),
            Err(RequestError::Rejected { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => {
                Ok(Some(Bytes::new()))
            }
            Err(error) if error.is_missing_object() => Ok(None),
            Err(error) => Err(error),
        }
        .map_err(|error| self.to_failure("download", key, error))
    }

    /// Stores the next `length` bytes of `source` as an object.
    pub(super) fn upload(
        &self,
        key: &str,
        source: &mut dyn Read,
        length: u64,
    ) -> Result<(), Failure> {
        let failed = |error| self.to_failure("upload", key, error);
        let credentials = Some(&self.credentials);
        if length <= PART_BYTES {
            let payload = Payload::from_body(read_part(key, source, length)?);
            let sent = self.send(self.bucket.put_object(credentials, key), payload);
            return sent.map(drop).map_err(failed);
        }
        let action = self.bucket.create_multipart_upload(credentials, key);
        let body = self.send(action, Payload::default()).map_err(failed)?.into_body();
        let upload = CreateMultipartUpload::parse_response(&String::from_utf8_lossy(&body));
        let upload = upload.map_err(|error| failed(RequestError::malformed(error)))?;
        self.upload_parts(key, upload.upload_id(), source, length).inspect_err(|_| {
            // The server keeps the parts of an unfinished upload until it is aborted. The original
            // error is more useful than a failure to abort.
            let abort = self.bucket.abort_multipart_upload(credentials, key, upload.upload_id());
            let _ = self.send_once(&abort, &Payload::default());
        })
    }

    fn upload_parts(
        &self,
        key: &str,
        upload_id: &str,
        source: &mut dyn Read,
        length: u64,
    ) -> Result<(), Failure> {
        let failed = |error| self.to_failure("upload", key, error);
        let credentials = Some(&self.credentials);
        let part_bytes = PART_BYTES.max(length.div_ceil(PARTS_MAX));
        let mut etags = Vec::new();
        for (number, offset) in (1..).zip((0..length).step_by(part_bytes as usize)) {
            let part = read_part(key, source, part_bytes.min(length - offset))?;
            let action = self.bucket.upload_part(credentials, key, number, upload_id);
            let response = self.send(action, Payload::from_body(part)).map_err(failed)?;
            let etag = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok());
            let etag = etag.ok_or_else(|| failed(RequestError::malformed("a part has no ETag")))?;
            etags.push(etag.to_owned());
        }
        let etags = etags.iter().map(String::as_str);
        let action = self.bucket.complete_multipart_upload(credentials, key, upload_id, etags);
        let payload = Payload {
            body: action.clone().body().into(),
            transfer_time: Duration::from_secs(length / COPY_RATE_MIN),
            may_fail_late: true,
            ..Payload::default()
        };
        self.send(action, payload).map(drop).map_err(failed)
    }

    /// Copies an object of `length` bytes within the bucket, without downloading it.
    pub(super) fn copy(&self, from: &str, to: &str, length: u64) -> Result<(), Failure> {
        let url = self.bucket.object_url(from);
        let encoded_key = &url.path()[self.bucket.base_url().path().len()..];
        let payload = Payload {
            headers: vec![("x-amz-copy-source", format!("/{}/{encoded_key}", self.bucket.name()))],
            transfer_time: Duration::from_secs(length / COPY_RATE_MIN),
            may_fail_late: true,
            ..Payload::default()
        };
        let sent = self.send(self.bucket.put_object(Some(&self.credentials), to), payload);
        sent.map(drop).map_err(|error| self.to_failure("copy", from, error))
    }

    /// Deletes an object, if it exists.
    pub(super) fn delete(&self, key: &str) -> Result<(), Failure> {
        match self.send(self.bucket.delete_object(Some(&self.credentials), key), Payload::default())
        {
            Err(error) if !error.is_missing_object() => Err(self.to_failure("delete", key, error)),
            _ => Ok(()),
        }
    }

    fn send<'a>(
        &self,
        mut action: impl S3Action<'a>,
        payload: Payload,
    ) -> Result<Response<Bytes>, RequestError> {
        for (name, value) in &payload.headers {
            action.headers_mut().insert(*name, value.clone());
        }
        for attempt in 0..ATTEMPTS_MAX - 1 {
            match self.send_once(&action, &payload) {
                Err(error) if error.is_transient() => {
                    std::thread::sleep(RETRY_DELAY * (1 << attempt));
                }
                outcome => return outcome,
            }
        }
        self.send_once(&action, &payload)
    }

    fn send_once<'a, A: S3Action<'a>>(
        &self,
        action: &A,
        payload: &Payload,
    ) -> Result<Response<Bytes>, RequestError> {
        // The query contains the signature and the session token, so the URL must not be printed.
        let url = action.sign(SIGNATURE_LIFETIME);
        let target = format!("{}?{}", url.path(), url.query().unwrap_or_default());
        let mut request = Request::builder().method(A::METHOD.to_str()).uri(target);
        if matches!(A::METHOD, Method::Put | Method::Post) {
            // S3 requires this header even if the body is empty.
            request = request.header(CONTENT_LENGTH, payload.body.len());
        }
        for (name, value) in &payload.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(payload.body.clone()));
        let request = request.map_err(|error| RequestError::Transport(error.to_string()))?;
        let response = self.transport.send(request, self.timeout + payload.transfer_time);
        let response = response.map_err(RequestError::Transport)?;
        let status = response.status();
        let element = |name| extract_element(&String::from_utf8_lossy(response.body()), name);
        if status.is_success() && !(payload.may_fail_late && element("Error").is_some()) {
            return Ok(response);
        }
        let [code, message] = ["Code", "Message"].map(|name| element(name).unwrap_or_default());
        Err(RequestError::Rejected { status, code, message })
    }

    fn to_failure(&self, verb: &str, key: &str, error: RequestError) -> Failure {
        let (exit, code, advice) = match &error {
            _ if error.is_transient() => (
                Exit::Unreachable,
                "STORAGE_UNREACHABLE",
                "check the network, AWS_ENDPOINT_URL and AWS_CA_BUNDLE, and repeat the command",
            ),
            RequestError::Rejected { status, .. } if [401, 403].contains(&status.as_u16()) => (
                Exit::NotPermitted,
                "STORAGE_DENIED",
                "check the credentials, the bucket's access policy and this machine's clock",
            ),
            RequestError::Rejected { status: StatusCode::NOT_FOUND, .. } => (
                Exit::NotFound,
                "STORAGE_NOT_FOUND",
                "check that the bucket exists and that no other process is deleting its objects",
            ),
            _ => (
                Exit::Usage,
                "STORAGE_REJECTED",
                "check that AWS_REGION and AWS_ENDPOINT_URL match the bucket",
            ),
        };
        let why = match error {
            RequestError::Transport(cause) => cause,
            RequestError::Rejected { status, code, message } => {
                let parts = [format!("HTTP {}", status.as_u16()), code, message];
                Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(": ")
            }
        };
        Failure::new(exit, code, format!("failed to {verb} s3://{}/{key}", self.bucket.name()))
            .why(format!("{}: {}", self.transport.authority(), redact(&why, &self.credentials)))
            .advice(advice)
    }
}

fn read_part(key: &str, source: &mut dyn Read, length: u64) -> Result<Bytes, Failure> {
    let mut part = vec![0; length as usize];
    if let Err(error) = source.read_exact(&mut part) {
        let what = format!("failed to read the contents of {key} for upload");
        return Err(Failure::new(Exit::Internal, "FILE", what).why(describe_damage(error)?));
    }
    Ok(part.into())
}

/// Returns the text of the first XML element with the given name. `rusty_s3` does not parse error
/// responses.
fn extract_element(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0.to_owned())
}

/// Removes credentials from a server's error message, which may quote the request, and limits the
/// message's length.
fn redact(message: &str, credentials: &Credentials) -> String {
    const CHARS_MAX: usize = 300;
    let secrets = [Some(credentials.secret()), credentials.token()];
    let is_secret = |word: &str| {
        word.contains("X-Amz-") && word.contains('=')
            || secrets.iter().flatten().any(|secret| word.contains(secret))
    };
    let words = message.split_whitespace().map(|it| if is_secret(it) { "[redacted]" } else { it });
    Vec::from_iter(words).join(" ").chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_server_messages() {
        let credentials = Credentials::new_with_token("id", "hunter2", "to/ken");
        let message = "bad token 'to/ken' or hunter2 in /b?X-Amz-Security-Token=to%2Fken today";
        assert_eq!(
            redact(message, &credentials),
            "bad token [redacted] or [redacted] in [redacted] today"
        );
    }
}
