//! An object store on loopback, for tests. It speaks the parts of the S3, GCS and Azure protocols that Dunlin uses.
//!
//! Clients in the same process find the server by the name of its bucket, and ignore the environment.
#![allow(missing_docs, clippy::unwrap_used, reason = "test support")]

use super::provider::{Provider, Settings};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// The credential of all clients. It is valid Base64, as Azure requires.
pub const SECRET: &str = "c2VjcmV0LWtleS0x";
const DATE: &str = "Thu, 01 Jan 2026 00:00:00 GMT";
/// The number of entries in a page of a listing.
const PAGE_SIZE: usize = 3;

static SETTINGS: Mutex<BTreeMap<String, Settings>> = Mutex::new(BTreeMap::new());

/// Returns the settings for the URL `bucket` if it belongs to a [`MockStore`].
pub(super) fn settings(bucket: &str) -> Option<Settings> {
    let settings = SETTINGS.lock().unwrap().get(bucket).cloned();
    assert!(settings.is_some() || !cfg!(test), "tests must use the bucket of a mock store");
    settings
}

/// A way in which the server mishandles one request.
#[derive(Clone, Copy)]
pub enum Fault {
    Status(u16, &'static str),
    /// The connection is closed after this many bytes of the body.
    CloseAfter(usize),
    /// The connection stays open but silent after this many bytes of the body.
    StallAfter(usize),
    IgnoreIfMatch,
    /// The request takes effect, but the connection is closed without a response.
    LoseResponse,
    /// The request takes effect, but the connection stays silent.
    WithholdResponse,
    /// Only half of the request's body is stored, and the response reports success.
    Truncate,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub headers: BTreeMap<String, String>,
}

#[derive(Default)]
pub struct State {
    /// The contents and the ETag of each object.
    pub objects: BTreeMap<String, (Vec<u8>, usize)>,
    /// The parts of unfinished uploads, by key and part ID.
    parts: BTreeMap<(String, String), Vec<u8>>,
    writes: usize,
    /// The faults for the next requests.
    pub faults: VecDeque<Fault>,
    /// The faults for the next `PUT` requests whose key contains the given text.
    pub put_faults: VecDeque<(&'static str, Fault)>,
    /// Whether a conditional write replaces an existing object.
    pub ignores_conditions: bool,
    pub requests: Vec<Request>,
    pub connections: usize,
}

pub struct MockStore {
    bucket: String,
    state: Arc<Mutex<State>>,
}

impl MockStore {
    pub fn start(scheme: &str) -> MockStore {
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
    pub fn set(&self, name: &str, value: &str) {
        let mut all = SETTINGS.lock().unwrap();
        let settings = all.entry(self.bucket.clone()).or_default();
        settings.retain(|(existing, _)| existing != name);
        settings.push((name.into(), value.into()));
    }

    /// Returns the environment variables with which another process reaches this store.
    pub fn environment(&self) -> Vec<(String, String)> {
        settings(&self.bucket).unwrap()
    }

    pub fn url(&self, key: &str) -> String {
        format!("{}/{key}", self.bucket)
    }

    /// Stores an object and returns its URL.
    pub fn put(&self, key: &str, contents: impl Into<Vec<u8>>) -> String {
        self.state().store(key.into(), contents.into());
        self.url(key)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the given header of the requests that have it.
    pub fn headers(&self, name: &str) -> Vec<String> {
        self.state().requests.iter().filter_map(|request| request.headers.get(name).cloned()).collect()
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let mut reader = BufReader::new(stream);
    loop {
        let mut lines = reader.by_ref().lines().map_while(Result::ok);
        let first = lines.next()?;
        let mut words = first.split(' ').map(String::from);
        let header =
            |line: String| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.into()));
        let headers = lines.by_ref().map_while(header).collect();
        let request = Request { method: words.next()?, target: words.next()?, headers };
        let mut content =
            vec![0; request.headers.get("content-length").map_or(0, |size| size.parse().unwrap())];
        reader.read_exact(&mut content).ok()?;
        let (fault, (status, headers, body)) = {
            let mut state = state.lock().unwrap();
            let is_selected = |(text, _): &mut (&str, Fault)| {
                request.method == "PUT" && decode(&request.target).contains(*text)
            };
            let fault = state.put_faults.pop_front_if(is_selected).map(|(_, fault)| fault);
            let fault = fault.or_else(|| state.faults.pop_front());
            state.requests.push(request.clone());
            if matches!(fault, Some(Fault::Truncate)) {
                content.truncate(content.len() / 2);
            }
            (fault, state.respond(&request, content, fault))
        };
        let head = format!("HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
        let sent = match fault {
            Some(Fault::LoseResponse) => return None,
            Some(Fault::WithholdResponse) => continue,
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

/// The status, the headers and the body of a response.
type Response = (u16, String, Vec<u8>);

fn error(status: u16, code: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code><Message>You sent {SECRET}</Message></Error>");
    (status, "x-amz-bucket-region: eu-west-1\r\n".to_string(), body.into_bytes())
}

fn parameter(query: &str, name: &str) -> Option<String> {
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|pair| pair.0 == name).map(|pair| decode(&pair.1.replace('+', " ")))
}

/// Returns the texts between `start` and `end`.
fn between<'a>(text: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
}

impl State {
    fn store(&mut self, key: String, contents: Vec<u8>) {
        self.writes += 1;
        self.objects.insert(key, (contents, self.writes));
    }

    fn respond(&mut self, request: &Request, content: Vec<u8>, fault: Option<Fault>) -> Response {
        if let Some(Fault::Status(status, code)) = fault {
            return error(status, code);
        }
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        let key = decode(path.splitn(3, '/').nth(2).unwrap_or_default());
        match request.method.as_str() {
            "GET" | "HEAD" if query.is_empty() => self.read(request, &key, fault),
            "GET" => (200, String::new(), self.list(query).into_bytes()),
            "DELETE" if !query.is_empty() => (204, String::new(), Vec::new()),
            "DELETE" => self
                .objects
                .remove(&key)
                .map_or(error(404, "NoSuchKey"), |_| (204, String::new(), Vec::new())),
            _ if key.is_empty() => self.delete_batch(&String::from_utf8(content).unwrap()),
            _ => self.write(request, key, query, content),
        }
    }

    fn write(&mut self, request: &Request, key: String, query: &str, content: Vec<u8>) -> Response {
        let ok = |etag: &str, body: &str| (200, format!("ETag: {etag}\r\n"), body.into());
        if let Some(part) = parameter(query, "partNumber").or_else(|| parameter(query, "blockid")) {
            self.parts.insert((key, part.clone()), content);
            return ok(&part, "");
        }
        if parameter(query, "uploads").is_some() {
            return ok(
                "0",
                "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>",
            );
        }
        if !query.is_empty() {
            let list = String::from_utf8(content).unwrap();
            let ids = between(&list, "<ETag>", "<").chain(between(&list, "<Uncommitted>", "<"));
            let parts: Option<Vec<_>> = ids.map(|id| self.parts.remove(&(key.clone(), id.into()))).collect();
            let Some(parts) = parts else { return error(404, "NoSuchUpload") };
            self.store(key, parts.concat());
            return ok("0", "<CompleteMultipartUploadResult><ETag>0</ETag></CompleteMultipartUploadResult>");
        }
        let has = |header: &str| request.headers.contains_key(header);
        let is_conditional = has("if-none-match") || has("x-goog-if-generation-match");
        if is_conditional && !self.ignores_conditions && self.objects.contains_key(&key) {
            return if has("x-ms-version") {
                error(409, "BlobAlreadyExists")
            } else {
                error(412, "PreconditionFailed")
            };
        }
        self.store(key, content);
        ok("0", "")
    }

    /// Handles `DeleteObjects` of S3 or a blob batch of Azure.
    fn delete_batch(&mut self, request: &str) -> Response {
        let blobs = between(request, "DELETE /", " ").map(|path| decode(path.split_once('/').unwrap().1));
        let keys: Vec<String> = between(request, "<Key>", "<").map(String::from).chain(blobs).collect();
        self.objects.retain(|key, _| !keys.contains(key));
        if request.contains("<Key>") {
            let deleted: String =
                keys.iter().map(|key| format!("<Deleted><Key>{key}</Key></Deleted>")).collect();
            return (200, String::new(), format!("<DeleteResult>{deleted}</DeleteResult>").into());
        }
        let part = |id| {
            format!("--b\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 202 Accepted\r\nx-ms-version: 1\r\n\r\n\r\n")
        };
        let body = (0..keys.len()).map(part).collect::<String>() + "--b--\r\n";
        (202, "Content-Type: multipart/mixed; boundary=b\r\n".into(), body.into())
    }

    fn read(&self, request: &Request, key: &str, fault: Option<Fault>) -> Response {
        let Some((contents, version)) = self.objects.get(key) else { return error(404, "NoSuchKey") };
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
        let parameter = |name: &str| parameter(query, name);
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
                None if is_azure => objects += &format!("<BlobPrefix><Name>{key}</Name></BlobPrefix>"),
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
