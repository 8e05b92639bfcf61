//! A blocking interface to the `object_store` operations that backups need.

use super::config::{Environment, S3Config};
use super::credentials::Credentials;
use super::error::{RequestError, config_error};
use super::service::{OPTIONS, RequestOptions, S3Service};
use super::transport::{Connector, Transport};
use crate::commands::bulk::backup::storage::{StoredFile, describe_damage};
use crate::error::Failure;
use crate::exit::Exit;
use bytes::Bytes;
use hyper::StatusCode;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::HttpClient;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{MultipartId, ObjectStoreExt};
use std::io::Read;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// Size of each part of a multipart upload. Smaller objects are uploaded in one request.
const PART_BYTES: u64 = 8 << 20;

/// Maximum number of parts that S3 accepts for one object.
const PARTS_MAX: u64 = 10_000;

/// The lowest rates, in bytes per second, at which a transfer and a server-side copy do not time
/// out.
const TRANSFER_RATE_MIN: u64 = 64 << 10;
const COPY_RATE_MIN: u64 = 4 << 20;

/// Maximum number of entries in one directory listing, and of the requests that fetch them.
const LISTED_MAX: usize = 4_000_000;
const PAGES_MAX: usize = 100_000;

/// The runtime that drives the connections. The command's runtime is unsuitable, because Ctrl-C
/// shuts it down while blocking threads are still waiting for responses.
static RUNTIME: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build());

pub(super) struct Client {
    store: AmazonS3,
    config: S3Config,
}

/// The immediate children of a key prefix. All names are relative to the prefix.
#[derive(Default)]
pub(super) struct Listing {
    pub objects: Vec<StoredFile>,
    pub directories: Vec<String>,
}

impl Client {
    pub(super) fn new(bucket: &str, timeout: Duration) -> Result<Self, Failure> {
        let environment = Environment(&|name| std::env::var(name).ok());
        let config = S3Config::from_environment(bucket, environment)?;
        let service = S3Service {
            transport: Transport::new(&config.roots, timeout, true)?,
            credentials: Credentials::new(environment, &config, timeout)?,
            region: config.region.clone(),
        };
        let store = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            // In this style, the endpoint is used as the bucket's URL without changes.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(config.bucket_url.as_str().trim_end_matches('/'))
            .with_retry(config.retry.clone())
            // Google Cloud Storage does not implement DeleteObjects.
            .with_disable_bulk_delete(true)
            // The service signs the requests. The empty keys disable the default provider.
            .with_skip_signature(true)
            .with_access_key_id("")
            .with_secret_access_key("")
            .with_http_connector(Connector(HttpClient::new(service)))
            .build()
            .map_err(|error| config_error("cannot create the S3 client", error.to_string()))?;
        Ok(Self { store, config })
    }

