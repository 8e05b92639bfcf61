//! Classifies failed requests and explains them to the user.

use crate::commands::bulk::backup::storage::ARCHIVED;
use crate::error::Failure;
use crate::exit::Exit;
use bytes::Bytes;
use hyper::{Response, StatusCode};
use object_store::client::{HttpError, HttpErrorKind};
use std::error::Error;
use std::{fmt, io};
use tokio_rustls::rustls::{self, CertificateError};

/// Error codes that can arrive with a 4xx status, although a retry may succeed. The throttling codes
/// are matched separately, because they have many spellings.
const TRANSIENT_CODES: [&str; 11] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "ConditionalRequestConflict",
    "IDPCommunicationError",
    "OperationAborted",
    "PriorRequestNotComplete",
    "RequestLimitExceeded",
    "RequestTimeout",
    "RequestTimeoutException",
    "SlowDown",
    "TooManyRequestsException",
];

/// The cause of a failed request. It passes through `object_store`, whose own errors do not expose
/// the S3 error code and can quote tokens.
#[derive(Clone, Debug)]
pub(super) enum RequestError {
    /// The connection failed or timed out.
    Transport(String),
    Certificate(CertificateError),
    /// The response cannot be used, and a retry would not help.
    Invalid(String),
    Rejected {
        status: StatusCode,
        code: String,
        message: String,
    },
    Credentials(Failure),
}

impl RequestError {
    /// Finds the most specific cause in an error's chain of sources.
    pub(super) fn from_chain(
        mut error: &(dyn Error + 'static),
        otherwise: fn(String) -> Self,
    ) -> Self {
        loop {
            if let Some(known) = error.downcast_ref::<Self>() {
                return known.clone();
            }
            if let Some(rustls::Error::InvalidCertificate(problem)) = error.downcast_ref() {
                return Self::Certificate(problem.clone());
            }
            // The `source` of an I/O error skips the error that it wraps.
            let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            error = match (wrapped, error.source()) {
                (Some(wrapped), _) => wrapped,
                (None, Some(source)) => source,
                (None, None) => return otherwise(error.to_string()),
            };
        }
    }

    pub(super) fn from_response(response: &Response<Bytes>, secrets: &[&str]) -> Self {
        let body = String::from_utf8_lossy(response.body());
        let [code, mut message] = ["Code", "Message"]
            .map(|name| redact(extract_element(&body, name).unwrap_or_default(), secrets));
        if let Some(region) = response.headers().get("x-amz-bucket-region")
            && let Ok(region) = region.to_str()
        {
            message += &format!(" (the bucket is in region {region})");
        }
        Self::Rejected { status: response.status(), code, message }
    }

    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::Rejected { status, code, .. } => {
                status.is_server_error()
                    || [200, 408, 429].contains(&status.as_u16())
                    || code.contains("Throttl")
                    || TRANSIENT_CODES.contains(&code.as_str())
            }
            _ => false,
        }
    }

    pub(super) fn is_missing_object(&self) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == "NoSuchKey")
    }

    /// Wraps the error for `object_store`, which decides by the kind whether to retry.
    pub(super) fn into_http_error(self, should_retry: bool) -> HttpError {
        HttpError::new(
            if should_retry { HttpErrorKind::Request } else { HttpErrorKind::Unknown },
            self,
        )
    }

    pub(super) fn to_failure(&self, what: String, server: &str) -> Failure {
        let ((exit, code), advice) = match self {
            Self::Credentials(failure) => return failure.clone(),
            Self::Transport(_) | Self::Invalid(_) => (
                UNREACHABLE,
                "check the network, AWS_ENDPOINT_URL and any proxy variables, and repeat the command",
            ),
            Self::Certificate(problem) => (UNREACHABLE, advise_on_certificate(problem)),
            _ if self.is_transient() => {
                (UNREACHABLE, "the service is overloaded or failing; repeat the command later")
            }
            Self::Rejected { status, code, .. } => classify_rejection(*status, code),
        };
        Failure::new(exit, code, what)
            .why(format!("{server}: {self}"))
            .state("existing backups are unaffected")
            .advice(advice)
    }
}

/// An exit code, and the error code in JSON output.
type Category = (Exit, &'static str);

pub(super) const UNREACHABLE: Category = (Exit::Unreachable, "STORAGE_UNREACHABLE");
pub(super) const DENIED: Category = (Exit::NotPermitted, "STORAGE_DENIED");

fn classify_rejection(status: StatusCode, code: &str) -> (Category, &'static str) {
    match (status.as_u16(), code) {
        (_, "InvalidObjectState") => (
            (Exit::NotPermitted, ARCHIVED),
            "the object is archived; restore the backup's objects from the archive storage class, \
             or use another backup",
        ),
        (_, "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken") => (
            DENIED,
            "the temporary credentials have expired or are invalid; renew AWS_SESSION_TOKEN and \
             its keys, or use an IAM role, whose credentials are renewed automatically",
        ),
        (401 | 403, _) => {
            (DENIED, "check the credentials, the bucket's access policy and this machine's clock")
        }
        (407, _) => (DENIED, "check the user name and password in the proxy URL"),
        (404, _) => (
            (Exit::NotFound, "STORAGE_NOT_FOUND"),
            "check that the bucket exists and that no other process is deleting its objects",
        ),
        _ => (
            (Exit::Usage, "STORAGE_REJECTED"),
            "check that AWS_REGION and AWS_ENDPOINT_URL match the bucket",
        ),
    }
}

fn advise_on_certificate(problem: &CertificateError) -> &'static str {
    match problem {
        CertificateError::NotValidForNameContext { .. } => {
            "use an endpoint URL with a host name that the certificate lists"
        }
        CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. } => {
            "check this machine's clock, or renew the server's certificate"
        }
        _ => "set AWS_CA_BUNDLE to a PEM file with the CA that issued the server's certificate",
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transport(cause) | Self::Invalid(cause) => cause.fmt(formatter),
            Self::Certificate(CertificateError::UnknownIssuer) => {
                formatter.write_str("the server's certificate was not issued by a trusted CA")
            }
            Self::Certificate(problem) => {
                write!(formatter, "invalid server certificate: {problem}")
            }
            Self::Rejected { status, code, message } => {
                write!(formatter, "HTTP {}", status.as_u16())?;
                let mut parts = [code, message].into_iter().filter(|part| !part.is_empty());
                parts.try_for_each(|part| write!(formatter, ": {part}"))
            }
            Self::Credentials(failure) => failure.fmt(formatter),
        }
    }
}

impl Error for RequestError {}

pub(super) fn config_error(what: &str, why: impl Into<String>) -> Failure {
    Failure::usage(what).why(why).state("nothing was changed")
}

/// Returns the text of the first XML element with the given name.
pub(super) fn extract_element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// Removes credentials from a server's error message, which may quote the request, and limits the
/// message's length.
fn redact(message: &str, secrets: &[&str]) -> String {
    const CHARS_MAX: usize = 300;
    let is_secret = |word: &str| {
        ["Signature=", "Token="].iter().chain(secrets).any(|it| !it.is_empty() && word.contains(it))
    };
    let words = message.split_whitespace().map(|it| if is_secret(it) { "[redacted]" } else { it });
    Vec::from_iter(words).join(" ").chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_removed_from_server_messages() {
        let message = "bad token 'to/ken' or hunter2 in /b?X-Amz-Security-Token=to%2Fken today";
        assert_eq!(
            redact(message, &["hunter2", "to/ken", ""]),
            "bad token [redacted] or [redacted] in [redacted] today"
        );
    }
}
