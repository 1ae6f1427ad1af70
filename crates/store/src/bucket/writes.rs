//! Requests that change a bucket.

use super::transport::RequestTrace;
use super::{Bucket, Provider, RequestResult};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::multipart::PartId;
use object_store::{PutMode, PutOptions};

impl Bucket {
    pub(crate) fn put(&self, key: &str, bytes: Bytes) -> RequestResult<()> {
        self.put_as(PutMode::Overwrite, key, bytes)
    }

    /// Writes `key` unless it exists, and returns whether it was written.
    pub(crate) fn create(&self, key: &str, bytes: Bytes) -> RequestResult<bool> {
        let Err(failure) = self.put_as(PutMode::Create, key, bytes) else { return Ok(true) };
        // S3 responds with 409 while another write is in progress, which may yet fail.
        match (failure.status(), self.provider) {
            (Some(304 | 412), _) | (Some(409), Provider::Azure) => Ok(false),
            _ => Err(failure),
        }
    }

    fn put_as(&self, mode: PutMode, key: &str, bytes: Bytes) -> RequestResult<()> {
        let (path, trace) = (self.path(key)?, RequestTrace::default());
        let options = PutOptions { mode, extensions: trace.extensions(), ..PutOptions::default() };
        self.wait(&trace, self.client.put_opts(&path, bytes.into(), options)).map(drop)
    }

    /// Starts a multipart upload and returns its ID.
    pub(crate) fn start_upload(&self, key: &str) -> RequestResult<String> {
        self.wait_traced(self.client.create_multipart(&self.path(key)?))
    }

    /// Uploads a part and returns its ID.
    pub(crate) fn put_part(
        &self,
        key: &str,
        upload: &str,
        index: usize,
        bytes: Bytes,
    ) -> RequestResult<String> {
        let part =
            self.wait_traced(self.client.put_part(&self.path(key)?, &upload.into(), index, bytes.into()))?;
        Ok(part.content_id)
    }

    pub(crate) fn complete_upload(&self, key: &str, upload: &str, parts: Vec<String>) -> RequestResult<()> {
        let parts = parts.into_iter().map(|content_id| PartId { content_id }).collect();
        self.wait_traced(self.client.complete_multipart(&self.path(key)?, &upload.into(), parts)).map(drop)
    }

    pub(crate) fn abort_upload(&self, key: &str, upload: &str) -> RequestResult<()> {
        self.wait_traced(self.client.abort_multipart(&self.path(key)?, &upload.into()))
    }

    /// Deletes those of the `keys` that exist.
    pub(crate) fn delete(&self, keys: &[String]) -> RequestResult<()> {
        let paths = keys.iter().map(|key| self.path(key)).collect::<RequestResult<Vec<_>>>()?;
        let mut results = self.client.delete_stream(stream::iter(paths).map(Ok).boxed());
        self.wait_traced(async {
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        })
    }

    /// Waits for an operation that accepts no request extensions.
    fn wait_traced<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> RequestResult<T> {
        let trace = RequestTrace::default();
        trace.during(|| self.wait(&trace, request))
    }
}