    /// Lists the objects and directories directly under `prefix`, following all pages.
    pub(super) fn list(&self, prefix: &str) -> Result<Listing, Failure> {
        let relative = |key: &Path| {
            let name = key.as_ref().strip_prefix(prefix)?;
            (!name.is_empty()).then(|| name.to_owned())
        };
        let (mut listing, mut page_token) = (Listing::default(), None);
        for _ in 0..PAGES_MAX {
            let options = PaginatedListOptions {
                delimiter: Some("/".into()),
                page_token,
                ..Default::default()
            };
            let page =
                send(RequestOptions::default(), self.store.list_paginated(Some(prefix), options));
            let page = page.map_err(|error| self.to_failure("list", prefix, error))?;
            listing.objects.extend(page.result.objects.iter().filter_map(|object| {
                let modified_ms = object.last_modified.timestamp_millis().try_into().ok();
                Some(StoredFile {
                    name: relative(&object.location)?,
                    bytes: object.size,
                    modified_ms,
                })
            }));
            listing.directories.extend(page.result.common_prefixes.iter().filter_map(relative));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
            if listing.objects.len() + listing.directories.len() > LISTED_MAX {
                break;
            }
        }
        Err(Failure::usage(format!("s3://{}/{prefix} has too many entries", self.config.bucket))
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
        let options = allow_transfer(length, TRANSFER_RATE_MIN);
        match send(options, self.store.get_range(&parse_key(key)?, offset..offset + length)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(RequestError::Rejected { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => {
                Ok(Some(Bytes::new()))
            }
            Err(error) if error.is_missing_object() => Ok(None),
            Err(error) => Err(self.to_failure("download", key, error)),
        }
    }

    /// Stores the next `length` bytes of `source` as an object.
    pub(super) fn upload(
        &self,
        key: &str,
        source: &mut dyn Read,
        length: u64,
    ) -> Result<(), Failure> {
        let failed = |error| self.to_failure("upload", key, error);
        let path = parse_key(key)?;
        if length <= PART_BYTES {
            let put = self.store.put(&path, read_part(key, source, length)?.into());
            return send(allow_transfer(length, TRANSFER_RATE_MIN), put).map(drop).map_err(failed);
        }
        let id =
            send(RequestOptions::default(), self.store.create_multipart(&path)).map_err(failed)?;
        self.upload_parts(&path, &id, source, length).inspect_err(|_| {
            // The server keeps the parts of an unfinished upload until it is aborted. The original
            // error is more useful than a failure to abort.
            let options = RequestOptions { skips_retries: true, ..RequestOptions::default() };
            let _ = send(options, self.store.abort_multipart(&path, &id));
        })
    }

    fn upload_parts(
        &self,
        path: &Path,
        id: &MultipartId,
        source: &mut dyn Read,
        length: u64,
    ) -> Result<(), Failure> {
        let failed = |error| self.to_failure("upload", path.as_ref(), error);
        let part_bytes = PART_BYTES.max(length.div_ceil(PARTS_MAX));
        let mut parts = Vec::new();
        for offset in (0..length).step_by(part_bytes as usize) {
            let part = read_part(path.as_ref(), source, part_bytes.min(length - offset))?;
            let options = allow_transfer(part.len() as u64, TRANSFER_RATE_MIN);
            let put = self.store.put_part(path, id, parts.len(), part.into());
            parts.push(send(options, put).map_err(failed)?);
        }
        let complete = self.store.complete_multipart(path, id, parts);
        send(allow_transfer(length, COPY_RATE_MIN), complete).map(drop).map_err(failed)
    }

    /// Copies an object of `length` bytes within the bucket, without downloading it.
    pub(super) fn copy(&self, from: &str, to: &str, length: u64) -> Result<(), Failure> {
        let options = allow_transfer(length, COPY_RATE_MIN);
        send(options, self.store.copy(&parse_key(from)?, &parse_key(to)?))
            .map_err(|error| self.to_failure("copy", from, error))
    }

    /// Deletes an object, if it exists.
    pub(super) fn delete(&self, key: &str) -> Result<(), Failure> {
        let options =
            RequestOptions { is_directory: key.ends_with('/'), ..RequestOptions::default() };
        match send(options, self.store.delete(&parse_key(key)?)) {
            Err(error) if !error.is_missing_object() => Err(self.to_failure("delete", key, error)),
            _ => Ok(()),
        }
    }

    fn to_failure(&self, verb: &str, key: &str, error: RequestError) -> Failure {
        let S3Config { bucket, bucket_url, .. } = &self.config;
        error.to_failure(format!("failed to {verb} s3://{bucket}/{key}"), bucket_url.authority())
    }
}

fn send<T>(
    options: RequestOptions,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, RequestError> {
    let runtime = RUNTIME.as_ref().map_err(|error| RequestError::Transport(error.to_string()))?;
    let malformed = |cause| RequestError::Invalid(format!("unusable response: {cause}"));
    runtime
        .block_on(OPTIONS.scope(options, request))
        .map_err(|error| RequestError::from_chain(&error, malformed))
}

fn allow_transfer(bytes: u64, rate: u64) -> RequestOptions {
    RequestOptions { transfer_time: Duration::from_secs(bytes / rate), ..RequestOptions::default() }
}

/// Converts a key verbatim. `Path::from` would escape some characters, and so select another object.
fn parse_key(key: &str) -> Result<Path, Failure> {
    Path::parse(key).map_err(|error| Failure::usage("invalid S3 key").why(error.to_string()))
}

fn read_part(key: &str, source: &mut dyn Read, length: u64) -> Result<Bytes, Failure> {
    let mut part = vec![0; length as usize];
    if let Err(error) = source.read_exact(&mut part) {
        let what = format!("failed to read the contents of {key} for upload");
        return Err(Failure::new(Exit::Internal, "FILE", what).why(describe_damage(error)?));
    }
    Ok(part.into())
}
