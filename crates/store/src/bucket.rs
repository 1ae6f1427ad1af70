//! The client for S3, Google Cloud Storage and Azure Blob Storage. Prefer a [`Store`](crate::Store) unless you need the
//! versions of objects.

mod failure;
#[cfg(any(test, feature = "mock"))]
pub mod mock;
mod object_reader;
mod provider;
mod transport;
mod writes;

pub use failure::{Failure, RequestResult};
pub use object_reader::ObjectReader;
pub use provider::Provider;
pub use transport::Outcome;

use crate::process_local::ProcessLocal;
use bytes::Bytes;
use dunlin_error::{Error, Result};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta};
use provider::{Client, Settings};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::Runtime;
use transport::RequestTrace;

/// The maximum number of objects that one listing may return, before they are filtered.
const MAX_LISTED_OBJECTS: usize = 5_000_000;
/// The prefix of the version string of an object that has no strong ETag. Its modification time follows.
const MODIFIED_TIME_PREFIX: &str = "modified at ";

/// The client of each bucket, and the settings with which it was created.
type Clients = HashMap<String, (Settings, Arc<dyn Client>)>;

static CLIENTS: ProcessLocal<Clients> = ProcessLocal::new();

/// Returns whether `location` is a URL in a supported object store.
///
/// # Examples
/// ```
/// assert!(dunlin_store::is_url("s3://bucket/run") && !dunlin_store::is_url("runs/first"));
/// ```
pub fn is_url(location: &str) -> bool {
    Provider::of(location).is_some()
}

/// The size and version of a file.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Metadata {
    /// The size in bytes.
    pub bytes: u64,
    /// A value that changes whenever the file is written.
    pub version: String,
}

/// The keys that a listing found.
#[derive(Default)]
#[non_exhaustive]
pub struct Listing {
    /// The keys of the objects, with their metadata.
    pub objects: Vec<(String, Metadata)>,
    /// The "directories" of a listing that is not recursive, without a trailing slash.
    pub directories: Vec<String>,
}

/// The body of a response.
struct Download {
    frames: BoxStream<'static, object_store::Result<Bytes>>,
    trace: RequestTrace,
}

/// A blocking client for a bucket.
pub struct Bucket {
    provider: Provider,
    /// The URL of the bucket, without a trailing slash.
    url: String,
    client: Arc<dyn Client>,
    /// A runtime without threads or file descriptors, which only times the retries.
    runtime: Runtime,
}

