//! Chooses the solver of a linear classifier. `auto` uses preconditioned L-BFGS (`plbfgs`) except where
//! another solver reaches the optimum faster or with much less memory. The alternatives are quasi-Newton
//! (`newton`), dual coordinate ascent (`dual`) and preconditioned conjugate gradients on sharded weights
//! (`pcg`).

use super::pcg::Pcg;
use super::plbfgs::{Loss, Objective, Plbfgs};
use super::preconditioned::Preconditioned;
use super::settings::{ExtendedConfig, ExtraSolver, Standardize};
use super::standardization::{MAX_SPARSE_NUMERIC_FEATURES, ShortTextRule, is_unit_norm};
use super::{Bias, quasi_newton};
use dunlin::algorithm::{StrategyKind, TrainingContext};
use dunlin::data::{ReadOptions, ScaleSensitivity};
use dunlin::{Error, Result, Shape};

/// The largest value of lanes × curvature of the loss × C ‖x‖² for which dual ascent needs only a few passes.
/// The number of passes is proportional to that product.
const MAX_DUAL_CONDITION: f64 = 6.0;
/// Above this number of weights, the working memory of `plbfgs` for many classes exceeds 1.4 GB.
const MAX_MULTICLASS_WEIGHTS: usize = 1 << 23;
/// Above this value of C ‖x‖², solvers without a preconditioner end far from the optimum.
const MAX_FIRST_ORDER_CONDITION: f64 = 1e4;
/// Sparse rows with more nonzeros than this are assumed to be images rather than tabular data.
const MAX_TABULAR_NONZEROS: usize = 128;
/// Sparse rows of unit norm with fewer nonzeros than this may be one indicator and some very small numbers.
const MIN_WORDS_PER_ROW: usize = 8;

/// The minimum number of features for the sharded solver `pcg`. With fewer, the vectors of `plbfgs` are cheap
/// to replicate, and its dense block covers more of the features.
const MIN_SHARDED_FEATURES: usize = 1 << 15;
/// The same minimum for `softmax` and `svm` on a well-conditioned problem with few rows per feature, where `pcg` is several
/// times as fast. With more rows, it needs much more memory than `plbfgs`, and with a weak penalty more epochs.
const MIN_SHARDED_FEATURES_IF_WIDE: usize = 1 << 11;
/// The maximum mean number of nonzeros per row for the sharded solver `pcg`. Longer rows can have more
/// correlated features than its dense block holds.
const MAX_SHARDED_NONZEROS: usize = 256;

/// With several outputs, the sharded solver `pcg` needs more memory than `plbfgs` if a lane has more rows per feature.
const MAX_SHARDED_ROWS_PER_FEATURE: usize = 8;

/// Up to this number of weights, the working memory of `pcg` for `ds-softmax` is at most 40 MB.
const MAX_SMALL_MODEL_WEIGHTS: usize = 1 << 21;

/// The limit on a lane's dual variables in the warm start of `ds-softmax`, which take two bytes each.
const MAX_WARM_START_DUALS: usize = 1 << 29;

/// The maximum number of features for `block-pcg`, at which a class's block of the Hessian takes 17 MB.
pub(crate) const MAX_CORRELATED_FEATURES: usize = 2048;
/// Up to this value of classes × features², the blocks of `block-pcg` take 1 MB, and cost little for any number of rows.
const MAX_SMALL_BLOCK_ENTRIES: usize = 1 << 18;
/// The same limit for features that may be scaled. That often weakens the penalty, so that `pcg` would not converge.
const MAX_SCALED_BLOCK_ENTRIES: usize = 1 << 23;
/// With fewer rows per lane and feature, sending those blocks at 1 Gbit/s takes much longer than a pass over the rows.
const MIN_LANE_ROWS_PER_FEATURE: usize = 64;

/// What to do if the features are too large for `ds-softmax` on several lanes.
pub(crate) const STANDARDIZE_ADVICE: &str = "add --set standardise=true, train `softmax` instead";

/// Returns the mean of C ‖x‖² over the rows, which estimates the condition number of the problem.
fn condition_estimate(c: f64, shape: &Shape) -> f64 {
    c * shape.mean_weight() * shape.mean_square
}

/// Returns whether the rows are sparse and their mean squared norm is at most 1, as for TF-IDF vectors.
///
/// A table with one categorical column and small numbers nearly fits that description, but its rows are short, or slightly
/// longer than 1. Earlier versions of the rules took it for text, and so did not standardize it.
fn is_normalized_text(shape: &Shape, rules_version: u8) -> bool {
    let nonzeros_per_row = shape.entries / shape.rows.max(1);
    let (min_nonzeros, max_mean_square) =
        if rules_version >= 8 { (MIN_WORDS_PER_ROW, 1.00001) } else { (0, 1.001) };
    shape.mean_square <= max_mean_square
        && nonzeros_per_row >= min_nonzeros
        && 8 * nonzeros_per_row < shape.columns
}

