//! Warm starts, in which a run starts from the parameters of a trained model, its *parent*.
//!
//! A model opts in through [`Settings::prepare_warm_start`](super::Settings::prepare_warm_start) and
//! [`Algorithm::warm_start`](super::Algorithm::warm_start). The engine first extends the training data with the
//! users, columns and classes that only the parent has, so every parameter of the parent has a place in the new model.

use crate::Error;
use crate::data::{Shape, UNKNOWN};
use crate::table::{Axis, Params, Storage, TableSpec};
use std::ops::Range;
use std::sync::Arc;

/// The effect of training on the users, columns and classes that the parent has but the new data lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Absent {
    /// Their parameters do not change.
    Unchanged,
    /// Their parameters move toward a fit of the new data alone. The run warns about them.
    Weakened,
    /// The solver needs the earlier data too, so data that lacks any of them is rejected.
    Rejected,
}

/// The conditions under which a model can start from a parent.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WarmStartRules {
    /// The effect of training on what the new data lacks.
    pub absent: Absent,
    /// The names of the settings that must equal those of the parent.
    pub fixed_settings: &'static [&'static str],
    /// Pairs of a setting and an optional one that takes precedence over it. A run that sets the first does not inherit
    /// the second.
    pub alternatives: &'static [[&'static str; 2]],
    /// The default number of epochs, if it differs from that of a run without a parent.
    pub epochs: Option<usize>,
    /// For a model that reconstructs its rows: the weight of the squared error in `test_objective`. Otherwise 0.
    pub reconstruction_weight: f64,
}

impl WarmStartRules {
    /// Creates the rules.
    pub fn new(absent: Absent, fixed_settings: &'static [&'static str]) -> WarmStartRules {
        WarmStartRules { absent, fixed_settings, alternatives: &[], epochs: None, reconstruction_weight: 0.0 }
    }

    /// Sets [`WarmStartRules::reconstruction_weight`].
    pub fn with_reconstruction_weight(self, reconstruction_weight: f64) -> WarmStartRules {
        WarmStartRules { reconstruction_weight, ..self }
    }

    /// Sets [`WarmStartRules::alternatives`].
    pub fn with_alternatives(self, alternatives: &'static [[&'static str; 2]]) -> WarmStartRules {
        WarmStartRules { alternatives, ..self }
    }

    /// Sets the default number of epochs.
    pub fn with_epochs(self, epochs: usize) -> WarmStartRules {
        WarmStartRules { epochs: Some(epochs), ..self }
    }
}

/// The parent's parameters, and the correspondence between the indices of the new data and those of the parent.
#[derive(Debug)]
pub struct WarmStart {
    pub(crate) params: Params,
    pub(crate) shape: Shape,
    /// The parent's index of each user, or [`UNKNOWN`] for a new one. Empty unless the data are ratings.
    pub(crate) rows: Vec<u32>,
    /// The parent's index of each column, or [`UNKNOWN`].
    pub(crate) columns: Vec<u32>,
    /// The parent's index of each class, or [`UNKNOWN`]. Empty unless the model is a classifier.
    pub(crate) classes: Vec<u32>,
    pub(crate) shifts: Vec<(usize, f64)>,
    pub(crate) target_shift: f64,
}

/// Returns the error for a `model` that has no warm start.
pub(crate) fn unsupported(model: &str) -> Error {
    Error::Usage(format!(
        "--from: {model} cannot start from a trained model; train it from scratch on all the data"
    ))
}

fn known(indices: &[u32], index: usize) -> Option<usize> {
    indices.get(index).filter(|index| **index != UNKNOWN).map(|index| *index as usize)
}

impl WarmStart {
    /// Returns the parent's tables. Those that are not saved with a model are zero.
    pub fn params(&self) -> &Params {
        &self.params
    }

    /// Returns the shape of the parent's training data.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Returns the number of columns of the new model, which include the parent's.
    pub fn column_count(&self) -> usize {
        self.columns.len()
    }

    /// Returns the parent's index of a column (feature, item, word), or `None` if the column is new.
    pub fn column(&self, column: usize) -> Option<usize> {
        known(&self.columns, column)
    }

    /// Returns the parent's index of a class, or `None` if the class is new.
    pub fn class(&self, class: usize) -> Option<usize> {
        known(&self.classes, class)
    }

    /// Returns the columns whose [origin](crate::data::Names::origins) differs from the parent's, each with the
    /// amount to add to a value in the new data to get the value that the parent would read.
    pub fn shifts(&self) -> &[(usize, f64)] {
        &self.shifts
    }

    /// Returns the amount to add to a regression target in the new data to get the target that the parent would read.
    pub fn target_shift(&self) -> f64 {
        self.target_shift
    }

    /// Returns an initializer that copies the parent's rows of `table`, which has one row per user or per column. The
    /// rows of new users and columns keep their usual initial values.
    pub fn copy_rows(self: &Arc<Self>, table: usize) -> RowInitializer {
        let start = self.clone();
        let is_per_user = self.params.replicas[table].spec.axis == Axis::Example;
        RowInitializer::new(table, move |row, values| {
            let row = known(if is_per_user { &start.rows } else { &start.columns }, row);
            row.map(|row| values.copy_from_slice(start.params.table::<f32>(table).row(row))).is_some()
        })
    }
}

type FillRow = dyn Fn(usize, &mut [f32]) -> bool + Send + Sync;

/// A function that replaces the initial values in the rows of an `f32` table.
pub struct RowInitializer {
    table: usize,
    fill: Box<FillRow>,
}

impl std::fmt::Debug for RowInitializer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("RowInitializer").field("table", &self.table).finish_non_exhaustive()
    }
}

impl RowInitializer {
    /// Creates an initializer for `table`. `fill` receives the index of a row and its zeroed values. If it returns
    /// false, the row gets its usual initial values.
    pub fn new(
        table: usize,
        fill: impl Fn(usize, &mut [f32]) -> bool + Send + Sync + 'static,
    ) -> RowInitializer {
        RowInitializer { table, fill: Box::new(fill) }
    }

    pub(crate) fn table(&self) -> usize {
        self.table
    }

    /// Initializes `rows` of the table `spec` in the zeroed `values`, which start at the row `first`.
    ///
    /// # Panics
    /// Panics if the table does not hold `f32`, which is a bug in the model.
    pub(crate) fn initialize(
        &self,
        spec: &TableSpec,
        seed: u64,
        rows: Range<usize>,
        first: usize,
        values: &mut Storage,
    ) {
        let Storage::F32(values) = values else { panic!("table {} does not hold f32", spec.name) };
        let (values, stride) = (values.as_mut_slice(), spec.stride());
        for row in rows {
            let values = &mut values[(row - first) * stride..][..stride];
            if !(self.fill)(row, &mut values[..spec.width]) {
                let initial = spec.initial_values(self.table, seed, row..row + 1);
                bytemuck::cast_slice_mut(values).copy_from_slice(initial.bytes());
            }
        }
    }
}
