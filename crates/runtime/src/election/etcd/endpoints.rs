//! The members and credentials in an etcd URL.

use percent_encoding::percent_decode_str;

/// The part of `etcd://[USER:PASSWORD@]HOST:PORT[,HOST:PORT...][/NAME]` that identifies the etcd cluster.
#[derive(Clone, PartialEq)]
pub(in crate::election) struct Endpoints {
    /// The `HOST:PORT` of each member.
    pub(in crate::election) members: Vec<String>,
    /// Whether the scheme is `etcds`.
    pub(super) uses_tls: bool,
    /// The user name and password.
    pub(in crate::election) login: Option<(String, String)>,
}

impl Endpoints {
    /// Returns the endpoints in `url` and the name of the run, if any. Returns `None` if `url` is invalid.
    pub(in crate::election) fn parse(url: &str) -> Option<(Endpoints, Option<&str>)> {
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "etcd" | "etcds"))?;
        let (authority, name) =
            rest.split_once('/').map_or((rest, None), |(start, name)| (start, Some(name)));
        let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
        let (login, members) = match authority.rsplit_once('@') {
            Some((login, members)) => {
                let (user, password) = login.split_once(':')?;
                (Some((decode(user)?, decode(password)?)), members)
            }
            None => (None, authority),
        };
        let members: Vec<String> = members.split(',').map(String::from).collect();
        let is_member = |member: &String| {
            member
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        members
            .iter()
            .all(is_member)
            .then(|| (Endpoints { members, uses_tls: scheme == "etcds", login }, name))
    }
}

/// Formats the URL without the login.
impl std::fmt::Display for Endpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}://{}", if self.uses_tls { "etcds" } else { "etcd" }, self.members.join(","))
    }
}

/// Omits the login.
impl std::fmt::Debug for Endpoints {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}