/// Returns whether the rows are like TF-IDF vectors with few features. Only versions 7 and 8 of the rules use this guess,
/// which some tables also fit.
fn has_small_vocabulary(shape: &Shape) -> bool {
    let nonzeros_per_row = shape.entries / shape.rows.max(1);
    shape.columns <= MAX_SPARSE_NUMERIC_FEATURES
        && (MIN_WORDS_PER_ROW..shape.columns / 2).contains(&nonzeros_per_row)
        && is_unit_norm(shape.mean_square)
}

/// Returns whether `auto` may standardize the data on a single lane. Only the statistics of the features can confirm it.
fn may_be_unscaled_table(objective: &Objective, shape: &Shape) -> bool {
    // Indicators and features that are already standardized have a mean square of 1.
    let has_unit_values = (shape.mean_square - shape.entries as f64 / shape.rows.max(1) as f64).abs() < 1e-4;
    let single_lane = TrainingContext::single_lane(StrategyKind::AllReduce, shape);
    !has_unit_values
        && !has_better_solver(&Objective { standardize: Standardize::Auto, ..*objective }, &single_lane)
}

impl<C> ExtendedConfig<C> {
    /// Returns the objective with an L2 penalty. An explicit `c` or `bias` turns automatic standardization
    /// off.
    pub(crate) fn objective(
        &self,
        model: &'static str,
        loss: Loss,
        c: f64,
        bias: Bias,
        shape: &Shape,
    ) -> Objective {
        let standardize = match self.effective_standardize(bias) {
            Standardize::Auto if matches!(self.rules_version, 7 | 8) && has_small_vocabulary(shape) => {
                Standardize::Never
            }
            choice => choice,
        };
        let is_text = is_normalized_text(shape, self.rules_version);
        let has_unit_rows = is_unit_norm(shape.mean_square);
        let short_text_rule = match self.rules_version {
            9.. => ShortTextRule::NumericNorm { has_unit_rows },
            8 if has_unit_rows => ShortTextRule::NumericEntries(shape.entries as f64 / shape.rows as f64),
            _ => ShortTextRule::None,
        };
        Objective { model, loss, c, is_l1: false, bias, standardize, is_text, short_text_rule }
    }

    fn effective_standardize(&self, bias: Bias) -> Standardize {
        match self.standardize {
            Standardize::Auto if self.is_legacy() || !self.is_c_auto || bias != Bias::Auto => {
                Standardize::Never
            }
            choice => choice,
        }
    }

    /// Turns off the reader's warning about features in small units if they will be standardized.
    pub(crate) fn disable_scale_warning(&self, is_solver_auto: bool, bias: Bias, options: &mut ReadOptions) {
        if is_solver_auto && self.effective_standardize(bias) != Standardize::Never {
            options.units = ScaleSensitivity::NoMatter;
        }
    }

    /// Returns the sharded solver `pcg` or else `plbfgs`, or neither to let the model choose among its other solvers.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if `pcg` is requested where it cannot run, and the errors of
    /// [`ExtendedConfig::select_plbfgs`].
    pub(crate) fn select_preconditioned(
        &self,
        objective: Objective,
        tolerance: f64,
        is_solver_auto: bool,
        context: &TrainingContext,
    ) -> Result<Option<Preconditioned>> {
        let unmet_requirement = match context.strategy {
            _ if objective.is_l1 => Some("penalty=l2"),
            _ if objective.loss == Loss::Hinge => Some("loss=squared_hinge"),
            StrategyKind::AllReduce | StrategyKind::Bsp => None,
            _ => Some("--strategy allreduce or bsp"),
        };
        let is_sharded = match (self.extra_solver, unmet_requirement) {
            (Some(ExtraSolver::Pcg), Some(requirement)) => {
                let model = objective.model;
                return Err(Error::Usage(format!(
                    "{model}: solver=pcg needs {requirement}; use solver=auto otherwise"
                )));
            }
            (None, None) => is_solver_auto && self.prefers_sharded_pcg(&objective, context),
            (solver, _) => solver == Some(ExtraSolver::Pcg),
        };
        match is_sharded {
            true => Ok(Some(Preconditioned::Pcg(Pcg::new(objective, tolerance, context.shape)))),
            false => Ok(self.select_plbfgs(objective, is_solver_auto, context)?.map(Preconditioned::Plbfgs)),
        }
    }

