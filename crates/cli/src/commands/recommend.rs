//! `dunlin recommend`: the best items for users, and items that are alike.

use crate::commands::predict::shortest;
use crate::console::{note, plural};
use crate::flags::Reading;
use crate::seen::Seen;
use crate::source::tell;
use dunlin::data::{Contents, Data, Loaded, ReadOptions, Reader, tsv_cell};
use dunlin::model::SavedModel;
use dunlin::words::did_you_mean;
use dunlin::{Error, Result};
use dunlin_models::MODELS;
use dunlin_models::ranking::{Factors, Scored, items_of};
use dunlin_models::recommend::Recommender;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::path::PathBuf;

/// Users that are told by name if they are not known.
const TOLD: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin recommend run 17 23                     (a line an item: user, item, score)
  dunlin recommend run --users today.txt --n 5   (one user a line; - for standard input)
  dunlin recommend run --new visitors.tsv        (users that were not there in training)
  dunlin recommend run --similar 50")]
pub(crate) struct Recommend {
    /// The run folder of mf or implicit
    run: PathBuf,
    /// Users, by their ids in the training data
    #[arg(value_name = "USER")]
    user: Vec<String>,
    /// A file with a user a line, - for standard input
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Everybody in the training data
    #[arg(long, conflicts_with_all = ["user", "users"])]
    all: bool,
    /// New users: what they have rated or taken, in the form of the training data
    #[arg(long, value_name = "DATA", conflicts_with_all = ["user", "users", "all"])]
    new: Option<String>,
    /// Items like this one instead, with how alike they are, 1 at most
    #[arg(long, value_name = "ITEM", conflicts_with_all = ["user", "users", "all", "new"])]
    similar: Option<String>,
    /// How many items each
    #[arg(long, default_value_t = 10)]
    n: usize,
    /// Print one JSON object a user
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    seen: Seen,
    #[command(flatten)]
    reading: Reading,
}

impl Recommend {
    pub(crate) fn run(self) -> Result<()> {
        let saved = SavedModel::load(&self.run, MODELS)?;
        let model = Recommender::new(&saved)?;
        let mut lists =
            Lists { saved: &saved, is_json: self.json, out: BufWriter::new(std::io::stdout()), done: Ok(()) };
        if let Some(item) = &self.similar {
            let number = saved.names.find_columns([item.as_str()])[0]
                .ok_or_else(|| unknown("item", item, &saved.names.columns))?;
            lists.write("item", item, &model.similar(number, self.n));
        } else if let Some(file) = &self.new {
            let new = self.newcomers(&saved, file)?;
            let rows = new.values().flat_map(|ratings| model.row_of(ratings)).collect();
            let rows = Factors { width: model.rows(&[]).width, values: rows };
            let names: Vec<&String> = new.keys().collect();
            let had: Vec<Vec<u32>> =
                new.values().map(|ratings| ratings.iter().map(|(item, _)| *item).collect()).collect();
            model.best(&rows, self.n, |at| &had[at], |at, best| lists.write("user", names[at], &best));
        } else {
            let (names, users) = self.asked(&saved)?;
            let seen = self.seen.read_all(&self.run, &saved)?;
            let Some(Contents::Ratings(seen)) = seen.blocks.first().map(|block| &block.contents) else {
                return Err(Error::Damaged("what users have already is no list of ratings".into()));
            };
            let had = |at: usize| items_of(seen, users[at]);
            model.best(&model.rows(&users), self.n, had, |at, best| lists.write("user", &names[at], &best));
        }
        lists.done.and_then(|()| lists.out.flush()).map_err(Error::io("cannot write to standard output"))
    }

