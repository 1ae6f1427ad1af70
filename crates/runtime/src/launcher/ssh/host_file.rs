//! The host file of `dunlin run` and `dunlin doctor`: one worker per line, as `[USER@]HOST[:PORT]` or
//! `[USER@]HOST ADDRESS[:PORT]`.

use super::host::{Member, RemoteOptions};
use super::shell::{Ssh, quote};
use crate::cluster;
use dunlin::{Error, Result};
use std::collections::BTreeMap;

/// The port of the first worker on a host. Further workers use the following ports.
const DEFAULT_PORT: u16 = 7000;

/// A line of the host file.
struct Entry<'a> {
    login: &'a str,
    /// The host name or IP address for training traffic, if it is given separately.
    address: Option<&'a str>,
    port: Option<u16>,
}

impl<'a> Entry<'a> {
    fn parse(line: &'a str) -> Option<Entry<'a>> {
        let (line, port) = match line.rsplit_once(':').map(|(rest, port)| (rest, port.parse())) {
            Some((rest, Ok(port))) => (rest, Some(port)),
            _ => (line, None),
        };
        let is_host = |field: &str| !field.starts_with('-') && !field.contains('=');
        let is_address = |field: &str| is_host(field) && field.parse::<u32>().is_err();
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [login] if is_host(login) => Some(Entry { login, address: None, port }),
            [login, address] if is_host(login) && is_address(address) => {
                Some(Entry { login, address: Some(address), port })
            }
            _ => None,
        }
    }

    fn ssh_host(&self) -> &'a str {
        self.login.rsplit_once('@').map_or(self.login, |(_, host)| host)
    }
}

/// Reads the host file at `path` and returns one member per rank.
pub(crate) fn read(path: &str, options: &RemoteOptions) -> Result<Vec<Member>> {
    let text = cluster::read_host_file(path)?;
    let mut entries = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let line = line.split('#').next().unwrap_or_default().trim();
        if !line.is_empty() {
            let expected = "expected [USER@]HOST[:PORT] or [USER@]HOST ADDRESS[:PORT]";
            let invalid = || Error::Usage(format!("{path}:{number}: invalid host {line:?}; {expected}"));
            entries.push(Entry::parse(line).ok_or_else(invalid)?);
        }
    }
    let aliases = resolve_aliases(&entries, &options.ssh);
    let mut members: Vec<Member> = Vec::new();
    for entry in &entries {
        let resolved = aliases.get(entry.ssh_host()).map(String::as_str);
        let host = entry.address.or(resolved).unwrap_or(entry.ssh_host());
        let earlier_workers = members.iter().filter(|member| member.login == entry.login).count();
        let is_free = |port: &u16| members.iter().all(|member| member.address != format!("{host}:{port}"));
        let port = entry.port.or_else(|| (DEFAULT_PORT..=u16::MAX).skip(earlier_workers).find(is_free));
        let address = format!("{host}:{}", port.unwrap_or(DEFAULT_PORT));
        members.push(Member { login: entry.login.into(), address });
    }
    let addresses: Vec<&str> = members.iter().map(|member| &*member.address).collect();
    dunlin::comm::Hosts::parse(path, &addresses.join("\n"))
        .map_err(|error| Error::Usage(error.to_string()))?;
    Ok(members)
}

/// Maps aliases from the SSH configuration to their host names.
///
/// The map is empty if the hosts can resolve the aliases themselves, because the configured names may then be
/// tunnels or public addresses that only work from the launcher. Two hosts are asked, because every host
/// resolves its own name.
fn resolve_aliases<'a>(entries: &[Entry<'a>], ssh: &Ssh) -> BTreeMap<&'a str, String> {
    let mut aliases = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.address.is_none()) {
        let configured = ssh.configured_hostname(entry.login);
        if let Some(name) = configured.filter(|name| !name.eq_ignore_ascii_case(entry.ssh_host())) {
            aliases.insert(entry.ssh_host(), if name.contains(':') { format!("[{name}]") } else { name });
        }
    }
    let lookups: Vec<String> = aliases.keys().map(|alias| format!("getent hosts {}", quote(alias))).collect();
    let resolves_all = |entry: &Entry| ssh.script(entry.login, &lookups.join(" && ")).output().is_ok();
    if !aliases.is_empty() && entries.first().into_iter().chain(entries.last()).all(resolves_all) {
        aliases.clear();
    }
    aliases
}
