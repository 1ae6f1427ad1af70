//! Decides which requests the dashboard answers.

use super::http::{Request, Response};
use dunlin::{Error, Result};
use percent_encoding::percent_decode_str;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;

const MIN_TOKEN_BYTES: usize = 16;
const MAX_TOKEN_FILE_BYTES: usize = 1024;
/// The characters, besides letters and digits, that are safe both in a URL's query and in a bearer token.
const TOKEN_PUNCTUATION: &str = "-._~+/=";

/// The condition that a request must meet.
pub(super) enum Access {
    /// Its `Host` header names this machine. Otherwise, any website could read the dashboard by pointing its own domain
    /// at a loopback address (DNS rebinding). The port is not checked, because a port forward changes it.
    Loopback,
    /// It presents this token, in the query or as a bearer token.
    Token(String),
}

impl Access {
    pub(super) fn new(host: IpAddr, token_file: Option<&Path>) -> Result<Access> {
        let Some(file) = token_file else {
            return host.is_loopback().then_some(Access::Loopback).ok_or_else(|| {
                Error::Usage(format!(
                    "--host {host} lets other machines connect, so it needs --token-file; or omit --host and forward \
                     the port with ssh -L"
                ))
            });
        };
        let invalid = |problem: String| Error::Usage(format!("--token-file {}: {problem}", file.display()));
        let text =
            File::open(file).and_then(|file| io::read_to_string(file.take(MAX_TOKEN_FILE_BYTES as u64)));
        let text = text.map_err(|error| invalid(error.to_string()))?;
        let token = text.trim_start_matches('\u{feff}').trim();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || TOKEN_PUNCTUATION.contains(c);
        if token.len() < MIN_TOKEN_BYTES
            || text.len() == MAX_TOKEN_FILE_BYTES
            || !token.chars().all(is_allowed)
        {
            return Err(invalid(format!(
                "expected at least {MIN_TOKEN_BYTES} and fewer than {MAX_TOKEN_FILE_BYTES} letters, digits or characters \
                 of {TOKEN_PUNCTUATION}; create a token with `openssl rand -hex 16`"
            )));
        }
        Ok(Access::Token(token.into()))
    }

    pub(super) fn needs_token(&self) -> bool {
        matches!(self, Access::Token(_))
    }

    /// Returns the refusal, if `request` is not allowed.
    pub(super) fn check(&self, request: &Request) -> std::result::Result<(), Response> {
        let Access::Token(token) = self else {
            let advice =
                "the Host header must be localhost or a loopback address; for other names, use --token-file";
            return request
                .host
                .is_some_and(is_loopback)
                .then_some(())
                .ok_or(Response::error("403 Forbidden", advice));
        };
        let in_query = request.query.split('&').find_map(|pair| pair.strip_prefix("token="));
        let in_header = request.authorization.and_then(|value| value.split_once(' '));
        let in_header =
            in_header.and_then(|(scheme, token)| scheme.eq_ignore_ascii_case("bearer").then_some(token));
        let presented = in_query.map(|text| percent_decode_str(text).collect()).or(in_header.map(Vec::from));
        let is_valid =
            presented.is_some_and(|presented| equals_in_constant_time(&presented, token.as_bytes()));
        let advice = "add ?token=TOKEN to the URL, with the contents of the dashboard's --token-file";
        is_valid.then_some(()).ok_or(Response::error("401 Unauthorized", advice))
    }
}

/// Returns whether the value of a `Host` header names this machine.
fn is_loopback(host: &str) -> bool {
    let is_port = |(_, port): &(&str, &str)| port.parse::<u16>().is_ok();
    let name = host.rsplit_once(':').filter(is_port).map_or(host, |(name, _)| name);
    let address = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    name.eq_ignore_ascii_case("localhost")
        || address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn equals_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len()
        && a.iter().zip(b).fold(0, |difference, (a, b)| std::hint::black_box(difference | (a ^ b))) == 0
}
