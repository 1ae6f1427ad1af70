//! Successive halving: the best third of the candidates advances to the next round, which has more epochs.

use super::space::Candidate;
use super::trials::Trials;
use dunlin::Result;
use dunlin::model::Model;

/// The factor by which each round reduces the number of candidates.
const REDUCTION: usize = 3;

/// Returns the maximum number of epochs in each round. The last is `epochs`.
pub(super) fn rounds(model: &Model, epochs: usize) -> Vec<usize> {
    let mut rounds = match model.name {
        // These solvers usually converge long before their epoch limit.
        "logistic" | "softmax" | "svm" | "ds-softmax" => vec![10],
        // In the first epochs, factorizations with too weak a penalty are ahead.
        "mf" | "implicit" => vec![epochs.div_ceil(REDUCTION)],
        // Cross-validation has no model until it is complete.
        "lasso" => Vec::new(),
        _ => vec![epochs.div_ceil(REDUCTION * REDUCTION), epochs.div_ceil(REDUCTION)],
    };
    // Alternating solvers need two epochs to update every parameter.
    rounds.retain(|round| (2..epochs).contains(round));
    rounds.push(epochs);
    rounds
}

/// Runs the `rounds`, and returns the index of the best candidate.
pub(super) fn search(trials: &mut Trials, candidates: &[Candidate], rounds: &[usize]) -> Result<usize> {
    let mut ranking: Vec<usize> = (0..candidates.len()).collect();
    for (round, epochs) in rounds.iter().copied().enumerate() {
        let kept = if round == 0 { ranking.len() } else { ranking.len().div_ceil(REDUCTION).max(2) };
        // The default settings always advance, so that the winner has beaten them. So does a converged candidate: it
        // costs nothing, and those ahead of it may still overfit.
        let (advancing, mut eliminated): (Vec<usize>, Vec<usize>) = ranking.iter().partition(|index| {
            ranking[..kept.min(ranking.len())].contains(index)
                || candidates[**index].values.is_empty()
                || trials.has_converged(**index)
        });
        ranking = advancing;
        trials.run_round(&ranking, epochs)?;
        let is_scored = |index: &usize| trials.loss(*index).is_some_and(f64::is_finite);
        eliminated.retain(is_scored);
        // The leaders may all diverge when they train for longer.
        if !ranking.iter().any(is_scored) && !eliminated.is_empty() {
            ranking = eliminated;
            trials.run_round(&ranking, epochs)?;
        }
        trials.rank(&mut ranking);
    }
    Ok(ranking[0])
}