    /// The users that are asked for, by name and by number.
    fn asked(&self, saved: &SavedModel) -> Result<(Vec<String>, Vec<u32>)> {
        let known = &saved.names.rows;
        if self.all {
            return Ok((known.clone(), (0..known.len() as u32).collect()));
        }
        let mut asked = self.user.clone();
        if let Some(file) = &self.users {
            let cannot = || Error::io(format!("cannot read {}", file.display()));
            let input: Box<dyn Read> = match file.as_os_str() == "-" {
                true => Box::new(std::io::stdin()),
                false => Box::new(std::fs::File::open(file).map_err(cannot())?),
            };
            for line in BufReader::new(input).lines() {
                let line = line.map_err(cannot())?;
                asked.extend(Some(line.trim()).filter(|user| !user.is_empty()).map(String::from));
            }
        }
        let Some(first) = asked.first() else {
            return Err(Error::Usage(
                "for whom? Give users by their ids, --users FILE with one a line, --all, --new DATA for new ones, or --similar ITEM"
                    .into(),
            ));
        };
        let numbers = saved.names.find_rows(asked.iter().map(String::as_str));
        if numbers.iter().all(Option::is_none) {
            return Err(unknown("user", first, known));
        }
        let (found, missing): (Vec<_>, Vec<_>) =
            asked.iter().zip(numbers).partition(|(_, number)| number.is_some());
        if !missing.is_empty() {
            let names: Vec<&str> = missing.iter().take(TOLD).map(|(name, _)| name.as_str()).collect();
            let more = if missing.len() > TOLD { ", ..." } else { "" };
            let (count, names) = (plural(missing.len(), "user"), names.join(", "));
            note(&format!(
                "dunlin: {count} not seen in training: {names}{more}; --new DATA is for new users"
            ));
        }
        Ok(found.into_iter().filter_map(|(name, number)| Some((name.clone(), number?))).unzip())
    }

    /// What each user of a file has rated or taken, of the items that are known.
    fn newcomers(&self, saved: &SavedModel, file: &str) -> Result<BTreeMap<String, Vec<(u32, f32)>>> {
        let options = ReadOptions { blocks: 1, ..self.reading.over(saved.evaluation_options())? };
        let Loaded { data, mut notes, .. } = Reader::new(&options).with_schema(saved.schema()).read(file)?;
        let Data { names, blocks, .. } = data;
        let items = saved.names.find_columns(names.columns.iter().map(String::as_str));
        let mut all: BTreeMap<String, Vec<(u32, f32)>> = BTreeMap::new();
        for block in &blocks {
            let Contents::Ratings(ratings) = &block.contents else { continue };
            for ((user, item), value) in ratings.users.iter().zip(&ratings.items).zip(&ratings.ratings) {
                let own = all.entry(names.rows[*user as usize].clone()).or_default();
                let Some(item) = items[*item as usize] else {
                    notes.unknown_columns += 1;
                    continue;
                };
                match own.iter_mut().find(|(other, _)| *other == item) {
                    // Counts add up, and of several ratings the last one holds.
                    Some((_, before)) => *before = if options.deeds { *before + value } else { *value },
                    None => own.push((item, *value)),
                }
            }
        }
        notes.understood.remarks.clear();
        tell(file, &notes);
        Ok(all)
    }
}

fn unknown(what: &str, name: &str, known: &[String]) -> Error {
    let near = if known.len() < 100_000 { did_you_mean(name, known) } else { String::new() };
    let new =
        if what == "user" { "; --new DATA recommends by what new users have rated or taken" } else { "" };
    let count = plural(known.len(), what);
    Error::Usage(format!("{what} {name:?} is none of the {count} in the training data{near}{new}"))
}

/// What is printed.
struct Lists<'a, Out> {
    saved: &'a SavedModel,
    is_json: bool,
    out: Out,
    done: std::io::Result<()>,
}

impl<Out: Write> Lists<'_, Out> {
    /// The list of a user or an item.
    fn write(&mut self, what: &str, name: &str, best: &[Scored]) {
        if self.done.is_err() {
            return;
        }
        let item = |scored: &Scored| self.saved.names.column_name(scored.item as usize);
        self.done = if self.is_json {
            let items = best.iter().map(|best| json!({"item": item(best), "score": shortest(best.score)}));
            writeln!(self.out, "{}", json!({what: name, "items": items.collect::<Vec<_>>()}))
        } else {
            let name = tsv_cell(name);
            best.iter()
                .try_for_each(|best| writeln!(self.out, "{name}\t{}\t{}", tsv_cell(&item(best)), best.score))
        };
    }
}
