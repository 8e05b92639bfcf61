//! Performs one attempt of an S3 request on behalf of `object_store`.
//!
//! Requests are signed here because `object_store` signs them only once. A retry may need renewed
//! credentials, and a redirect changes the signed host name.

use super::credentials::Credentials;
use super::error::{RequestError, extract_element};
use super::transport::{Transport, buffer_request};
use crate::encoding::to_base64;
use bytes::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderValue, LOCATION, RANGE};
use hyper::{Method, Request, Response, StatusCode, Uri};
use md5::{Digest, Md5};
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpError, HttpRequest, HttpRequestBody, HttpResponse, HttpService};
use object_store::path::Path;
use reqwest::Url;
use std::time::Duration;

/// Maximum number of redirects per attempt.
const REDIRECTS_MAX: usize = 5;

/// Settings that the methods of `object_store` have no parameter for.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestOptions {
    /// The time allowed for moving data, in addition to the request timeout.
    pub transfer_time: Duration,
    /// Whether the key ends with a slash, which `object_store` removes.
    pub is_directory: bool,
    pub skips_retries: bool,
}

tokio::task_local! {
    pub(super) static OPTIONS: RequestOptions;
}

#[derive(Debug)]
pub(super) struct S3Service {
    pub transport: Transport,
    pub credentials: Credentials,
    pub region: String,
}

#[tonic::async_trait]
impl HttpService for S3Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let options = OPTIONS.try_with(|options| *options).unwrap_or_default();
        match self.send(buffer_request(request).await?, options).await {
            Ok(response) => Ok(response.map(Into::into)),
            Err(error) => {
                let should_retry = !options.skips_retries && self.transport.should_retry(&error);
                Err(error.into_http_error(should_retry))
            }
        }
    }
}

impl S3Service {
    async fn send(
        &self,
        mut request: Request<Bytes>,
        options: RequestOptions,
    ) -> Result<Response<Bytes>, RequestError> {
        if options.is_directory {
            *request.uri_mut() = format!("{}/", request.uri()).parse().map_err(invalid)?;
        }
        let is_copy = request.headers().contains_key("x-amz-copy-source");
        if request.method() == Method::PUT && !is_copy {
            // The signature does not cover the body, and Object Lock requires a checksum.
            let checksum = to_base64(&Md5::digest(request.body())).parse().map_err(invalid)?;
            request.headers_mut().insert("content-md5", checksum);
        }
        for _ in 0..=REDIRECTS_MAX {
            let credential = self.credentials.fetch().await.map_err(RequestError::Credentials)?;
            let mut signed = request.clone().map(HttpRequestBody::from);
            let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
            authorizer
                .with_sign_payload(false)
                .try_authorize(&mut signed, None)
                .map_err(invalid)?;
            let signed = signed.map(|_| request.body().clone());
            let mut response = self.transport.send(signed, options.transfer_time).await?;
            if let (307 | 308, Some(location)) =
                (response.status().as_u16(), response.headers().get(LOCATION))
            {
                *request.uri_mut() = resolve_redirect(request.uri(), location)?;
                continue;
            }
            normalize_response(&request, &mut response)?;
            // A slow operation can fail after the server has sent status 200.
            let has_failed_late = (is_copy || request.method() == Method::POST)
                && extract_element(&String::from_utf8_lossy(response.body()), "Error").is_some();
            if response.status().is_success() && !has_failed_late {
                return Ok(response);
            }
            let token = credential.token.as_deref().unwrap_or_default();
            return Err(RequestError::from_response(&response, &[&credential.secret_key, token]));
        }
        Err(invalid(format!("more than {REDIRECTS_MAX} redirects")))
    }
}

fn resolve_redirect(from: &Uri, location: &HeaderValue) -> Result<Uri, RequestError> {
    let from = Url::parse(&from.to_string()).map_err(invalid)?;
    let to = from.join(location.to_str().map_err(invalid)?).map_err(invalid)?;
    if to.scheme() != "https" && to.scheme() != from.scheme() {
        return Err(invalid("refusing a redirect to a URL that does not use TLS"));
    }
    to.as_str().parse().map_err(invalid)
}

/// Adapts a response to the assumptions of `object_store`.
fn normalize_response(
    request: &Request<Bytes>,
    response: &mut Response<Bytes>,
) -> Result<(), RequestError> {
    let is_ok = response.status() == StatusCode::OK;
    if is_ok && request.uri().query().is_some_and(|query| query.contains("list-type=")) {
        *response.body_mut() = normalize_listing(response.body())?.into();
    }
    let length = response.body().len();
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    // A server may ignore a range that covers the whole object.
    if is_ok
        && request.headers().get(RANGE).is_some_and(|it| it.as_bytes().starts_with(b"bytes=0-"))
    {
        *response.status_mut() = if length == 0 {
            StatusCode::RANGE_NOT_SATISFIABLE
        } else {
            let range = format!("bytes 0-{}/{length}", length - 1).parse().map_err(invalid)?;
            response.headers_mut().insert(CONTENT_RANGE, range);
            StatusCode::PARTIAL_CONTENT
        };
    }
    Ok(())
}

fn normalize_listing(body: &[u8]) -> Result<String, RequestError> {
    let mut listing = String::from_utf8_lossy(body).into_owned();
    // `object_store` would treat both cases as the end of the listing, which would hide backups.
    if !listing.contains("<ListBucketResult") {
        return Err(invalid("the response is not an S3 listing"));
    }
    if extract_element(&listing, "IsTruncated") == Some("true")
        && extract_element(&listing, "NextContinuationToken").is_none_or(str::is_empty)
    {
        return Err(invalid("the listing is truncated, but has no continuation token"));
    }
    if extract_element(&listing, "IsTruncated") == Some("false") {
        // Following a token on the last page could restart the listing.
        listing = listing.replace("NextContinuationToken>", "Ignored>");
    }
    // One invalid path, such as the unrelated key `PREFIX//x`, would fail the whole listing.
    for (open, close) in [("<Prefix>", "</Prefix>"), ("<Key>", "</Key>")] {
        let parts = listing.split(open).map(|part| match part.find(close) {
            // A control character can be escaped as a character reference.
            Some(end)
                if Path::parse(&part[..end]).is_err() || has_control_reference(&part[..end]) =>
            {
                &part[end..]
            }
            _ => part,
        });
        listing = Vec::from_iter(parts).join(open);
    }
    Ok(listing)
}

fn has_control_reference(xml: &str) -> bool {
    let mut references = xml.split("&#").skip(1).filter_map(|rest| rest.split(';').next());
    references.any(|number| {
        let hex = number.strip_prefix('x');
        hex.map_or(number.parse(), |hex| u8::from_str_radix(hex, 16))
            .is_ok_and(|byte| byte.is_ascii_control())
    })
}

fn invalid(cause: impl ToString) -> RequestError {
    RequestError::Invalid(cause.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_cannot_disable_tls() {
        let from = Uri::from_static("https://a.example/b/k");
        let resolve = |to| resolve_redirect(&from, &HeaderValue::from_static(to));
        assert_eq!(resolve("/c?d=e").unwrap(), "https://a.example/c?d=e");
        assert_eq!(resolve("https://b.example/k").unwrap(), "https://b.example/k");
        assert!(resolve("http://a.example/b/k").is_err());
    }
}
