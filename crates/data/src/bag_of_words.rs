//! Conversion of raw text to word counts or TF-IDF weights.
//!
//! Each split counts its words under provisional IDs. [`resolve`] then chooses the vocabulary from the counts of all
//! splits. The vocabulary is sorted, so it does not depend on how the input was divided. All text columns of a table
//! share it.

mod counter;
#[cfg(test)]
mod tests;
mod tokenizer;

use crate::collective::{Assignment, Indexer, malformed_message};
use crate::dictionary::{Dictionary, Entries};
use crate::{ReadOptions, UNKNOWN};
use counter::Frequency;
pub(crate) use counter::{WordCounter, WordRows};
use dunlin_error::{Error, Result};
use serde::{Deserialize, Serialize};
pub(crate) use tokenizer::is_sentence;

/// The default length of the character n-grams in scripts without spaces.
const DEFAULT_CHAR_NGRAMS: usize = 2;

/// The part of a plain text file that forms one document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum DocumentUnit {
    File,
    Line,
}

/// The vocabulary of a model and the rules that turn text into its features.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TextSchema {
    /// The names of the text columns.
    pub(crate) columns: Vec<String>,
    /// The unit of the documents, if the training data was plain text rather than a table.
    pub(crate) unit: Option<DocumentUnit>,
    /// The field separator of the training table.
    pub(crate) separator: Option<u8>,
    pub(crate) char_ngrams: usize,
    /// The words in ascending order. Their features follow the numeric ones and precede the one-hot ones.
    pub(crate) words: Vec<String>,
    /// The number of training documents that have each word. Empty unless the words are weighted by TF-IDF.
    pub(crate) document_frequencies: Vec<u64>,
    pub(crate) documents: u64,
}

impl TextSchema {
    /// Creates a schema without words for the text `columns` of training data.
    pub(crate) fn new(columns: Vec<String>, options: &ReadOptions) -> TextSchema {
        let char_ngrams = options.text_option("char-ngrams").unwrap_or(DEFAULT_CHAR_NGRAMS);
        TextSchema { columns, char_ngrams, ..TextSchema::default() }
    }

    /// Takes over the words and frequencies of `parent`.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the parent's features would change their meaning.
    pub(crate) fn inherit(&mut self, parent: &TextSchema, options: &ReadOptions) -> Result<()> {
        let uses_tfidf = !parent.document_frequencies.is_empty();
        let requirement = if self.columns.len() < parent.columns.len() {
            format!("the text columns {:?}", parent.columns)
        } else if self.char_ngrams != parent.char_ngrams {
            format!("--char-ngrams {}", parent.char_ngrams)
        } else if options.uses_tfidf() != uses_tfidf {
            format!("--weighting {}", if uses_tfidf { "tfidf" } else { "counts" })
        } else {
            (self.words, self.documents) = (parent.words.clone(), parent.documents);
            self.document_frequencies.clone_from(&parent.document_frequencies);
            return Ok(());
        };
        Err(Error::Usage(format!(
            "--from: the parent was trained with {requirement}; use the same, or train from scratch"
        )))
    }

    /// Returns the smoothed inverse document frequency of each word, ln((1 + n) / (1 + df)) + 1, or nothing for counts.
    fn inverse_document_frequencies(&self) -> Vec<f64> {
        let weight =
            |frequency: &u64| libm::log((1.0 + self.documents as f64) / (1.0 + *frequency as f64)) + 1.0;
        self.document_frequencies.iter().map(weight).collect()
    }
}

/// Maps the words of the local splits to the vocabulary of `schema`. If the splits are `training` data with these
/// options, their words are first added to it. All ranks must call this.
///
/// # Errors
/// Returns [`Error::Data`] if the training data has no word within the frequency limits.
pub(crate) fn resolve(
    counters: Vec<WordCounter>,
    (splits, source): (&Assignment, &str),
    schema: &mut TextSchema,
    training: Option<&ReadOptions>,
) -> Result<Vec<WordRows>> {
    if let Some(options) = training {
        let all = splits.gather(counters.iter().map(WordCounter::statistics).collect())?;
        let chosen = splits
            .group
            .share_error(all.map(|all| choose_words(all, &schema.words, options, source)).transpose())?;
        (schema.words, schema.document_frequencies, schema.documents) = splits.group.broadcast(0, chosen)?;
    }
    if ![0, schema.words.len()].contains(&schema.document_frequencies.len()) {
        return Err(Error::Damaged("the vocabulary of the model has the wrong number of frequencies".into()));
    }
    let weights = schema.inverse_document_frequencies();
    let to_rows = |counter: WordCounter| {
        let mut features = vec![UNKNOWN; counter.dictionary().len()];
        for (word, feature) in schema.words.iter().zip(0..) {
            counter
                .dictionary()
                .get(0, word.as_bytes())
                .into_iter()
                .for_each(|id| features[id as usize] = feature);
        }
        counter.into_rows(features, weights.clone())
    };
    Ok(counters.into_iter().map(to_rows).collect())
}

/// Applies the frequency limits to the statistics of all splits. Returns the words together with the `inherited` ones,
/// their document frequencies if TF-IDF needs them, and the number of documents.
fn choose_words(
    splits: Vec<(Entries, Vec<Frequency>, u64)>,
    inherited: &[String],
    options: &ReadOptions,
    source: &str,
) -> Result<(Vec<String>, Vec<u64>, u64)> {
    let (mut dictionary, mut totals, mut documents) = (Dictionary::new(1), Vec::<Frequency>::new(), 0u64);
    for (words, frequencies, rows) in splits {
        let ids = dictionary.insert_all(words)?;
        if ids.len() != frequencies.len() {
            return Err(malformed_message());
        }
        totals.resize(dictionary.len(), Frequency::default());
        ids.into_iter().zip(frequencies).for_each(|(id, frequency)| totals[id as usize].add(frequency));
        documents = documents.saturating_add(rows);
    }
    let min_documents: u64 = options.text_option("min-df").unwrap_or(1);
    let max_share: f64 = options.text_option("max-df").unwrap_or(1.0);
    let is_within_limits = |(_, frequency): &(&str, &Frequency)| {
        frequency.documents >= min_documents && frequency.documents as f64 <= max_share * documents as f64
    };
    let all = dictionary.entries().iter().map(|(_, word)| word).zip(&totals);
    let mut words: Vec<(&str, &Frequency)> = all.filter(is_within_limits).collect();
    if words.is_empty() && inherited.is_empty() {
        return Err(Error::Data(match totals.iter().any(|frequency| frequency.documents > 0) {
            true => format!(
                "{source}: no word is within --min-df {min_documents} and --max-df {max_share}; widen these limits"
            ),
            false => format!("{source}: the text has no words"),
        }));
    }
    if let Some(max_words) = options.text_option("max-words").filter(|max_words| *max_words < words.len()) {
        words.select_nth_unstable_by_key(max_words, |(word, frequency)| {
            (std::cmp::Reverse(frequency.tokens), *word)
        });
        words.truncate(max_words);
    }
    let unseen = Frequency::default();
    words.extend(inherited.iter().map(|word| (word.as_str(), &unseen)));
    words.sort_unstable_by_key(|(word, _)| *word);
    words.dedup_by_key(|(word, _)| *word);
    let frequencies = words.iter().filter(|_| options.uses_tfidf()).map(|(_, frequency)| frequency.documents);
    Ok((words.iter().map(|(word, _)| word.to_string()).collect(), frequencies.collect(), documents))
}
