//! The word counts of the rows of one split.

use super::tokenizer::Tokenizer;
use crate::dictionary::{Dictionary, Entries};
use crate::partition::ChunkQueue;
use crate::{Scratch, UNKNOWN};
use dunlin_error::Result;
use serde::{Deserialize, Serialize};

/// The occurrences of a word.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Frequency {
    pub(super) documents: u64,
    pub(super) tokens: u64,
}

impl Frequency {
    #[inline(always)]
    pub(super) fn add(&mut self, other: Frequency) {
        self.documents = self.documents.saturating_add(other.documents);
        self.tokens = self.tokens.saturating_add(other.tokens);
    }
}

/// A builder for rows of word counts. Call [`WordCounter::add_text`] for each text of a row, and then
/// [`WordCounter::end_row`] or [`WordCounter::discard_row`].
pub(crate) struct WordCounter {
    tokenizer: Tokenizer,
    /// The provisional ID of each word.
    dictionary: Dictionary,
    frequencies: Vec<Frequency>,
    /// The count of each ID in the current row.
    counts: Vec<u32>,
    /// The distinct IDs of the current row.
    row: Vec<u32>,
    /// The number of distinct words in each finished row.
    lengths: Vec<u32>,
    /// The ID and count of each word of the finished rows.
    entries: ChunkQueue<[u32; 2]>,
}

impl WordCounter {
    pub(crate) fn new(char_ngrams: usize, scratch: Option<&Scratch>) -> WordCounter {
        WordCounter {
            tokenizer: Tokenizer::new(char_ngrams),
            dictionary: Dictionary::new(1),
            frequencies: Vec::new(),
            counts: Vec::new(),
            row: Vec::new(),
            lengths: Vec::new(),
            entries: ChunkQueue::new(scratch),
        }
    }

    pub(crate) fn add_text(&mut self, text: &str) {
        let WordCounter { tokenizer, dictionary, counts, row, .. } = self;
        tokenizer.for_each_word(text, |word| {
            let id = dictionary.find(0, word.as_bytes()).unwrap_or_else(|slot| {
                counts.push(0);
                dictionary.insert(slot, word)
            });
            let count = &mut counts[id as usize];
            if *count == 0 {
                row.push(id);
            }
            *count = count.saturating_add(1);
        });
        self.frequencies.resize(self.counts.len(), Frequency::default());
    }

    pub(crate) fn end_row(&mut self) {
        self.lengths.push(self.row.len() as u32);
        for id in self.row.drain(..) {
            let count = std::mem::take(&mut self.counts[id as usize]);
            self.frequencies[id as usize].add(Frequency { documents: 1, tokens: count.into() });
            self.entries.push([id, count]);
        }
    }

    pub(crate) fn discard_row(&mut self) {
        self.row.drain(..).for_each(|id| self.counts[id as usize] = 0);
    }

    pub(super) fn dictionary(&self) -> &Dictionary {
        &self.dictionary
    }

    /// Returns the words, their frequencies and the number of rows.
    pub(super) fn statistics(&self) -> (Entries, Vec<Frequency>, u64) {
        (self.dictionary.entries().clone(), self.frequencies.clone(), self.lengths.len() as u64)
    }

    /// Ends counting. `words` has the vocabulary index of each ID, and `weights` the inverse document frequencies.
    pub(super) fn into_rows(self, words: Vec<u32>, weights: Vec<f64>) -> WordRows {
        let WordCounter { lengths, entries, .. } = self;
        WordRows { lengths: lengths.into_iter(), entries, words, weights, keys: Vec::new(), unknown_rows: 0 }
    }
}

/// The rows of one split, to be read once and in order.
pub(crate) struct WordRows {
    lengths: std::vec::IntoIter<u32>,
    entries: ChunkQueue<[u32; 2]>,
    /// The vocabulary index of each ID, or [`UNKNOWN`].
    words: Vec<u32>,
    /// The inverse document frequency of each word of the vocabulary. Empty for plain counts.
    weights: Vec<f64>,
    /// The entries of the current row, with the word in the upper half so that they sort as integers.
    keys: Vec<u64>,
    /// The number of rows so far that have words, but none of the vocabulary.
    pub(crate) unknown_rows: u64,
}

impl WordRows {
    pub(crate) fn remaining(&self) -> usize {
        self.lengths.len()
    }

    /// Returns the ascending words of the next row with their counts.
    pub(crate) fn next_counts(&mut self) -> Result<impl Iterator<Item = (u32, u32)>> {
        self.advance()?;
        Ok(self.counts())
    }

    /// Returns the ascending words of the next row with their counts, or with TF-IDF weights of Euclidean norm 1.
    pub(crate) fn next_features(&mut self) -> Result<impl Iterator<Item = (u32, f32)>> {
        self.advance()?;
        let weights = &self.weights;
        let value =
            move |(word, count): (u32, u32)| f64::from(count) * weights.get(word as usize).unwrap_or(&1.0);
        let squares = || self.counts().map(value).map(|value| value * value).sum::<f64>();
        let scale = if weights.is_empty() { 1.0 } else { squares().sqrt().recip() };
        Ok(self.counts().map(move |entry| (entry.0, (value(entry) * scale) as f32)))
    }

    fn counts(&self) -> impl Iterator<Item = (u32, u32)> {
        self.keys.iter().map(|key| ((key >> 32) as u32, *key as u32))
    }

    fn advance(&mut self) -> Result<()> {
        let entries = self.entries.take(self.lengths.next().unwrap_or(0) as usize)?;
        let known = entries.iter().map(|[id, count]| (self.words[*id as usize], *count));
        self.keys.clear();
        self.keys.extend(
            known
                .filter(|(word, _)| *word != UNKNOWN)
                .map(|(word, count)| u64::from(word) << 32 | u64::from(count)),
        );
        self.keys.sort_unstable();
        self.unknown_rows += u64::from(self.keys.is_empty() && !entries.is_empty());
        Ok(())
    }
}
