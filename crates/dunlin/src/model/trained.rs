//! A trained model that has not been in a folder: made of tables in memory, and saved when somebody asks for it.

use super::{
    CARD, CARD_FORMAT, Card, CardRun, Model, NAMES, NamesFile, SavedModel, json, json_in_lines, write_model,
};
use crate::data::{Names, Schema, Shape};
use crate::run::Run;
use crate::table::io;
use crate::table::{Params, Replica};
use crate::{Error, Result};
use std::path::Path;

/// The part of `names.json` that [`Names`] does not cover. Older models lack it.
#[derive(serde::Deserialize)]
struct StoredSchema {
    #[serde(default)]
    schema: Schema,
}

impl Model {
    /// What [`SavedModel::load`] would give if the tables that `run` has trained on such data had been saved.
    ///
    /// # Errors
    /// [`Error::Damaged`] if these are no tables of this model.
    pub fn trained(
        &self,
        run: &Run,
        (shape, names): (&Shape, &Names),
        params: &Params,
    ) -> Result<SavedModel> {
        let card = Card::new(run, shape);
        let learner = self.alone(&card)?;
        let mut replicas = Vec::new();
        for spec in &learner.plan().tables {
            let mut replica = Replica::new(spec.clone(), false);
            if spec.saved {
                let from = params.replicas.iter().find(|from| from.spec.name == spec.name);
                let fits = from.filter(|from| {
                    (from.spec.rows, from.spec.width, from.spec.element)
                        == (spec.rows, spec.width, spec.element)
                });
                let is_set = fits.is_some_and(|from| replica.set_row_bytes(0, from.row_bytes(0..spec.rows)));
                if !is_set {
                    return Err(Error::Damaged(format!(
                        "table {} is not as {} has it",
                        spec.name, self.name
                    )));
                }
            }
            replicas.push(replica);
        }
        Ok(SavedModel {
            card,
            names: names.clone(),
            params: Params { replicas, lanes: 1 },
            learner,
            schema: Schema::default(),
        })
    }
}

impl SavedModel {
    /// Writes it into the folder `out`, which is made if it is not there, as a run does: for [`SavedModel::load`] and for people.
    ///
    /// # Errors
    /// [`Error::Io`] naming the path.
    pub fn save(&self, out: &Path) -> Result<()> {
        std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())))?;
        write_model(out, self.card.clone(), (&self.names, &self.schema), Some((&*self.learner, &self.params)))
    }

    /// The files that [`SavedModel::from_files`] asks for, by name: for those who keep models elsewhere than in folders.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the model cannot be written down; a bug of ours.
    pub fn files(&self) -> Result<[(&'static str, Vec<u8>); 3]> {
        let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
        let card = Card { xxh3: Some(io::checksum(&tables)), ..self.card.clone() };
        Ok([
            (io::MODEL, tables),
            (NAMES, json(&NamesFile { names: &self.names, schema: &self.schema })?),
            (CARD, json_in_lines(&card)?),
        ])
    }

    /// A model from wherever `read` finds its files; `place` is for messages, and `models` are those that this program knows.
    ///
    /// # Errors
    /// What `read` gives; [`Error::Damaged`] naming the file.
    pub fn from_files(
        place: &str,
        read: &dyn Fn(&str) -> Result<Vec<u8>>,
        models: &[Model],
    ) -> Result<SavedModel> {
        let damaged = |name: &str, error: serde_json::Error| {
            Error::Damaged(format!("{}: {error}", Path::new(place).join(name).display()))
        };
        let mut card: Card = serde_json::from_slice(&read(CARD)?).map_err(|e| damaged(CARD, e))?;
        if card.format > CARD_FORMAT {
            return Err(Error::Usage(format!(
                "{place}: model.json has format {}; this is dunlin {}, which reads formats up to {CARD_FORMAT}; use a newer one",
                card.format,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let names = read(NAMES)?;
        let StoredSchema { schema } = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let schema = schema.or_options(&card.run.read);
        let names = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let model = models.iter().find(|model| model.name == card.model).copied().ok_or_else(|| {
            Error::Damaged(format!("{place}: model {:?}, which this program has not", card.model))
        })?;
        card.settings = model.as_meant(&card.settings, card.format < CARD_FORMAT);
        let learner = model.alone(&card)?;
        let replicas = learner.plan().tables.iter().map(|spec| Replica::new(spec.clone(), false));
        let mut params = Params { replicas: replicas.collect(), lanes: 1 };
        let place = Path::new(place).join(io::MODEL).display().to_string();
        let tables = read(io::MODEL)?;
        let found = io::checksum(&tables);
        if let Some(wanted) = card.xxh3.as_ref().filter(|wanted| **wanted != found) {
            return Err(Error::Damaged(format!(
                "{place}: damaged: its checksum is {found}, and model.json says {wanted}"
            )));
        }
        io::from_bytes(&tables, &place, &mut params, |replica| replica.spec.saved)?;
        Ok(SavedModel { card, names, params, learner, schema })
    }
}

impl Card {
    /// Of the model that `run` makes of data of this shape.
    pub(super) fn new(run: &Run, shape: &Shape) -> Card {
        Card {
            format: CARD_FORMAT,
            version: env!("CARGO_PKG_VERSION").into(),
            model: run.model.clone(),
            settings: run.settings.clone(),
            run: CardRun { read: run.read.clone(), strategy: Some(run.strategy.clone()) },
            shape: shape.clone(),
            xxh3: None,
        }
    }
}
