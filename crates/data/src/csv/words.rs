//! The step of merging splits that turns the words of text columns into features or documents.

use super::columns::{Plan, Role};
use super::layout::Layout;
use crate::bag_of_words::{TextSchema, WordCounter, WordRows, resolve};
use crate::docword::DocumentsBuilder;
use crate::messages::count_with_noun;
use crate::row_builder::RowBuilder;
use crate::splits::Splits;
use crate::{Data, Reader};
use dunlin_error::Result;
use dunlin_text::Separator;

/// The words of the local splits and their vocabulary.
pub(super) struct Words {
    pub(super) schema: TextSchema,
    rows: Vec<WordRows>,
}

impl Words {
    /// Chooses the vocabulary, or applies that of the training data. All ranks must call this.
    pub(super) fn resolve(
        counters: Vec<WordCounter>,
        splits: &Splits,
        (plan, layout): (&Plan, &Layout),
        reader: Reader,
    ) -> Result<Words> {
        let mut schema = reader.text_schema().cloned().unwrap_or_else(|| {
            let columns = plan.column_names.iter().zip(&plan.roles).filter(|(_, role)| **role == Role::Text);
            let separator =
                if let Separator::Byte(byte) = layout.dialect.separator { Some(byte) } else { None };
            TextSchema {
                separator,
                ..TextSchema::new(columns.map(|(name, _)| name.clone()).collect(), reader.options)
            }
        });
        let mut training = reader.is_training().then_some(reader.options);
        if let (Some(options), Some(parent)) =
            (training, reader.parent_schema().and_then(|parent| parent.text.as_ref()))
        {
            schema.inherit(parent, options)?;
            training = training.filter(|_| !options.uses_tfidf());
        }
        let rows = resolve(counters, (&splits.assignment, &splits.name()), &mut schema, training)?;
        Ok(Words { schema, rows })
    }

    /// Adds the words to the rows of `builders`, after the numeric features, and their names to a training `plan`.
    pub(super) fn add_features(
        &mut self,
        builders: &mut [RowBuilder],
        plan: &mut Plan,
        reader: Reader,
    ) -> Result<()> {
        let first_feature = plan.numeric_count as u32;
        for (builder, rows) in builders.iter_mut().zip(&mut self.rows) {
            builder.extend_rows(reader.options.scratch(), |add| {
                rows.next_features()
                    .map(|entries| entries.for_each(|(word, value)| add(first_feature + word, value)))
            })?;
        }
        if reader.is_training() {
            // The prefix keeps a word apart from a column of the same name.
            let prefix = if plan.is_text_only() { "" } else { "word:" };
            plan.names.columns.extend(self.schema.words.iter().map(|word| [prefix, word].concat()));
        }
        Ok(())
    }

    /// Builds the documents for a topic model. All ranks must call this.
    pub(super) fn take_documents(&mut self, splits: &Splits, reader: Reader) -> Result<Data> {
        let mut builders = Vec::new();
        for rows in &mut self.rows {
            let mut builder = DocumentsBuilder::new(reader.options);
            for _ in 0..rows.remaining() {
                rows.next_counts()?.for_each(|(word, count)| builder.add_word(word, count));
                // This cannot fail, because the words of a row are distinct.
                let _ = builder.end_document();
            }
            builders.push(builder);
        }
        let vocabulary = (self.schema.words.len(), self.schema.words.clone());
        let (builders, source) = ((builders, &splits.assignment), splits.name());
        DocumentsBuilder::finish_splits(builders, &source, vocabulary, reader.options, reader.training_data)
    }

    /// Returns a warning about rows that lost all their words. All ranks must call this, after using the rows.
    pub(super) fn warning(&self, splits: &Splits) -> Result<Option<String>> {
        let local: u64 = self.rows.iter().map(|rows| rows.unknown_rows).sum();
        let rows = splits.group().all_reduce(local, |total, other| *total += other)?;
        Ok((rows > 0)
            .then(|| format!("{} without any word of the vocabulary", count_with_noun(rows, "text"))))
    }
}
