//! The versions of objects that reads in this process expect.

use dunlin_store::ProcessLocal;
use dunlin_store::bucket::{Bucket, Metadata, RequestResult};
use std::collections::HashMap;

/// The pinned version of each object, by URL.
static PINS: ProcessLocal<HashMap<String, Metadata>> = ProcessLocal::new();

/// Returns the metadata that the object `name` had when it was last listed or looked up.
pub(super) fn pinned(name: &str) -> Option<Metadata> {
    PINS.lock().get(name).cloned()
}

/// Makes later reads of `key` expect this version, and returns its URL.
pub(super) fn pin(bucket: &Bucket, key: &str, metadata: Metadata) -> String {
    let url = bucket.url_of(key);
    PINS.lock().insert(url.clone(), metadata);
    url
}

/// Looks up `key` and pins its current version. Returns `None` if the object or the bucket does not exist.
pub(super) fn head(bucket: &Bucket, key: &str) -> RequestResult<Option<Metadata>> {
    let metadata = bucket.head(key)?;
    match &metadata {
        Some(metadata) => PINS.lock().insert(bucket.url_of(key), metadata.clone()),
        None => PINS.lock().remove(&bucket.url_of(key)),
    };
    Ok(metadata)
}
