//! What rows in memory are told apart by, and what each counts.

use crate::data::labelled::{Labels as Positions, Targets, number_classes, shift_targets};
use crate::data::{Contents, Data, ReadOptions, UNKNOWN};
use crate::{Error, Result};
use std::borrow::Cow;
use std::ops::Range;

/// The labels of rows in memory.
#[derive(Clone, Copy, Debug, Default)]
pub enum Labels<'a> {
    /// None: for rows that are to be predicted, and for models that look at none.
    #[default]
    None,
    /// A whole number for each row: equal ones are one class.
    Classes(&'a [i64]),
    /// A number for each row, to be learned as such.
    Targets(&'a [f64]),
}

/// Labels of rows in memory, and what each row counts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Weighted<'a> {
    labels: Labels<'a>,
    weights: Option<&'a [f64]>,
}

impl<'a> Labels<'a> {
    /// With a weight for each row, a finite number from 0 on: one of weight w counts like w rows. Training rows of weight 0 are left out.
    ///
    /// # Examples
    /// ```
    /// use dunlin::data::{Data, Labels, ReadOptions};
    /// let labels = Labels::Classes(&[7, 9, 7]).weighted(&[1.0, 2.5, 0.0]);
    /// let data = Data::from_dense(&[0.5, 1.0, 1.5], 1, labels, &ReadOptions::default(), None)?;
    /// assert_eq!((data.shape.rows, data.shape.total_weight), (2, 3.5));
    /// # Ok::<(), dunlin::Error>(())
    /// ```
    pub fn weighted(self, weights: &'a [f64]) -> Weighted<'a> {
        Weighted { labels: self, weights: Some(weights) }
    }
}

impl<'a> From<Labels<'a>> for Weighted<'a> {
    fn from(labels: Labels<'a>) -> Weighted<'a> {
        Weighted { labels, weights: None }
    }
}

/// Labels and weights that were understood, of the rows that count.
pub(super) struct Marks {
    /// The rows that count, if some do not.
    counted: Option<Vec<usize>>,
    /// For each row, or empty.
    weights: Vec<f32>,
    /// For each row.
    classes: Vec<u32>,
    /// For each row, or empty.
    targets: Vec<f32>,
    /// The labels that occur, ascending.
    pub(super) labels: Vec<i64>,
    pub(super) range: Targets,
    /// The offset that was subtracted from the targets.
    pub(super) target_origin: f64,
}

impl Marks {
    /// Of `rows` rows.
    ///
    /// # Errors
    /// [`Error::Data`] if a model of these `options` cannot learn from them.
    pub(super) fn new(
        Weighted { labels, weights }: Weighted,
        rows: usize,
        options: &ReadOptions,
        like: Option<&Data>,
    ) -> Result<Marks> {
        let given = match labels {
            Labels::None => rows,
            Labels::Classes(classes) => classes.len(),
            Labels::Targets(targets) => targets.len(),
        };
        if given != rows {
            return Err(Error::Data(format!("{rows} rows, but {given} labels; there must be one a row")));
        }
        let (weights, counted) = weights.map_or(Ok(Default::default()), |all| weighed(all, rows, like))?;
        let count = counted.as_ref().map_or(rows, Vec::len);
        let none = if options.wants_classes() { UNKNOWN } else { 0 };
        let unmarked = Marks {
            counted,
            weights,
            classes: vec![none; count],
            targets: Vec::new(),
            labels: Vec::new(),
            range: Targets::default(),
            target_origin: 0.0,
        };
        match labels {
            Labels::None if like.is_none() && (options.wants_classes() || options.targets) => {
                Err(Error::Data("there are no labels to learn from".into()))
            }
            Labels::None => Ok(unmarked),
            Labels::Targets(_) if options.wants_classes() => Err(Error::Data(
                "these labels are targets; wanted here are classes, which are whole numbers (for regression, use lasso, or mlp with \
                 the setting task=regression)".into(),
            )),
            Labels::Targets(targets) => unmarked.with_targets(targets, options, like),
            Labels::Classes(classes) if options.targets => {
                let targets: Vec<f64> = classes.iter().map(|label| *label as f64).collect();
                unmarked.with_targets(&targets, options, like)
            }
            Labels::Classes(classes) => {
                let classes = unmarked.of(classes);
                let mut positions = Positions::default();
                let marks: Vec<u32> = classes.iter().map(|label| positions.position(*label)).collect();
                let (labels, numbers) = number_classes(&positions.values, like);
                if let (true, None, [only]) = (options.wants_classes(), like, labels.as_slice()) {
                    return Err(Error::Data(format!(
                        "all {count} rows have the label {only}; there must be at least two classes to tell apart"
                    )));
                }
                let classes: Vec<u32> = marks.into_iter().map(|mark| numbers[mark as usize]).collect();
                let mut weights = unmarked.weights.clone();
                if like.is_none() {
                    let names: Vec<String> = labels.iter().map(i64::to_string).collect();
                    options.class_weight.weigh(&mut weights, &classes, &names)?;
                }
                Ok(Marks { weights, classes, labels, ..unmarked })
            }
        }
    }

