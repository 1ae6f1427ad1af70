//! Conversion of saved models to and from in-memory tables and files.

use super::{
    CARD, CARD_FORMAT, Card, CardRun, Model, NAMES, NamesFile, SavedModel, json, pretty_json, write_model,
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
    /// Builds the model that [`SavedModel::load`] would return if `params`, trained by `run`, had been saved.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the tables do not belong to this model.
    pub fn trained(
        &self,
        run: &Run,
        (shape, names): (&Shape, &Names),
        params: &Params,
    ) -> Result<SavedModel> {
        let card = Card::new(run, shape);
        let algorithm = self.create_for_inference(&card)?;
        let mut replicas = Vec::new();
        for spec in &algorithm.plan().tables {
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
                        "table {} is missing or does not match the model {}",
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
            algorithm,
            schema: Schema::default(),
        })
    }
}

impl SavedModel {
    /// Writes the model and its human-readable files to the directory `out`, which is created if necessary.
    ///
    /// # Errors
    /// Returns [`Error::Io`] naming the path.
    pub fn save(&self, out: &Path) -> Result<()> {
        std::fs::create_dir_all(out).map_err(Error::io(format!("cannot create {}", out.display())))?;
        write_model(
            out,
            self.card.clone(),
            (&self.names, &self.schema),
            Some((&*self.algorithm, &self.params)),
        )
    }

    /// Returns the names and contents of the files that [`SavedModel::from_files`] needs, for storage outside
    /// a directory.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if serialization fails, which indicates a bug.
    pub fn files(&self) -> Result<[(&'static str, Vec<u8>); 3]> {
        let tables = io::to_bytes(&self.params, |replica| replica.spec.saved)?;
        let card = Card { xxh3: Some(io::checksum(&tables)), ..self.card.clone() };
        Ok([
            (io::MODEL, tables),
            (NAMES, json(&NamesFile { names: &self.names, schema: &self.schema })?),
            (CARD, pretty_json(&card)?),
        ])
    }

    /// Loads a model whose files are supplied by `read`. `source` names the source in errors, and `models`
    /// lists the known models.
    ///
    /// # Errors
    /// Returns any error from `read`, or [`Error::Damaged`] naming the file.
    pub fn from_files(
        source: &str,
        read: &dyn Fn(&str) -> Result<Vec<u8>>,
        models: &[Model],
    ) -> Result<SavedModel> {
        let damaged = |name: &str, error: serde_json::Error| {
            Error::Damaged(format!("{}: {error}", Path::new(source).join(name).display()))
        };
        let mut card: Card = serde_json::from_slice(&read(CARD)?).map_err(|e| damaged(CARD, e))?;
        if card.format > CARD_FORMAT {
            return Err(Error::Usage(format!(
                "{source}: model.json has format {}, but dunlin {} reads only formats up to \
                 {CARD_FORMAT}; use a newer version",
                card.format,
                env!("CARGO_PKG_VERSION")
            )));
        }
        let names = read(NAMES)?;
        let StoredSchema { schema } = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let schema = schema.or_options(&card.run.read);
        let names = serde_json::from_slice(&names).map_err(|e| damaged(NAMES, e))?;
        let model = models
            .iter()
            .find(|model| model.name == card.model)
            .copied()
            .ok_or_else(|| Error::Damaged(format!("{source}: unknown model {:?}", card.model)))?;
        card.settings = model.migrate_settings(&card.settings, card.format < CARD_FORMAT);
        let algorithm = model.create_for_inference(&card)?;
        let replicas = algorithm.plan().tables.iter().map(|spec| Replica::new(spec.clone(), false));
        let mut params = Params { replicas: replicas.collect(), lanes: 1 };
        let source = Path::new(source).join(io::MODEL).display().to_string();
        let tables = read(io::MODEL)?;
        let actual = io::checksum(&tables);
        if let Some(expected) = card.xxh3.as_ref().filter(|expected| **expected != actual) {
            return Err(Error::Damaged(format!(
                "{source}: damaged: its checksum is {actual}, but model.json lists {expected}"
            )));
        }
        io::from_bytes(&tables, &source, &mut params, |replica| replica.spec.saved)?;
        Ok(SavedModel { card, names, params, algorithm, schema })
    }
}

impl Card {
    /// Returns the card of the model that `run` trains on data of this shape.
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
