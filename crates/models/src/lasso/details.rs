//! The descriptions of the `lasso` model's settings, tables and metrics that are shown to users.

use crate::details::{metric, setting, table, test_metric};
use dunlin::algorithm::StrategyKind;
use dunlin::algorithm::metadata::{ModelInfo, Predicted};
use dunlin::data::Kind;

pub(super) const ABOUT: ModelInfo = ModelInfo {
    takes_weights: true,
    blocks_per_lane: Some(1),
    epochs: 1000,
    diverged_advice: "scale the features down",
    settings: &[
        setting(
            "lambda",
            "0 or more, or null",
            "strength λ of the penalty; 0 is least squares. Without lambda and lambda_fraction, 5-fold cross-validation chooses it",
        ),
        setting(
            "lambda_fraction",
            "above 0 to 1, or null",
            "unless lambda is set: λ as a fraction of the smallest λ at which all coefficients are zero",
        ),
        setting(
            "path",
            "1 to 10000",
            "number of λs, decreasing geometrically from the smallest at which all coefficients are zero",
        ),
        setting("l1_ratio", "0 to 1", "fraction of the penalty on |w|, the rest being on ½ w²: 1 is lasso, 0 is ridge"),
        setting(
            "standardise",
            "auto, true, false or numeric",
            "whether the penalty applies to columns scaled to unit variance; numeric leaves 0/1 columns unscaled. auto means false if you set the penalty; otherwise cross-validation chooses between true and numeric",
        ),
        setting("intercept", "true or false", "whether there is an intercept, which has no penalty"),
        setting("positive", "true or false", "whether the coefficients are constrained to be nonnegative"),
        setting("shift_target", "true or false", "whether large targets, such as Unix times, are read relative to an origin to preserve their precision")
            .before("false"),
        setting("tolerance", "1e-12 to 1", "relative duality gap to stop at"),
        setting(
            "solver",
            "auto, cg, workingset or proximal",
            "conjugate gradients, coordinate descent and Newton steps on a working set, or proximal \
             gradient. auto uses cg for cross-validation, ridge, least squares, positive=true and \
             several blocks per lane; in other cases it uses proximal with --strategy bsp, ssp, essp or asp, and workingset with \
             the other strategies",
        ),
        setting(
            "screening",
            "gap-safe or off",
            "whether to skip columns once the duality gap proves that their coefficient is zero",
        ),
        setting(
            "cut",
            "auto, rows or columns",
            "how the data is partitioned among lanes; columns needs solver=workingset and the strategy \
             allreduce or scheduled. auto partitions by columns if the strategy is allreduce and there are more columns than rows, and otherwise by rows",
        ),
        setting("sparse_by_rows", "true or false", "whether cut=auto uses rows for wide data too, if it has at least 10,000 rows with fewer than 128 values on average")
            .before("false"),
        setting("shard_features", "true or false", "whether solver=cg divides its state among the lanes, if the data is sparse and has at least 10,000 columns")
            .before("false"),
    ],
    tables: &[
        table("coefficients", "columns x 1", "coefficients of the unscaled columns"),
        table("intercept", "1 x 1", "added to every prediction"),
        table("path", "λs x 4", "λ, nonzero coefficients, objective, relative gap"),
        table(
            "squares",
            "columns x 3",
            "per column: sum, sum of squares and dot product with the targets, plus the number of \
             stored values with --strategy scheduled and cut=columns; working memory, not saved",
        ),
        table("lasso_state", "1 x 7 or 8", "solver state; working memory"),
        table(
            "correlations",
            "columns x 1",
            "correlations with the residual, summed over lanes; with cut=columns, the indices of the \
             new columns and each lane's largest correlation; working memory",
        ),
        table(
            "products",
            "up to 64 x 2048",
            "new rows of the Gram matrix; with solver=proximal, the power iteration's vectors (columns \
             x 4); with cut=columns, the new columns (128 x rows); with solver=cg, matrix products \
             summed over lanes; working memory",
        ),
        table(
            "residual",
            "(rows + 2) x 1",
            "with --strategy scheduled and cut=columns: the residual of each row, an offset common to \
             all rows and the sum of the residuals; working memory",
        ),
        table("grams", "(fits x (columns + 2)) x (columns + 2)", "solver=cg with up to 512 columns: the Gram matrix of each fit; working memory"),
        table("search", "1 x up to about (25 x columns)", "solver=cg: the state of all fits; working memory"),
    ],
    metrics: &[
        metric(
            "train_objective",
            "mean of ½ error² + λ (l1_ratio Σ|w| + (1 − l1_ratio)/2 Σw²) at the current λ; lower is \
             better",
        ),
        metric(
            "relative_gap",
            "(objective − a proven lower bound) / objective; for a path, 1 until it is complete and \
             then its maximum. The run stops at tolerance. solver=cg reports the relative gradient if \
             that is smaller or there is no L1 penalty",
        ),
        metric("nonzeros", "number of nonzero coefficients"),
        metric("train_rmse", "root mean squared error on the training rows, in the unit of the target"),
        metric("lambda", "without an explicit penalty: the λ that cross-validation chose"),
        metric("cv_rmse", "without an explicit penalty: the RMSE on the held-out folds at that λ"),
        test_metric("test_rmse", "train_rmse on test rows"),
    ],
    predicts: "one number: the target",
    predicted: Predicted::Named(&["target"]),
    example: "dunlin train lasso --train 'synth:lasso?n=500&columns=200' --test 'synth:lasso?n=500&columns=200&part=test'",
    ..ModelInfo::new(
        "lasso",
        "linear regression: lasso, elastic net, ridge and least squares",
        Kind::Labelled,
        &[
        StrategyKind::AllReduce,
        StrategyKind::Scheduled,
        StrategyKind::Bsp,
        StrategyKind::Ssp,
        StrategyKind::Essp,
        StrategyKind::Asp,
    ],
    )
};
