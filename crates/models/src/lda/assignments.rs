//! Topic assignments of tokens, and the sampler state that is cached while a block's cells are processed in
//! turn.

use super::Sampler;
use super::mh::{FullDocuments, TokensByWord};
use super::sparse::{TopicLists, WordEntry};
use crate::plateau::History;
use serde::{Deserialize, Serialize};

/// The topics of a block's tokens.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Assignments {
    /// One cell per rotating row block, or a single cell if all rows are local.
    pub cells: Vec<Cell>,
    /// The documents' topic counts, cached from one cell to the next. The layout of sparse and hashed counts
    /// depends on the order of earlier updates, so they are rebuilt before the first cell of every epoch. A
    /// resumed run then has the same state.
    #[serde(skip)]
    pub(super) document_counts: DocumentCounts,
    /// The documents' log p(z), recorded every [`HISTORY_INTERVAL`](super::HISTORY_INTERVAL) sweeps.
    #[serde(deserialize_with = "History::deserialize_or_default")]
    pub(super) history: History,
}

/// The topic assignments of a cell: the tokens of a block whose words lie in one row block of the word-topic
/// table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cell {
    /// The topic of each token, ordered by document and then by word.
    pub topics: Vec<u16>,
    /// Number of the cell's tokens in each document.
    pub(super) lengths: Vec<u32>,
    /// The cell's entries grouped by word, for the sparse sampler. Computed on first use.
    #[serde(skip)]
    pub(super) word_entries: Vec<WordEntry>,
    /// The cell's tokens grouped by word, for the Metropolis-Hastings sampler. Computed on first use.
    #[serde(skip)]
    pub(super) tokens_by_word: TokensByWord,
}

/// The topic counts n_dk of a block's documents, summed over all cells of the block.
#[derive(Clone, Debug, Default)]
pub(super) enum DocumentCounts {
    /// No cache: with a single cell, the samplers compute the counts themselves.
    #[default]
    Uncached,
    /// Counts in vectors of 16 topics, with shape (documents, ⌈topics / 16⌉, 16).
    Dense(Vec<[i32; 16]>),
    Sparse(TopicLists),
    Mh(FullDocuments),
}

/// The topic assignments of all of a block's tokens, ordered by document and then by cell.
pub(super) struct DocumentTopics {
    topics: Vec<u16>,
    lengths: Vec<u32>,
}

impl DocumentTopics {
    /// Returns the assignments of each document.
    pub(super) fn iter(&self) -> impl Iterator<Item = &[u16]> {
        split_by_document(&self.topics, &self.lengths)
    }
}

impl Assignments {
    fn document_count(&self) -> usize {
        self.cells.first().map_or(0, |cell| cell.lengths.len())
    }

    /// Returns each document's topic assignments, concatenated over cells.
    pub(super) fn documents(&self) -> DocumentTopics {
        let mut cells: Vec<_> =
            self.cells.iter().map(|cell| split_by_document(&cell.topics, &cell.lengths)).collect();
        let mut topics = Vec::with_capacity(self.tokens());
        let append_document = |_| {
            let start = topics.len();
            cells.iter_mut().filter_map(Iterator::next).for_each(|part| topics.extend_from_slice(part));
            (topics.len() - start) as u32
        };
        let lengths = (0..self.document_count()).map(append_document).collect();
        DocumentTopics { topics, lengths }
    }

    /// Divides the assignments among new cells, given the length of every document in each of them.
    ///
    /// Cells hold ascending ranges of words, so a document's tokens have the same order in any division.
    pub(super) fn regroup(&mut self, cell_lengths: impl Iterator<Item = Vec<u32>>) {
        let documents = self.documents();
        let mut remaining: Vec<&[u16]> = documents.iter().collect();
        let take_cell = |lengths: Vec<u32>| {
            let parts = remaining.iter_mut().zip(&lengths);
            let topics =
                parts.flat_map(|(rest, length)| rest.split_off(..*length as usize).unwrap_or_default());
            Cell { topics: topics.copied().collect(), lengths, ..Cell::default() }
        };
        self.cells = cell_lengths.map(take_cell).collect();
        self.document_counts = DocumentCounts::Uncached;
    }

    /// Returns the number of tokens.
    pub(super) fn tokens(&self) -> usize {
        self.cells.iter().map(|cell| cell.topics.len()).sum()
    }

    /// Prepares the documents' topic counts for a sweep over all cells.
    pub(super) fn cache_document_counts(&mut self, topics: usize, sampler: Sampler) {
        self.document_counts = match sampler {
            Sampler::Sparse => DocumentCounts::Sparse(TopicLists::new(self.documents().iter(), topics)),
            Sampler::Mh => DocumentCounts::Mh(FullDocuments::new(self.documents().iter(), topics)),
            // The dense samplers keep the counts current.
            _ if matches!(self.document_counts, DocumentCounts::Dense(_)) => return,
            Sampler::Auto | Sampler::ByTopics | Sampler::Dense | Sampler::Ahead => {
                let vectors = topics.div_ceil(16);
                let mut counts = vec![[0; 16]; self.document_count() * vectors];
                for cell in &self.cells {
                    let documents = split_by_document(&cell.topics, &cell.lengths);
                    for (counts, assignments) in counts.chunks_exact_mut(vectors).zip(documents) {
                        assignments
                            .iter()
                            .for_each(|topic| counts.as_flattened_mut()[usize::from(*topic)] += 1);
                    }
                }
                DocumentCounts::Dense(counts)
            }
        };
    }

    /// Returns the offset at which each document's tokens of `cell` start, in an array of all tokens that is
    /// ordered by document and then by cell.
    pub(super) fn document_starts(&self, cell: usize) -> Vec<u32> {
        let mut start = 0;
        let documents = 0..self.document_count();
        let mut next_start = |document: usize| {
            let lengths = self.cells.iter().map(|cell| cell.lengths.get(document).copied().unwrap_or(0));
            let cell_start = start + lengths.clone().take(cell).sum::<u32>();
            start += lengths.sum::<u32>();
            cell_start
        };
        documents.map(&mut next_start).collect()
    }
}

/// Splits `topics` into one slice per document, with the given `lengths`.
pub(super) fn split_by_document<'a>(
    mut topics: &'a [u16],
    lengths: &'a [u32],
) -> impl Iterator<Item = &'a [u16]> {
    lengths.iter().map(move |length| {
        let (document, rest) = topics.split_at(topics.len().min(*length as usize));
        topics = rest;
        document
    })
}
