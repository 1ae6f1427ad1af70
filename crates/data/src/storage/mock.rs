//! An object store on loopback, for tests. It speaks the parts of the S3, GCS and Azure protocols that reading needs.

use super::provider::{Provider, Settings};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// The credential of all clients. It is valid Base64, as Azure requires.
pub(super) const SECRET: &str = "c2VjcmV0LWtleS0x";
const DATE: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
/// The number of entries in a page of a listing.
const PAGE_SIZE: usize = 3;

static SETTINGS: Mutex<BTreeMap<String, Settings>> = Mutex::new(BTreeMap::new());

/// Returns the settings for the URL `bucket`, which must belong to a [`MockStore`].
pub(super) fn settings(bucket: &str) -> Settings {
    let settings = SETTINGS.lock().unwrap().get(bucket).cloned();
    settings.expect("tests must use the bucket of a mock store")
}

/// A way in which the server mishandles one request.
#[derive(Clone, Copy)]
pub(super) enum Fault {
    Status(u16, &'static str),
    /// The connection is closed after this many bytes of the body.
    CloseAfter(usize),
    /// The connection stays open but silent after this many bytes of the body.
    StallAfter(usize),
    IgnoreIfMatch,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) target: String,
    pub(super) headers: BTreeMap<String, String>,
}

#[derive(Default)]
pub(super) struct State {
    /// The contents and the ETag of each object.
    objects: BTreeMap<String, (Vec<u8>, usize)>,
    writes: usize,
    /// The faults for the next requests.
    pub(super) faults: VecDeque<Fault>,
    pub(super) requests: Vec<Request>,
    pub(super) connections: usize,
}

pub(super) struct MockStore {
    bucket: String,
    state: Arc<Mutex<State>>,
}

impl MockStore {
    pub(super) fn start(scheme: &str) -> MockStore {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let store = MockStore { bucket: format!("{scheme}://b{}", address.port()), state: Arc::default() };
        let provider = Provider::of(&store.bucket).unwrap();
        store.set(provider.endpoint_variable(), &format!("http://{address}"));
        store.set(&format!("{}ALLOW_HTTP", provider.prefix()), "true");
        let credentials: &[_] = match provider {
            Provider::S3 => &[("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", SECRET)],
            Provider::Gcs => &[("GOOGLE_BEARER_TOKEN", SECRET)],
            Provider::Azure => {
                &[("AZURE_STORAGE_ACCOUNT_NAME", "tester"), ("AZURE_STORAGE_ACCOUNT_KEY", SECRET)]
            }
        };
        credentials.iter().for_each(|(name, value)| store.set(name, value));
        let state = store.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                state.lock().unwrap().connections += 1;
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        store
    }

    /// Sets an environment variable for the clients of this store.
    pub(super) fn set(&self, name: &str, value: &str) {
        let mut all = SETTINGS.lock().unwrap();
        let settings = all.entry(self.bucket.clone()).or_default();
        settings.retain(|(existing, _)| existing != name);
        settings.push((name.into(), value.into()));
    }

    pub(super) fn url(&self, key: &str) -> String {
        format!("{}/{key}", self.bucket)
    }