    /// Returns whether `auto` uses the sharded solver `pcg`, which it prefers to `plbfgs` for many features and short rows.
    fn prefers_sharded_pcg(&self, objective: &Objective, context: &TrainingContext) -> bool {
        let (shape, lanes) = (context.shape, context.lanes);
        let nonzeros_per_row = shape.entries / shape.rows.max(1);
        let is_wide_and_well_conditioned = self.rules_version >= 10
            && objective.loss != Loss::Logistic
            && shape.rows <= MAX_SHARDED_ROWS_PER_FEATURE * shape.columns
            && condition_estimate(objective.c, shape) <= MAX_FIRST_ORDER_CONDITION;
        let min_features =
            if is_wide_and_well_conditioned { MIN_SHARDED_FEATURES_IF_WIDE } else { MIN_SHARDED_FEATURES };
        if shape.columns < min_features
            || nonzeros_per_row > MAX_SHARDED_NONZEROS
            || nonzeros_per_row >= shape.rows
        {
            return false;
        }
        if objective.loss == Loss::Logistic {
            return self.rules_version >= 3 && (lanes > 1 || !has_better_solver(objective, context));
        }
        let (_, outputs) = objective.dimensions(shape);
        let saves_memory = outputs == 1 || shape.rows / lanes <= MAX_SHARDED_ROWS_PER_FEATURE * shape.columns;
        self.rules_version >= 5 && saves_memory && !has_better_solver(objective, context)
    }

    /// Returns whether `auto` uses `pcg` for `ds-softmax`. Its working memory is five values per weight, and
    /// that of dual ascent is one per row and class. Large models use dual ascent if that needs less memory.
    pub(crate) fn prefers_rotating_pcg(&self, objective: &Objective, context: &TrainingContext) -> bool {
        let (inputs, outputs) = objective.dimensions(context.shape);
        let has_acceptable_memory =
            inputs.saturating_mul(outputs) <= MAX_SMALL_MODEL_WEIGHTS || 5 * inputs <= context.shape.rows;
        self.rules_version >= 3 && context.lanes > 1 && has_acceptable_memory
    }

    /// Returns whether the `pcg` of `ds-softmax` may scale or center the features. It scales them wherever a single lane
    /// would, and centers them to approximate the unpenalized intercept of a single lane.
    pub(crate) fn may_standardize_rotating_pcg(
        &self,
        objective: &Objective,
        context: &TrainingContext,
    ) -> bool {
        let may_be_tabular = self.rules_version >= 7 && may_be_unscaled_table(objective, context.shape);
        match objective.standardize {
            Standardize::Always => true,
            Standardize::Auto => may_be_tabular,
            Standardize::Never => {
                may_be_tabular
                    && objective.bias == Bias::Auto
                    && (self.extra_solver.is_some() || self.prefers_rotating_pcg(objective, context))
            }
        }
    }

    /// Returns whether `auto` starts the `pcg` of `ds-softmax` with dual ascent. It does so if the features
    /// are small enough that a single lane would use dual ascent.
    pub(crate) fn prefers_warm_start(&self, objective: &Objective, context: &TrainingContext) -> bool {
        let duals_per_lane =
            context.shape.rows.div_ceil(context.lanes).saturating_mul(context.shape.classes.len());
        self.rules_version >= 4
            && 0.25 * condition_estimate(objective.c, context.shape) <= MAX_DUAL_CONDITION
            && duals_per_lane <= MAX_WARM_START_DUALS
    }

    /// Returns whether `auto` uses the preconditioner of `block-pcg`. It does so for dense rows, if there are
    /// enough of them to outweigh the arithmetic, the memory and the traffic of its blocks.
    pub(crate) fn prefers_block_pcg(&self, objective: &Objective, context: &TrainingContext) -> bool {
        let may_scale = objective.standardize != Standardize::Never
            && self.may_standardize_rotating_pcg(objective, context);
        let max_entries = if may_scale { MAX_SCALED_BLOCK_ENTRIES } else { MAX_SMALL_BLOCK_ENTRIES };
        let (&Shape { rows, columns, entries, .. }, classes) = (context.shape, context.shape.classes.len());
        let min_rows_per_feature = (2 * columns).max(classes).max(MIN_LANE_ROWS_PER_FEATURE * context.lanes);
        self.rules_version >= 6
            && columns <= MAX_CORRELATED_FEATURES
            && 4 * entries >= rows * columns
            && (classes * columns * columns <= max_entries || rows >= min_rows_per_feature * columns)
    }