impl Bucket {
    /// Returns the bucket of the URL `name` and the key within it. Keys are not percent-encoded.
    pub fn open(name: &str) -> Result<(Bucket, &str)> {
        let invalid = |problem: &str| Error::Usage(format!("{name}: {problem}"));
        let (provider, (scheme, rest)) = Provider::of(name)
            .zip(name.split_once("://"))
            .ok_or_else(|| invalid("not an object store URL"))?;
        if rest
            .split_once('@')
            .is_some_and(|(user, _)| user.split('/').next().is_some_and(|u| u.contains(':')))
        {
            return Err(Error::Usage(format!(
                "{scheme}:// URLs must not contain credentials; set {}",
                provider.credential_variables()
            )));
        }
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |c: char| {
            c.is_ascii_alphanumeric() || "-._".contains(c) || c == '@' && provider == Provider::Azure
        };
        if bucket.is_empty() || !bucket.chars().all(is_allowed) {
            return Err(invalid(&format!(
                "invalid bucket name; expected {scheme}://BUCKET/KEY, with a custom server in {}",
                provider.endpoint_variable()
            )));
        }
        if key.starts_with('/') || Path::parse(key).is_err() {
            return Err(invalid(
                "a key must not contain control characters or the segments '', '.' and '..'",
            ));
        }
        let url = format!("{scheme}://{bucket}");
        let settings = provider.settings(&url);
        let cached =
            CLIENTS.lock().get(&url).filter(|cached| cached.0 == settings).map(|cached| cached.1.clone());
        let client = match cached {
            Some(client) => client,
            None => {
                let client = provider.connect(&url, &settings).map_err(|problem| invalid(&problem))?;
                CLIENTS.lock().insert(url.clone(), (settings, client.clone()));
                client
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        Ok((Bucket { provider, url, client, runtime: runtime.map_err(Error::io(name))? }, key))
    }

    /// Returns the URL of `key`.
    pub fn url_of(&self, key: &str) -> String {
        format!("{}/{key}", self.url)
    }

    /// Looks up `key`. Returns `None` if the object or the bucket does not exist.
    pub fn head(&self, key: &str) -> RequestResult<Option<Metadata>> {
        if key.is_empty() || key.ends_with('/') {
            return Ok(None);
        }
        let (path, trace) = (self.path(key)?, RequestTrace::default());
        let options = GetOptions { head: true, extensions: trace.extensions(), ..GetOptions::default() };
        match self.wait(&trace, self.client.get_opts(&path, options)) {
            Ok(response) => Ok(Some(to_metadata(&response.meta))),
            Err(failure) if failure.status() == Some(404) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the contents of `key`, or `None` if the bucket has no such object.
    pub(crate) fn get_all(&self, key: &str) -> RequestResult<Option<Vec<u8>>> {
        let (path, trace) = (self.path(key)?, RequestTrace::default());
        let options = GetOptions { extensions: trace.extensions(), ..GetOptions::default() };
        let response = match self.wait(&trace, self.client.get_opts(&path, options)) {
            Err(failure) if failure.is_missing_object() => return Ok(None),
            response => response?,
        };
        let (mut download, mut bytes) = (Download { frames: response.into_stream(), trace }, Vec::new());
        while let Some(frame) = self.receive(&mut download)? {
            bytes.extend_from_slice(&frame);
        }
        Ok(Some(bytes))
    }

    /// Lists the objects whose keys start with `prefix`.
    pub fn list(&self, prefix: &str, is_recursive: bool) -> RequestResult<Listing> {
        let (mut listing, mut page_token) = (Listing::default(), None);
        loop {
            let trace = RequestTrace::default();
            let options = PaginatedListOptions {
                delimiter: (!is_recursive).then(|| "/".into()),
                page_token,
                extensions: trace.extensions(),
                ..PaginatedListOptions::default()
            };
            let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
            let page = self.wait(&trace, self.client.list_paginated(prefix, options))?;
            let objects = page.result.objects.iter();
            listing.objects.extend(objects.map(|object| (object.location.to_string(), to_metadata(object))));
            listing.directories.extend(page.result.common_prefixes.iter().map(Path::to_string));
            if listing.objects.len() > MAX_LISTED_OBJECTS {
                return Err(Failure::TooManyObjects(MAX_LISTED_OBJECTS));
            }
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
        }
    }

    /// Requests the `bytes` of `key`, provided that the object still has the `expected` version.
    fn get(&self, key: &str, expected: &Metadata, bytes: Range<u64>) -> RequestResult<Download> {
        let (path, trace) = (self.path(key)?, RequestTrace::default());
        let has_etag = !expected.version.starts_with(MODIFIED_TIME_PREFIX);
        let options = GetOptions {
            if_match: has_etag.then(|| format!("\"{}\"", expected.version)),
            range: Some(bytes.into()),
            extensions: trace.extensions(),
            ..GetOptions::default()
        };
        let response =
            self.wait(&trace, self.client.get_opts(&path, options)).map_err(Failure::for_pinned_object)?;
        // Some servers ignore If-Match.
        let actual = to_metadata(&response.meta);
        let is_comparable = has_etag != actual.version.starts_with(MODIFIED_TIME_PREFIX);
        if actual.bytes != expected.bytes || is_comparable && actual.version != expected.version {
            return Err(Failure::Changed);
        }
        Ok(Download { frames: response.into_stream(), trace })
    }

    /// Returns the next part of `download`, or `None` at its end.
    fn receive(&self, download: &mut Download) -> RequestResult<Option<Bytes>> {
        let Download { frames, trace } = download;
        self.wait(trace, async { frames.next().await.transpose() }).map_err(Failure::for_pinned_object)
    }

    fn path(&self, key: &str) -> RequestResult<Path> {
        Path::parse(key).map_err(|error| Failure::new(self.provider, &error.into(), &RequestTrace::default()))
    }

    fn wait<T>(
        &self,
        trace: &RequestTrace,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> RequestResult<T> {
        self.runtime.block_on(request).map_err(|error| Failure::new(self.provider, &error, trace))
    }
}

fn to_metadata(object: &ObjectMeta) -> Metadata {
    // Azure quotes an ETag in a header, but not in a listing.
    let version = match object.e_tag.as_deref().filter(|tag| !tag.starts_with("W/")) {
        Some(tag) => tag.trim_matches('"').into(),
        None => format!("{MODIFIED_TIME_PREFIX}{}", object.last_modified.timestamp()),
    };
    Metadata { bytes: object.size, version }
}
