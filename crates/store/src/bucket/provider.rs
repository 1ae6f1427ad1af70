//! The supported object stores and their configuration from environment variables.

#[cfg(any(test, feature = "mock"))]
use super::mock::settings as mock_settings;
use super::transport::Connector;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::{BackoffConfig, ObjectStore, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(10),
        base: 3.0,
    },
    max_retries: 10,
    retry_timeout: Duration::from_secs(90),
};

/// The backoff for a mock server.
const MOCK_BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(1),
    max_backoff: Duration::from_millis(5),
    base: 3.0,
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
pub(super) trait Client: ObjectStore + PaginatedListStore + MultipartStore {}

impl<T: ObjectStore + PaginatedListStore + MultipartStore> Client for T {}

/// The names and values of environment variables.
pub(super) type Settings = Vec<(String, String)>;

/// A kind of object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provider {
    /// Amazon S3 and compatible servers.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

impl Provider {
    /// Returns the store that the URL `name` refers to, if any.
    pub fn of(name: &str) -> Option<Provider> {
        match name.split_once("://")?.0 {
            "s3" | "s3a" => Some(Provider::S3),
            "gs" => Some(Provider::Gcs),
            "az" | "abfs" | "abfss" => Some(Provider::Azure),
            _ => None,
        }
    }

    /// Returns the prefix of the store's environment variables.
    pub fn prefix(self) -> &'static str {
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
    pub(super) fn settings(self, bucket: &str) -> Settings {
        if let Some(settings) = mock_settings(bucket) {
            return settings;
        }
        let relevant = std::env::vars_os().filter_map(|(name, value)| {
            let (name, value) = (name.to_str()?, value.to_str()?.trim());
            let applies =
                name.starts_with(self.prefix()) || self == Provider::Azure && name == "IDENTITY_ENDPOINT";
            (applies && !value.is_empty()).then(|| (name.to_string(), value.to_string()))
        });
        relevant.collect()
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
        let retry = if mock_settings(bucket).is_some() {
            RetryConfig { backoff: MOCK_BACKOFF, ..RETRY }
        } else {
            RETRY
        };
        macro_rules! build {
            ($builder:expr) => {{
                let mut builder = $builder;
                for (name, value) in settings {
                    if let Ok(key) = name.to_ascii_lowercase().parse() {
                        builder = builder.with_config(key, value);
                    }
                }
                let client =
                    builder.with_url(bucket).with_retry(retry).with_http_connector(Connector).build();
                client.map(|client| Arc::new(client) as Arc<dyn Client>)
            }};
        }
        let client = match self {
            Provider::S3 => build!(AmazonS3Builder::new()),
            // Batches need the JSON API, which emulators and proxies may lack. All other requests use the XML API.
            Provider::Gcs => build!(GoogleCloudStorageBuilder::new().with_disable_bulk_delete(true)),
            Provider::Azure => build!(MicrosoftAzureBuilder::new()),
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

#[cfg(not(any(test, feature = "mock")))]
fn mock_settings(_bucket: &str) -> Option<Settings> {
    None
}

/// Replaces the values of `settings` in `text` with their names, and drops what a JSON parser quotes from a key file.
fn redact(mut text: String, settings: &Settings) -> String {
    const MIN_SECRET_BYTES: usize = 8;
    for (name, value) in settings.iter().filter(|(_, value)| value.len() >= MIN_SECRET_BYTES) {
        text = text.replace(value, &format!("${name}"));
    }
    text.split(" string \"").next().unwrap_or_default().into()
}
