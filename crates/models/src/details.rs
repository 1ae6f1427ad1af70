//! Constructors for the descriptions of settings, tables and metrics that each model lists in its
//! `details.rs`. Tests check these lists against what the model actually has.
//!
//! A metric's description must contain "higher is better" if and only if that is true, because
//! [`MetricNote::higher_is_better`] looks for it.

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