    /// Stores an object and returns its URL.
    pub(super) fn put(&self, key: &str, contents: impl Into<Vec<u8>>) -> String {
        let mut state = self.state();
        state.writes += 1;
        let object = (contents.into(), state.writes);
        state.objects.insert(key.into(), object);
        self.url(key)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the given header of the requests that have it.
    pub(super) fn headers(&self, name: &str) -> Vec<String> {
        self.state().requests.iter().filter_map(|request| request.headers.get(name).cloned()).collect()
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    loop {
        let first = lines.next()?;
        let mut words = first.split(' ').map(String::from);
        let header =
            |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.into()));
        let headers = lines.by_ref().map_while(header).collect();
        let request = Request { method: words.next()?, target: words.next()?, headers };
        let (fault, (status, headers, body)) = {
            let mut state = state.lock().unwrap();
            let fault = state.faults.pop_front();
            state.requests.push(request.clone());
            (fault, state.respond(&request, fault))
        };
        let head = format!("HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
        let sent = match fault {
            _ if request.method == "HEAD" => 0,
            Some(Fault::CloseAfter(bytes) | Fault::StallAfter(bytes)) => bytes.min(body.len()),
            _ => body.len(),
        };
        stream.write_all(&[head.as_bytes(), &body[..sent]].concat()).ok()?;
        if matches!(fault, Some(Fault::CloseAfter(_))) {
            return None;
        }
    }
}

impl State {
    /// Returns the status, the headers and the body of the response.
    fn respond(&self, request: &Request, fault: Option<Fault>) -> (u16, String, Vec<u8>) {
        let error = |status, code: &str| {
            let body = format!("<Error><Code>{code}</Code><Message>You sent {SECRET}</Message></Error>");
            (status, "x-amz-bucket-region: eu-west-1\r\n".to_string(), body.into_bytes())
        };
        if let Some(Fault::Status(status, code)) = fault {
            return error(status, code);
        }
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        if !query.is_empty() {
            return (200, String::new(), self.list(query).into_bytes());
        }
        let key = decode(path.splitn(3, '/').nth(2).unwrap_or_default());
        let Some((contents, version)) = self.objects.get(&key) else { return error(404, "NoSuchKey") };
        let etag = format!("\"v{version}\"");
        let expected =
            request.headers.get("if-match").filter(|_| !matches!(fault, Some(Fault::IgnoreIfMatch)));
        if expected.is_some_and(|expected| *expected != etag) {
            return error(412, "PreconditionFailed");
        }
        let headers = format!("ETag: {etag}\r\nLast-Modified: {DATE}\r\n");
        let Some(range) = request.headers.get("range") else { return (200, headers, contents.clone()) };
        let (first, last) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        let headers = format!("{headers}Content-Range: bytes {first}-{last}/{}\r\n", contents.len());
        (206, headers, contents[first..=last].to_vec())
    }

    fn list(&self, query: &str) -> String {
        let parameter = |name: &str| {
            query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(decode)
        };
        let (prefix, is_recursive) =
            (parameter("prefix").unwrap_or_default(), parameter("delimiter").is_none());
        let entry = |rest: &str| match rest.split_once('/') {
            Some((directory, _)) if !is_recursive => format!("{prefix}{directory}/"),
            _ => format!("{prefix}{rest}"),
        };
        let entries: BTreeSet<String> =
            self.objects.keys().filter_map(|key| key.strip_prefix(&prefix)).map(entry).collect();
        let start = parameter("continuation-token").map_or(0, |token| token.parse().unwrap());
        let is_azure = parameter("comp").is_some();
        let (mut objects, mut directories) = (String::new(), String::new());
        for key in entries.iter().skip(start).take(if is_azure { usize::MAX } else { PAGE_SIZE }) {
            match self.objects.get(key).map(|(contents, version)| (contents.len(), version)) {
                Some((size, version)) if is_azure => {
                    objects += &format!(
                        "<Blob><Name>{key}</Name><Properties><Last-Modified>{DATE}</Last-Modified><Etag>v{version}</Etag>\
                         <Content-Length>{size}</Content-Length><Content-Type>text/csv</Content-Type></Properties></Blob>"
                    );
                }
                Some((size, version)) => {
                    objects += &format!(
                        "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>\"v{version}\"</ETag>\
                         <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                    );
                }
                None => directories += &format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"),
            }
        }
        if is_azure {
            return format!("<EnumerationResults><Blobs>{objects}</Blobs></EnumerationResults>");
        }
        let next = match start + PAGE_SIZE {
            next if next < entries.len() => format!("<NextContinuationToken>{next}</NextContinuationToken>"),
            _ => String::new(),
        };
        format!("<ListBucketResult>{objects}{directories}{next}</ListBucketResult>")
    }
}

/// Decodes percent-encoded ASCII text.
fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let first = parts.next().unwrap_or_default().to_string();
    parts.fold(first, |text, part| {
        format!("{text}{}{}", u8::from_str_radix(&part[..2], 16).unwrap() as char, &part[2..])
    })
}
