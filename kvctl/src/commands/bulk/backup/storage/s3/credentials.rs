//! Selects the source of the S3 credentials. `object_store` fetches, caches and renews them.

use super::config::{Environment, S3Config, format_amazon_host};
use super::error::{DENIED, RequestError, UNREACHABLE, config_error};
use super::transport::{Connector, Transport, buffer_request};
use crate::error::Failure;
use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider,
};
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Timeout of an instance metadata request. Outside EC2, the address usually drops all packets.
const METADATA_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Keys,
    WebIdentity,
    Container,
    Instance,
}

impl Source {
    /// Returns the name of the source, and the advice to give if it fails.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Keys => ("the environment", "check AWS_ACCESS_KEY_ID and AWS_SESSION_TOKEN"),
            Self::WebIdentity => (
                "STS",
                "check AWS_WEB_IDENTITY_TOKEN_FILE, the trust policy of AWS_ROLE_ARN, and the connection to STS",
            ),
            Self::Container => (
                "the container agent",
                "check the role of the task or pod, and the AWS_CONTAINER_* variables",
            ),
            Self::Instance => ("instance metadata", "check the role of the EC2 instance"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Credentials {
    source: Source,
    provider: AwsCredentialProvider,
    has_succeeded: AtomicBool,
}

impl Credentials {
    pub(super) fn new(
        environment: Environment<'_>,
        config: &S3Config,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let (source, settings) = select_source(environment, &config.region)?;
        let timeout = if source == Source::Instance { METADATA_TIMEOUT } else { timeout };
        // A proxy would see the credentials from a link-local service, or fetch those of its own host.
        let transport = Transport::new(&config.roots, timeout, source == Source::WebIdentity)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&config.bucket)
            .with_retry(config.retry.clone())
            .with_http_connector(Connector(HttpClient::new(ProviderService(transport))));
        for (key, value) in settings {
            builder = builder.with_config(key, value);
        }
        // The providers are private, and can be obtained only from a store.
        let store = builder.build().map_err(|error| not_set_error(error.to_string()))?;
        Ok(Self { source, provider: Arc::clone(store.credentials()), has_succeeded: false.into() })
    }

    /// Returns the cached credentials, or new ones if they are about to expire.
    pub(super) async fn fetch(&self) -> Result<Arc<AwsCredential>, Failure> {
        let error = match self.provider.get_credential().await {
            // The signer's error would not name the invalid value.
            Ok(it)
                if it.token.iter().chain([&it.key_id]).any(|it| it.contains(char::is_control)) =>
            {
                RequestError::Invalid("the key ID or token contains a control character".into())
            }
            Ok(credential) => {
                self.has_succeeded.store(true, Relaxed);
                return Ok(credential);
            }
            Err(error) => RequestError::from_chain(&error, RequestError::Invalid),
        };
        if self.source == Source::Instance && !self.has_succeeded.load(Relaxed) {
            return Err(not_set_error(format!(
                "the environment has none, and instance metadata provided none: {error}"
            )));
        }
        let (name, advice) = self.source.describe();
        let what = format!("failed to obtain S3 credentials from {name}");
        if let RequestError::Certificate(_) = error {
            return Err(error.to_failure(what, name));
        }
        let (exit, code) = if error.is_transient() { UNREACHABLE } else { DENIED };
        Err(Failure::new(exit, code, what)
            .why(error.to_string())
            .state("existing backups are unaffected")
            .advice(advice))
    }
}

/// Returns the first configured source and its settings. An incomplete configuration is an error,
/// because falling back to the next source would silently use another identity.
fn select_source(
    environment: Environment<'_>,
    region: &str,
) -> Result<(Source, Vec<(Key, String)>), Failure> {
    let get = |name| environment.get(&[name]);
    let require = |name| get(name).ok_or_else(|| not_set_error(format!("{name} is missing")));
    if environment.get(&["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]).is_some() {
        let mut settings = vec![
            (Key::AccessKeyId, require("AWS_ACCESS_KEY_ID")?),
            (Key::SecretAccessKey, require("AWS_SECRET_ACCESS_KEY")?),
        ];
        settings.extend(get("AWS_SESSION_TOKEN").map(|token| (Key::Token, token)));
        return Ok((Source::Keys, settings));
    }
    if environment.get(&["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"]).is_some() {
        let endpoint = environment.get_url(&["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"])?;
        let default = || format!("https://{}", format_amazon_host("sts", region));
        let settings = vec![
            (Key::WebIdentityTokenFile, require("AWS_WEB_IDENTITY_TOKEN_FILE")?),
            (Key::RoleArn, require("AWS_ROLE_ARN")?),
            (Key::RoleSessionName, get("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "kvctl".into())),
            (Key::StsEndpoint, endpoint.unwrap_or_else(default)),
        ];
        return Ok((Source::WebIdentity, settings));
    }
    if get("AWS_PROFILE").is_some() {
        return Err(not_set_error("AWS_PROFILE is set, but AWS profiles are not supported")
            .advice("export the profile's keys, or unset AWS_PROFILE to use this machine's role"));
    }
    if let Some(path) = get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        // The path is appended directly to the agent's address.
        let path = format!("/{}", path.trim_start_matches('/'));
        return Ok((Source::Container, vec![(Key::ContainerCredentialsRelativeUri, path)]));
    }
    if let Some(url) = environment.get_url(&["AWS_CONTAINER_CREDENTIALS_FULL_URI"])? {
        let file = require("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
        let settings = vec![
            (Key::ContainerCredentialsFullUri, url),
            (Key::ContainerAuthorizationTokenFile, file),
        ];
        return Ok((Source::Container, settings));
    }
    if get("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true")) {
        return Err(not_set_error(
            "the environment has none, and AWS_EC2_METADATA_DISABLED is set",
        ));
    }
    let endpoint = environment.get_url(&["AWS_EC2_METADATA_SERVICE_ENDPOINT"])?;
    let endpoint =
        endpoint.map(|url| (Key::MetadataEndpoint, url.trim_end_matches('/').to_owned()));
    Ok((Source::Instance, Vec::from_iter(endpoint)))
}

fn not_set_error(why: impl Into<String>) -> Failure {
    config_error("S3 credentials are not set", why).advice("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or assign an IAM role to this instance, task or pod")
}

/// Sends the requests of a credential provider.
#[derive(Debug)]
struct ProviderService(Transport);

#[tonic::async_trait]
impl HttpService for ProviderService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = buffer_request(request).await?;
        let error = match self.0.send(request.clone(), Duration::ZERO).await {
            Ok(response) if response.status().is_success() => return Ok(response.map(Into::into)),
            Ok(response) => {
                let query = request.uri().query().unwrap_or_default().split('&');
                let mut secrets =
                    Vec::from_iter(query.filter_map(|it| it.strip_prefix("WebIdentityToken=")));
                secrets
                    .extend(request.headers().get("authorization").and_then(|it| it.to_str().ok()));
                RequestError::from_response(&response, &secrets)
            }
            Err(error) => error,
        };
        let should_retry = self.0.should_retry(&error);
        Err(error.into_http_error(should_retry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Selects a source without creating its provider, so no request can be sent.
    fn select(names: &[&str]) -> (Source, Vec<(Key, String)>) {
        let variable = |name: &str| names.contains(&name).then(|| "x".to_owned());
        select_source(Environment(&variable), "cn-north-1").unwrap()
    }

    #[test]
    fn first_configured_source_is_selected() {
        let names = [
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_ROLE_ARN",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        ];
        assert_eq!(
            [0, 2, 4, 5].map(|first| select(&names[first..]).0),
            [Source::Keys, Source::WebIdentity, Source::Container, Source::Instance]
        );
        let sts = (Key::StsEndpoint, "https://sts.cn-north-1.amazonaws.com.cn".to_owned());
        assert!(select(&names[2..]).1.contains(&sts));
    }
}
