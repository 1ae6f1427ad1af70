//! Answers one HTTP GET request on a connection. The `httparse` crate parses it.

use dunlin_os::time::Clock;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The limits of a request's head. Browsers send the cookies of every other local server too.
const MAX_HEAD_BYTES: usize = 32 * 1024;
const MAX_HEADERS: usize = 100;
/// The time that a client has to send its request, and then to receive the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

const COMMON_HEADERS: &str = "Connection: close\r\nAllow: GET, HEAD\r\nCache-Control: no-store\r\n\
    Referrer-Policy: no-referrer\r\nX-Content-Type-Options: nosniff\r\nCross-Origin-Resource-Policy: same-origin\r\n";

/// The parts of a request that the dashboard uses.
pub(super) struct Request<'a> {
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) host: Option<&'a str>,
    pub(super) authorization: Option<&'a str>,
    if_none_match: Option<&'a str>,
}

/// The response to a request.
pub(super) struct Response {
    status: &'static str,
    content_type: &'static str,
    /// Further header lines.
    headers: String,
    body: String,
}

impl Response {
    pub(super) fn ok(content_type: &'static str, body: String) -> Response {
        Response { status: "200 OK", content_type, headers: String::new(), body }
    }

    /// Returns the `version` of a document, without its `body` if the client already has it.
    pub(super) fn versioned(
        request: &Request,
        version: f64,
        content_type: &'static str,
        body: impl FnOnce() -> String,
    ) -> Response {
        let tag = format!("\"{version}\"");
        let headers = format!("ETag: {tag}\r\n");
        match request.if_none_match == Some(&tag) {
            true => Response { status: "304 Not Modified", content_type, headers, body: String::new() },
            false => Response { headers, ..Response::ok(content_type, body()) },
        }
    }

    pub(super) fn error(status: &'static str, message: &str) -> Response {
        let headers = if status.starts_with("401") { "WWW-Authenticate: Bearer\r\n" } else { "" }.into();
        Response { status, content_type: "text/plain; charset=utf-8", headers, body: format!("{message}\n") }
    }

    fn encode(&self, has_body: bool) -> String {
        let Response { status, content_type, headers, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n{headers}{COMMON_HEADERS}\r\n{}",
            body.len(),
            if has_body { body } else { "" }
        )
    }
}

/// Reads a request from `stream` and sends the result of `respond`. A client that is too slow is disconnected.
pub(super) fn serve(mut stream: TcpStream, respond: impl Fn(&Request) -> Response) {
    // An error concerns only this client, which is gone or too slow to be told.
    let _ =
        read_and_respond(&mut stream, respond).and_then(|response| send(&mut stream, response.as_bytes()));
}

fn read_and_respond(stream: &mut TcpStream, respond: impl Fn(&Request) -> Response) -> io::Result<String> {
    let (clock, mut head, mut length) = (Clock::start(), vec![0; MAX_HEAD_BYTES], 0);
    while length < MAX_HEAD_BYTES {
        stream.set_read_timeout(Some(time_left(&clock, REQUEST_TIMEOUT)?))?;
        match stream.read(&mut head[length..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => length += count,
        }
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut request = httparse::Request::new(&mut headers);
        let response = match request.parse(&head[..length]) {
            Ok(httparse::Status::Partial) => continue,
            Err(error) => Response::error("400 Bad Request", &format!("invalid HTTP request: {error}")),
            Ok(_) if matches!(request.method, Some("GET" | "HEAD")) => respond(&relevant_parts(&request)),
            Ok(_) => Response::error("405 Method Not Allowed", "the dashboard is read-only"),
        };
        return Ok(response.encode(request.method != Some("HEAD")));
    }
    Ok(Response::error("431 Request Header Fields Too Large", "the request is too large").encode(true))
}

fn relevant_parts<'a>(request: &httparse::Request<'_, 'a>) -> Request<'a> {
    let header = |name: &str| {
        let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        str::from_utf8(header.value).ok()
    };
    let target = request.path.unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    Request {
        path,
        query,
        host: header("host"),
        authorization: header("authorization"),
        if_none_match: header("if-none-match"),
    }
}

fn send(stream: &mut TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    let clock = Clock::start();
    while !bytes.is_empty() {
        stream.set_write_timeout(Some(time_left(&clock, RESPONSE_TIMEOUT)?))?;
        bytes = &bytes[stream.write(bytes)?..];
    }
    Ok(())
}

fn time_left(clock: &Clock, timeout: Duration) -> io::Result<Duration> {
    timeout.checked_sub(Duration::from_secs_f64(clock.now().seconds())).ok_or(io::ErrorKind::TimedOut.into())
}