    /// Validates and stores the regression targets, which include those of rows with weight zero.
    fn with_targets(self, targets: &[f64], options: &ReadOptions, like: Option<&Data>) -> Result<Marks> {
        if let Some(row) = targets.iter().position(|target| !(*target as f32).is_finite()) {
            return Err(Error::Data(format!(
                "row {row}: target {}; finite numbers that single precision can hold are wanted",
                targets[row]
            )));
        }
        let (target_origin, targets) = shift_targets(&self.of(targets), options, like);
        Ok(Marks { range: Targets::of(&targets), targets, target_origin, ..self })
    }

    /// The rows that count, if some do not.
    pub(super) fn counted(&self) -> Option<&[usize]> {
        self.counted.as_deref()
    }

    /// Where row `row` of those that count is among all.
    pub(super) fn place(&self, row: usize) -> usize {
        self.counted.as_ref().map_or(row, |counted| counted[row])
    }

    /// What there is of the rows that count, of `all` rows.
    fn of<'a, T: Copy>(&self, all: &'a [T]) -> Cow<'a, [T]> {
        self.counted
            .as_ref()
            .map_or(Cow::Borrowed(all), |counted| counted.iter().map(|row| all[*row]).collect())
    }

    /// 0 if all rows count alike.
    pub(super) fn total_weight(&self) -> f64 {
        self.weights.iter().map(|weight| f64::from(*weight)).sum()
    }

    /// Gives the rows of a block their labels and weights.
    pub(super) fn put(&self, contents: &mut Contents, rows: Range<usize>) {
        let (classes, targets, weights) = match contents {
            Contents::Dense(rows) => (&mut rows.classes, &mut rows.targets, &mut rows.weights),
            Contents::Sparse(rows) => (&mut rows.classes, &mut rows.targets, &mut rows.weights),
            _ => return,
        };
        *weights = self.weights.get(rows.clone()).unwrap_or_default().to_vec();
        *classes = self.classes[rows.clone()].to_vec();
        *targets = self.targets.get(rows).unwrap_or_default().to_vec();
    }
}

/// Weights in single precision, and the rows that count, if some training rows do not.
fn weighed(weights: &[f64], rows: usize, like: Option<&Data>) -> Result<(Vec<f32>, Option<Vec<usize>>)> {
    if weights.len() != rows {
        let given = weights.len();
        return Err(Error::Data(format!("{rows} rows, but {given} weights; there must be one a row")));
    }
    let narrow: Vec<f32> = weights.iter().map(|weight| *weight as f32).collect();
    if let Some(row) = narrow.iter().position(|weight| !weight.is_finite() || *weight < 0.0) {
        let weight = weights[row];
        return Err(Error::Data(format!("row {row}: weight {weight}; finite numbers from 0 on are wanted")));
    }
    if like.is_some() || !narrow.contains(&0.0) {
        return Ok((narrow, None));
    }
    let counted: Vec<usize> = (0..rows).filter(|row| narrow[*row] > 0.0).collect();
    match counted.is_empty() {
        true => Err(Error::Data(format!("all {rows} rows have the weight 0; some must have more"))),
        false => Ok((counted.iter().map(|row| narrow[*row]).collect(), Some(counted))),
    }
}
