//! Checks that the data provides training pairs.

use super::{Dml, Rows, Source};
use dunlin::algorithm::LaneBlocks;
use dunlin::data::Contents;
use dunlin::{Block, Error, Result};
use std::ops::ControlFlow;

/// The largest fraction of rows that may have no other row in their block.
const MAX_UNPAIRED: f64 = 0.05;

impl Dml {
    /// Checks that there are both similar and dissimilar pairs. Similar pairs alone shrink L to zero, and
    /// dissimilar pairs alone are satisfied by any large L.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if a kind of pair is missing or too many rows cannot be paired, and
    /// [`Error::Usage`] if explicit pairs were requested but not read.
    pub(super) fn check_pairs(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<()> {
        let has_explicit_pairs = self.config.pairs_file.is_some() || self.config.source == Source::Adjacent;
        let [mut similar, mut dissimilar] = [false; 2];
        let mut seen = vec![false; self.shape.classes.len()];
        let (mut count, mut unpaired_rows, mut result) = (0, 0, Ok(()));
        let mut visit = |block: &Block| {
            count += 1;
            unpaired_rows += usize::from(block.rows() == 1);
            if result.is_err() || (similar && dissimilar && !self.trains_on_pairs()) {
                return ControlFlow::Break(());
            }
            if similar && dissimilar {
                return ControlFlow::Continue(());
            }
            let Some(rows) = Rows::of(block) else {
                result = Err(Error::Data("dml: a block has no labeled rows".into()));
                return ControlFlow::Break(());
            };
            if has_explicit_pairs && !matches!(block.contents, Contents::Pairs(_)) {
                let text = "dml: pairs_file or source=adjacent is set, but the data was read without pairs; read \
                 it with the options from Model::reading";
                result = Err(Error::Usage(text.into()));
                return ControlFlow::Break(());
            }
            if !self.trains_on_pairs() {
                for class in rows.classes() {
                    let Some(class_seen) = seen.get_mut(*class as usize) else { continue };
                    similar |= std::mem::replace(class_seen, true);
                }
                dissimilar = seen.iter().filter(|seen| **seen).count() > 1;
            } else {
                let pairs = self.training_pairs(block, &rows, seed);
                let trained = &pairs.similar[..pairs.trained()];
                similar |= trained.contains(&true);
                dissimilar |= trained.contains(&false);
            }
            ControlFlow::Continue(())
        };
        for lane in 0..lanes {
            blocks(lane, &mut visit)?;
        }
        result?;
        let kind = match (similar, dissimilar) {
            (true, true)
                if self.trains_on_pairs() && unpaired_rows as f64 > MAX_UNPAIRED * self.shape.rows as f64 =>
            {
                return Err(Error::Data(format!(
                    "dml: solver=descent draws pairs within blocks and would ignore {unpaired_rows} of {} rows, which are alone in theirs; \
                     use fewer --blocks, or solver=nca",
                    self.shape.rows
                )));
            }
            (true, true) => return Ok(()),
            (false, false) => "pair",
            (false, true) => "similar pair",
            (true, false) => "dissimilar pair",
        };
        Err(self.missing_pairs_error(kind, count))
    }

    /// Returns the error for a missing `kind` of pair, with advice that fits the pair source.
    fn missing_pairs_error(&self, kind: &str, blocks: usize) -> Error {
        let held_out_note = match self.config.held_out {
            fraction if fraction > 0.0 && self.trains_on_pairs() => {
                format!(" after excluding those held out ({fraction} of all pairs)")
            }
            _ => String::new(),
        };
        let advice = match (&self.config.pairs_file, self.config.source) {
            (Some(file), _) => format!(
                "{} must list both similar pairs (row row 1) and dissimilar pairs (row row -1)",
                file.display()
            ),
            (None, Source::Adjacent) => {
                "source=adjacent: rows 2r and 2r + 1 must have equal labels for some r and different \
                 labels for others"
                    .into()
            }
            (None, Source::Labels) if !self.trains_on_pairs() => {
                "the data needs at least two classes, one of them with at least two rows".into()
            }
            (None, Source::Labels) => format!(
                "pairs are sampled by label within each of {blocks} blocks; add rows, increase pairs, \
                 use fewer --blocks or --lanes, use solver=nca, or list pairs with pairs_file"
            ),
        };
        Error::Data(format!("dml: no {kind} to train on{held_out_note}; {advice}"))
    }
}
