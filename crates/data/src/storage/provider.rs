//! The supported object stores and their configuration from environment variables.

use super::transport::Connector;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(if cfg!(test) { 1 } else { 200 }),
        max_backoff: Duration::from_millis(if cfg!(test) { 5 } else { 10_000 }),
        base: 3.0,
    },
    max_retries: 10,
    retry_timeout: Duration::from_secs(90),
};

/// The variables that hold the URL of a store.
const ENDPOINT_VARIABLES: [&str; 6] = [
    "AWS_ENDPOINT",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AZURE_ENDPOINT",
    "AZURE_STORAGE_ENDPOINT",
    "GOOGLE_BASE_URL",
];

/// A client for one bucket.
pub(super) trait Client: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Client for T {}

/// The names and values of environment variables.
pub(super) type Settings = Vec<(String, String)>;

/// A kind of object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provider {
    S3,
    Gcs,
    Azure,
}

impl Provider {
    /// Returns the store that the URL `name` refers to, if any.
    pub(super) fn of(name: &str) -> Option<Provider> {
        match name.split_once("://")?.0 {
            "s3" | "s3a" => Some(Provider::S3),
            "gs" => Some(Provider::Gcs),
            "az" | "abfs" | "abfss" => Some(Provider::Azure),
            _ => None,
        }
    }

    /// Returns the prefix of the store's environment variables.
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Provider::S3 => "AWS_",
            Provider::Gcs => "GOOGLE_",
            Provider::Azure => "AZURE_",
        }
    }

    pub(super) fn endpoint_variable(self) -> &'static str {
        match self {
            Provider::S3 => "AWS_ENDPOINT_URL",
            Provider::Gcs => "GOOGLE_BASE_URL",
            Provider::Azure => "AZURE_STORAGE_ENDPOINT",
        }
    }

    /// Names the usual variables for credentials, for messages.
    pub(super) fn credential_variables(self) -> &'static str {
        match self {
            Provider::S3 => {
                "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN for temporary keys)"
            }
            Provider::Gcs => "GOOGLE_APPLICATION_CREDENTIALS",
            Provider::Azure => {
                "AZURE_STORAGE_ACCOUNT_NAME and either AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN"
            }
        }
    }

    /// Returns the non-empty environment variables that configure the client for a bucket.
    #[cfg(not(test))]
    pub(super) fn settings(self, _bucket: &str) -> Settings {
        let relevant = std::env::vars_os().filter_map(|(name, value)| {
            let (name, value) = (name.to_str()?, value.to_str()?.trim());
            let applies =
                name.starts_with(self.prefix()) || self == Provider::Azure && name == "IDENTITY_ENDPOINT";
            (applies && !value.is_empty()).then(|| (name.to_string(), value.to_string()))
        });
        relevant.collect()
    }

    /// Returns the settings of the mock server for `bucket`, so that tests cannot reach a real store.
    #[cfg(test)]
    pub(super) fn settings(self, bucket: &str) -> Settings {
        super::mock::settings(bucket)
    }

    /// Creates a client for `bucket`, a URL without a path. This sends no requests.
    ///
    /// # Errors
    /// Returns a message without the values of the `settings` if they are invalid.
    pub(super) fn connect(self, bucket: &str, settings: &Settings) -> Result<Arc<dyn Client>, String> {
        for (name, value) in settings {
            let is_url = value.parse::<http::Uri>().is_ok_and(|url| {
                matches!(url.scheme_str(), Some("http" | "https")) && !value.contains(['@', '?'])
            });
            if ENDPOINT_VARIABLES.contains(&name.as_str()) && !is_url {
                return Err(format!("{name} must be a URL such as https://HOST:PORT"));
            }
        }
        macro_rules! build {
            ($builder:ty) => {{
                let mut builder = <$builder>::new();
                for (name, value) in settings {
                    if let Ok(key) = name.to_ascii_lowercase().parse() {
                        builder = builder.with_config(key, value);
                    }
                }
                let client =
                    builder.with_url(bucket).with_retry(RETRY).with_http_connector(Connector).build();
                client.map(|client| Arc::new(client) as Arc<dyn Client>)
            }};
        }
        let client = match self {
            Provider::S3 => build!(AmazonS3Builder),
            Provider::Gcs => build!(GoogleCloudStorageBuilder),
            Provider::Azure => build!(MicrosoftAzureBuilder),
        };
        client.map_err(|error| {
            let reason = match error {
                object_store::Error::Generic { source, .. } => source.to_string(),
                other => other.to_string(),
            };
            format!(
                "the {}* variables are incomplete or invalid ({}); credentials are usually set with {}",
                self.prefix(),
                redact(reason, settings),
                self.credential_variables()
            )
        })
    }
}

/// Replaces the values of `settings` in `text` with their names, and drops what a JSON parser quotes from a key file.
fn redact(mut text: String, settings: &Settings) -> String {
    const MIN_SECRET_BYTES: usize = 8;
    for (name, value) in settings.iter().filter(|(_, value)| value.len() >= MIN_SECRET_BYTES) {
        text = text.replace(value, &format!("${name}"));
    }
    text.split(" string \"").next().unwrap_or_default().into()
}
