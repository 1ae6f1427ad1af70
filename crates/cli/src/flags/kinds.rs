//! Helper types for the `flags!` macro: traits that tell whether a flag was given or is empty, and the kinds
//! of run to which a flag applies.

use dunlin::data::Kind;
use dunlin_runtime::cluster::ClusterSpec;
use std::path::PathBuf;

/// The runs that a flag applies to. Elsewhere the flag is rejected rather than silently ignored.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scope {
    Anywhere,
    MultiHost,
    MultiProcess,
    Sim,
    LabeledRows,
    Ratings,
}

impl Scope {
    pub(super) fn applies(self, backend: &ClusterSpec, data: Kind) -> bool {
        match self {
            Scope::Anywhere => true,
            Scope::MultiHost => backend.is_multi_host(),
            Scope::MultiProcess => *backend == ClusterSpec::Processes || backend.is_multi_host(),
            Scope::Sim => matches!(backend, ClusterSpec::Sim(_)),
            Scope::LabeledRows => data == Kind::Labelled,
            Scope::Ratings => data == Kind::Ratings,
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Scope::Anywhere => "any run",
            Scope::MultiHost => "multi-host runs (--cluster hosts:FILE, join:HOST:PORT or env)",
            Scope::MultiProcess => {
                "multi-process runs (--cluster processes, hosts:FILE, join:HOST:PORT or env)"
            }
            Scope::Sim => "simulated clusters (--cluster sim:N)",
            Scope::LabeledRows => "models trained on labeled rows",
            Scope::Ratings => "models trained on ratings",
        }
    }
}

/// The value of a flag.
pub(super) trait FlagValue: Sized {
    fn is_given(&self) -> bool;
    /// Returns whether the flag was given an empty value.
    fn is_blank(&self) -> bool {
        false
    }
    /// Returns this value if it was given, and `fallback` otherwise.
    fn or_fallback(self, fallback: Self) -> Self {
        if self.is_given() { self } else { fallback }
    }
}

impl FlagValue for bool {
    fn is_given(&self) -> bool {
        *self
    }
}

/// A single value parsed from one argument.
pub(super) trait Scalar {
    fn is_empty(&self) -> bool {
        false
    }
}

impl Scalar for usize {}
impl Scalar for u64 {}
impl Scalar for f64 {}

impl Scalar for String {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }
}

impl Scalar for PathBuf {
    fn is_empty(&self) -> bool {
        self.as_os_str().is_empty()
    }
}

impl<T: Scalar> FlagValue for Option<T> {
    fn is_given(&self) -> bool {
        self.is_some()
    }
    fn is_blank(&self) -> bool {
        self.as_ref().is_some_and(Scalar::is_empty)
    }
}

impl FlagValue for Vec<String> {
    fn is_given(&self) -> bool {
        !self.is_empty()
    }
    fn is_blank(&self) -> bool {
        self.iter().any(String::is_empty)
    }
}

/// The metadata needed to validate a flag.
pub(super) struct Flag {
    pub(super) key: &'static str,
    pub(super) is_given: bool,
    pub(super) is_blank: bool,
    pub(super) scope: Scope,
    pub(super) expected: &'static str,
}

impl Flag {
    pub(super) fn name(&self) -> String {
        format!("--{}", self.key.replace('_', "-"))
    }
}
