//! Copies of some of a block's rows, ratings or documents.

use crate::shuffle::gather;
use crate::{Block, Contents, Documents, Ratings};

impl Block {
    /// Copies every `stride`-th row, rating or document from the one at `start`. Rows and documents are renumbered.
    ///
    /// # Panics
    /// Panics if `stride` is 0.
    pub fn strided(&self, start: usize, stride: usize) -> Block {
        let positions: Vec<usize> = (start..sample_count(self)).step_by(stride).collect();
        let end_row = match self.contents {
            Contents::Ratings(_) => self.end_row,
            _ => self.first_row + positions.len(),
        };
        Block { end_row, contents: select_samples(self, &positions), ..*self }
    }

    /// Like [`Block::strided`], but selects users with all their ratings. `start` must be less than `stride`.
    pub fn strided_rows(&self, start: usize, stride: usize) -> Block {
        let Contents::Ratings(Ratings { users, .. }) = &self.contents else {
            return self.strided(start, stride);
        };
        let positions: Vec<usize> =
            (0..users.len()).filter(|index| users[*index] as usize % stride == start).collect();
        Block { contents: select_samples(self, &positions), ..*self }
    }
}

/// Returns the number of rows, ratings or documents in a block.
pub(crate) fn sample_count(block: &Block) -> usize {
    match &block.contents {
        Contents::Ratings(ratings) => ratings.ratings.len(),
        _ => block.rows(),
    }
}

/// Copies the samples of `block` at `positions`.
pub(crate) fn select_samples(block: &Block, positions: &[usize]) -> Contents {
    match &block.contents {
        Contents::Ratings(ratings) => Contents::Ratings(Ratings {
            users: positions.iter().map(|index| ratings.users[*index]).collect(),
            items: positions.iter().map(|index| ratings.items[*index]).collect(),
            ratings: positions.iter().map(|index| ratings.ratings[*index]).collect(),
        }),
        Contents::Documents(documents) => {
            let mut selected = Documents { offsets: vec![0], ..Documents::default() };
            for index in positions {
                let entries = documents.offsets[*index] as usize..documents.offsets[*index + 1] as usize;
                selected.words.extend_from_slice(&documents.words[entries.clone()]);
                selected.counts.extend_from_slice(&documents.counts[entries]);
                selected.offsets.push(selected.words.len() as u32);
            }
            Contents::Documents(selected)
        }
        _ => {
            let rows: Vec<(usize, usize)> = positions.iter().map(|index| (0, *index)).collect();
            gather(std::slice::from_ref(block), &rows)
        }
    }
}
