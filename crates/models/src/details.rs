//! What the models tell about themselves, each in its `details.rs`, is written with these. Tests compare every list with what the
//! model really has.

use dunlin::algorithm::metadata::{MetricNote, Setting, TableNote};

pub(crate) const fn setting(name: &'static str, range: &'static str, meaning: &'static str) -> Setting {
    Setting { name, range, meaning, before: None, hint: None }
}

pub(crate) const fn table(name: &'static str, shape: &'static str, meaning: &'static str) -> TableNote {
    TableNote { name, shape, meaning }
}

pub(crate) const fn metric(name: &'static str, meaning: &'static str) -> MetricNote {
    MetricNote { name, meaning, needs_test: false }
}

pub(crate) const fn test_metric(name: &'static str, meaning: &'static str) -> MetricNote {
    MetricNote { name, meaning, needs_test: true }
}
