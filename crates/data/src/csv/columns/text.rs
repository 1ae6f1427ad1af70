//! The choice of the columns whose words become features.

use super::{Columns, Plan, Role};
use crate::bag_of_words::is_sentence;
use dunlin_error::{Error, Result};
use dunlin_text::is_missing;
use std::collections::HashSet;

impl Columns<'_> {
    /// Returns whether most of the sampled values are distinct sentences.
    pub(in crate::csv) fn is_free_text(&self, position: usize) -> bool {
        let present = || self.values(position).filter(|value| !is_missing(value));
        let sentences: HashSet<&str> = present().filter(|value| is_sentence(value)).collect();
        2 * sentences.len() > present().count()
    }

    /// Gives the text columns of a training table their role. `categorical` lists the columns that the user declared
    /// categorical.
    ///
    /// Without `--text`, free text is used only if the model would have no other input.
    ///
    /// # Errors
    /// Returns [`Error::Usage`] if the options conflict, and [`Error::Data`] if a topic model finds no text.
    pub(super) fn choose_text_columns(&self, plan: &mut Plan, categorical: &[usize]) -> Result<()> {
        let (options, is_topic_model) = (self.reader.options, self.reader.reads_documents());
        let label =
            options.label.as_ref().map_or_else(|| self.find_conventional_label(), |name| self.find(name));
        let candidates: Vec<usize> = (0..plan.roles.len())
            .filter(|position| plan.roles[*position] == Role::Number(0) && label != Some(*position))
            .collect();
        let has_other_role =
            |position: usize| categorical.contains(&position) || plan.formats[position].is_declared;
        let (names, mut positions) = (options.text_columns(), Vec::new());
        let guesses_label = options.label.is_none() && label.is_none() && !options.ignores_labels();
        let has_one_feature = candidates.len() == 1 + usize::from(guesses_label) && !self.reader.legacy_rules;
        if names.iter().any(|name| name == "auto") || names.is_empty() && (is_topic_model || has_one_feature)
        {
            positions.extend(
                candidates
                    .iter()
                    .copied()
                    .filter(|position| !has_other_role(*position) && self.is_free_text(*position)),
            );
            if names.is_empty() && !is_topic_model && (positions.len() > 1 || options.hash_bits().is_some()) {
                positions.clear();
            }
            for position in &positions {
                let name = &self.column_names[*position];
                plan.remarks.push(format!("column {name:?} is read as text; --text {name:?} confirms this"));
            }
        }
        for name in names.iter().filter(|name| *name != "auto") {
            let position = self.require("--text", name)?;
            let is_explicit_label = options.label.is_some() && label == Some(position);
            let is_ignored = options.ignore.iter().any(|name| self.find(name) == Some(position));
            if has_other_role(position)
                || is_explicit_label
                || is_ignored
                || plan.roles[position] == Role::Weight
            {
                return Err(Error::Usage(format!(
                    "{}: --text {name:?} names a column that another option gives a different role",
                    self.location
                )));
            }
            positions.push(position);
        }
        positions.iter().for_each(|position| plan.roles[*position] = Role::Text);
        self.check_text_options(plan)
    }

    fn check_text_options(&self, plan: &Plan) -> Result<()> {
        let (options, is_topic_model) = (self.reader.options, self.reader.reads_documents());
        let problem = match options.first_text_option() {
            _ if !plan.has_text() && is_topic_model => {
                return Err(Error::Data(format!(
                    "{}: contains labeled rows (csv), but documents are required; --text NAME selects a column of text",
                    self.location
                )));
            }
            Some(name) if !plan.has_text() => {
                format!("--{name} applies to columns of text; --text NAME selects one")
            }
            _ if plan.has_text() && options.hash_bits().is_some() => {
                "--hash-bits cannot be combined with columns of text; --max-words limits their features"
                    .into()
            }
            _ if is_topic_model && options.uses_tfidf() => {
                "--weighting tfidf does not apply to topic models, which need word counts; nmf accepts it"
                    .into()
            }
            _ => return Ok(()),
        };
        Err(Error::Usage(format!("{}: {problem}", self.location)))
    }
}
