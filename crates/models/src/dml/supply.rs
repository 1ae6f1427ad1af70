//! Are there pairs to learn from?

use super::{Dml, Rows, Source};
use dunlin::algorithm::LaneBlocks;
use dunlin::data::Contents;
use dunlin::{Block, Error, Result};
use std::ops::ControlFlow;

/// The largest fraction of rows that may have no other row in their block.
const MAX_UNPAIRED: f64 = 0.05;

impl Dml {
    /// Both kinds of pairs must be there: similar ones alone shrink L to nothing, dissimilar ones alone are content
    /// with any large L, and neither says what tells rows apart.
    ///
    /// # Errors
    /// [`Error::Data`] with the kind that is missing, and what to do.
    pub(super) fn find_pairs(&self, lanes: usize, seed: u64, blocks: &mut LaneBlocks) -> Result<()> {
        let listed = self.config.pairs_file.is_some() || self.config.source == Source::Adjacent;
        let [mut similar, mut dissimilar] = [false; 2];
        let mut seen = vec![false; self.shape.classes.len()];
        let (mut count, mut alone, mut wrong) = (0, 0, Ok(()));
        let mut take = |block: &Block| {
            count += 1;
            alone += usize::from(block.rows() == 1);
            if wrong.is_err() || (similar && dissimilar && !self.trains_on_pairs()) {
                return ControlFlow::Break(());
            }
            if similar && dissimilar {
                return ControlFlow::Continue(());
            }
            let Some(rows) = Rows::of(block) else {
                wrong = Err(Error::Data("dml: a block has no labelled rows".into()));
                return ControlFlow::Break(());
            };
            if listed && !matches!(block.contents, Contents::Pairs(_)) {
                let text = "dml: pairs_file or source=adjacent, and data read without; read them with the options of Model::reading";
                wrong = Err(Error::Usage(text.into()));
                return ControlFlow::Break(());
            }
            if !self.trains_on_pairs() {
                for class in rows.classes() {
                    let Some(place) = seen.get_mut(*class as usize) else { continue };
                    similar |= std::mem::replace(place, true);
                }
                dissimilar = seen.iter().filter(|seen| **seen).count() > 1;
            } else {
                let pairs = self.draw(block, &rows, seed);
                let trained = &pairs.similar[..pairs.trained()];
                similar |= trained.contains(&true);
                dissimilar |= trained.contains(&false);
            }
            ControlFlow::Continue(())
        };
        for lane in 0..lanes {
            blocks(lane, &mut take)?;
        }
        wrong?;
        let kind = match (similar, dissimilar) {
            (true, true)
                if self.trains_on_pairs() && alone as f64 > MAX_UNPAIRED * self.shape.rows as f64 =>
            {
                return Err(Error::Data(format!(
                    "dml: solver=descent draws pairs within blocks and would ignore {alone} of {} rows, which are alone in theirs; \
                     use fewer --blocks, or solver=nca",
                    self.shape.rows
                )));
            }
            (true, true) => return Ok(()),
            (false, false) => "pair",
            (false, true) => "similar pair",
            (true, false) => "dissimilar pair",
        };
        Err(self.lacking(kind, count))
    }

    /// Why there is no pair of a kind to train on, and what to do.
    fn lacking(&self, kind: &str, blocks: usize) -> Error {
        let aside = match self.config.held_out {
            share if share > 0.0 && self.trains_on_pairs() => {
                format!(" beside those held out ({share} of all)")
            }
            _ => String::new(),
        };
        let why = match (&self.config.pairs_file, self.config.source) {
            (Some(file), _) => format!(
                "{}: it must list both, similar (row row 1) and dissimilar (row row -1) ones",
                file.display()
            ),
            (None, Source::Adjacent) => {
                "source=adjacent: some rows 2r and 2r + 1 must have equal labels, and some different ones"
                    .into()
            }
            (None, Source::Labels) if !self.trains_on_pairs() => {
                "the labels must name two classes or more, and one of them twice".into()
            }
            (None, Source::Labels) => format!(
                "pairs are drawn by label within each of {blocks} blocks; give more rows or a larger pairs, fewer --blocks or --lanes, solver=nca, or list them with pairs_file"
            ),
        };
        Error::Data(format!("dml: no {kind} to train on{aside}; {why}"))
    }
}
