//! The flags of `eval` and `recommend` that select the items to exclude because a user has already interacted
//! with them.

use super::log_notes_on_rank_0;
use dunlin::data::Batches;
use dunlin::data::distributed::Group;
use dunlin::model::Predictor;
use dunlin::{Error, Result};
use dunlin_models::recommend::{original_batches, seen_batches, seen_by_new_users};
use std::collections::BTreeSet;
use std::path::Path;

/// Options that select the items to exclude.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SeenItemsArgs {
    /// Recommenders: known user-item interactions to exclude; repeat to combine several files into one dataset
    /// [default: the training data, at its original path]
    #[arg(long, value_name = "DATA")]
    pub(crate) seen: Vec<String>,
    /// Recommenders: do not exclude known interactions
    #[arg(long, conflicts_with = "seen")]
    include_seen: bool,
}

impl SeenItemsArgs {
    /// Reads the user-item pairs that evaluation excludes. The ranks of `group` divide them.
    pub(crate) fn read(&self, run: &Path, predictor: &Predictor, group: Group) -> Result<Batches> {
        self.read_or(run, predictor, (group, group), || original_batches(run, predictor, group))
    }

    /// Reads the pairs that recommendations exclude, including those that were added after training. Every rank of
    /// `group` gets all of them, unless the result `is_divided`.
    pub(crate) fn read_all(
        &self,
        run: &Path,
        predictor: &Predictor,
        group: Group,
        is_divided: bool,
    ) -> Result<Batches> {
        let readers = if is_divided { group } else { Group::single() };
        self.read_or(run, predictor, (group, readers), || Ok(seen_batches(run, predictor, None, readers)?.0))
    }

    /// Returns the items to exclude for each of the new `users`: those of its `ratings`, and any in `--seen`.
    pub(crate) fn read_for_new_users(
        &self,
        run: &Path,
        predictor: &Predictor,
        group: Group,
        users: &[String],
        ratings: &[Vec<(u32, f32)>],
    ) -> Result<Vec<Vec<u32>>> {
        let mut seen = vec![Vec::new(); users.len()];
        if self.include_seen {
            return Ok(seen);
        }
        if !self.seen.is_empty() {
            let source = self.seen.join("\n");
            let (items, notes) = seen_by_new_users(run, predictor, users, &source)?;
            log_notes_on_rank_0(group, &source, &notes);
            seen = items;
        }
        let merge = |(seen, own): (Vec<u32>, &Vec<(u32, f32)>)| {
            BTreeSet::from_iter(own.iter().map(|(item, _)| *item).chain(seen)).into_iter().collect()
        };
        Ok(seen.into_iter().zip(ratings).map(merge).collect())
    }

    fn read_or(
        &self,
        run: &Path,
        predictor: &Predictor,
        (group, readers): (Group, Group),
        default: impl FnOnce() -> Result<Batches>,
    ) -> Result<Batches> {
        let fix =
            "use --seen FILE to specify the interactions to exclude, or --include-seen to exclude nothing";
        match self.seen.as_slice() {
            [] if self.include_seen => Ok(predictor.metadata_with_user_blocks().into()),
            [] => default().map_err(|error| match error {
                Error::Usage(text) => Error::Usage(format!("{text}; {fix}")),
                other => other,
            }),
            files => {
                let source = files.join("\n");
                let (ratings, notes) = seen_batches(run, predictor, Some(&source), readers)?;
                log_notes_on_rank_0(group, &source, &notes);
                Ok(ratings)
            }
        }
    }
}