    /// Returns `plbfgs` if it is requested or is the best choice, and `None` to let the model choose among
    /// its other solvers.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the settings need `plbfgs` where it cannot run, or if `auto` has no solver
    /// that would converge.
    pub(crate) fn select_plbfgs(
        &self,
        objective: Objective,
        is_solver_auto: bool,
        context: &TrainingContext,
    ) -> Result<Option<Plbfgs>> {
        let usage_error = |text: String| Err(Error::Usage(format!("{}: {text}", objective.model)));
        let is_required =
            self.extra_solver == Some(ExtraSolver::Plbfgs) || self.standardize == Standardize::Always;
        if is_required && !is_solver_auto {
            return usage_error("standardise=true needs solver=plbfgs or solver=auto".into());
        }
        if !is_required && (self.is_legacy() || !is_solver_auto) {
            return Ok(None);
        }
        let (run_description, fix, fallback) = match context.strategy {
            StrategyKind::Rotation if context.lanes > 1 => {
                let solver = if self.prefers_block_pcg(&objective, context) { "block-pcg" } else { "pcg" };
                let fix = if is_required {
                    "train `softmax` instead, or use --lanes 1"
                } else {
                    STANDARDIZE_ADVICE
                };
                (format!("on {} lanes", context.lanes), fix, solver)
            }
            StrategyKind::AllReduce | StrategyKind::Bsp | StrategyKind::Rotation => {
                let is_chosen = is_required || !has_better_solver(&objective, context);
                return Ok(is_chosen.then(|| Plbfgs::new(objective, context.shape)));
            }
            // Coordinate descent converges whatever the units of the features are.
            StrategyKind::Scheduled if !is_required => return Ok(None),
            other => (format!("under --strategy {}", other.name()), "use --strategy allreduce", "proximal"),
        };
        if is_required {
            let setting = if self.extra_solver.is_some() { "solver=plbfgs" } else { "standardise=true" };
            return usage_error(format!("{setting} is not supported {run_description}; {fix}"));
        }
        check_condition(
            &objective,
            condition_estimate(objective.c, context.shape),
            (&run_description, fix, fallback),
        )?;
        Ok(None)
    }
}

/// Rejects a problem whose `condition_estimate` is too large for the `fallback` solver.
pub(crate) fn check_condition(
    objective: &Objective,
    condition_estimate: f64,
    (run_description, fix, fallback): (&str, &str, &str),
) -> Result<()> {
    if condition_estimate > MAX_FIRST_ORDER_CONDITION {
        return Err(Error::Usage(format!(
            "{}: the features are too large to converge {run_description}: c times the mean squared row norm is \
             {condition_estimate:.1e}, and the limit is {MAX_FIRST_ORDER_CONDITION}; {fix}, or scale the features down \
             (solver={fallback} skips this check)",
            objective.model
        )));
    }
    Ok(())
}

/// Returns whether the model's built-in choice between `newton` and `dual` is preferable to `plbfgs`.
fn has_better_solver(objective: &Objective, context: &TrainingContext) -> bool {
    let (shape, Objective { loss, c, bias, .. }) = (context.shape, *objective);
    let (inputs, outputs) = objective.dimensions(shape);
    let nonzeros_per_row = shape.entries / shape.rows.max(1);
    let may_standardize = objective.standardize != Standardize::Never;
    if loss == Loss::Logistic && !bias.may_be_unpenalized() {
        // Newton's method without a free intercept handles a limited number of nonzero weights.
        let has_few_weights = match objective.is_l1 {
            true => inputs.min(shape.rows) <= quasi_newton::MAX_ROWS_FOR_CHEAP_HESSIAN,
            false => inputs <= quasi_newton::MAX_ROWS_FOR_CHEAP_HESSIAN.min(shape.rows),
        };
        if has_few_weights && context.strategy == StrategyKind::AllReduce {
            return true;
        }
    } else if loss != Loss::Hinge && !objective.is_l1 && quasi_newton::is_suitable(inputs, outputs, c, shape)
    {
        let is_image = nonzeros_per_row > MAX_TABULAR_NONZEROS
            && 2 * nonzeros_per_row < inputs
            && inputs > quasi_newton::MAX_ROWS_FOR_CHEAP_HESSIAN;
        return !may_standardize || is_image;
    }
    // Dual ascent supports neither the L1 penalty nor an unpenalized intercept.
    if objective.is_l1 || bias == Bias::Free || (bias == Bias::Auto && loss == Loss::Logistic) {
        return false;
    }
    if outputs > 2 && inputs.saturating_mul(outputs) > MAX_MULTICLASS_WEIGHTS {
        return condition_estimate(c, shape) <= MAX_FIRST_ORDER_CONDITION;
    }
    let curvature = if matches!(loss, Loss::Logistic | Loss::Softmax) { 0.25 } else { 2.0 };
    context.lanes as f64 * curvature * condition_estimate(c, shape) <= MAX_DUAL_CONDITION
        && (!may_standardize || objective.is_text)
}
