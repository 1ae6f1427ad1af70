//! `dunlin recommend`: top items for users, and similar items.

use crate::flags::{LimitArgs, RankArgs, ReadArgs, SeenItemsArgs, log_notes_on_rank_0, log_on_rank_0};
use dunlin::data::distributed::Group;
use dunlin::data::{LoadedData, ReadOptions, Reader, read_ids};
use dunlin::model::SavedModel;
use dunlin::util::humanize::did_you_mean;
use dunlin::{Error, Result};
use dunlin_models::recommend::{StreamedRecommender, ratings_by_user};
use dunlin_report::format::plural;
use dunlin_report::output;
use dunlin_report::recommendations::{self, Queries};
use dunlin_runtime::console::log_line;
use dunlin_runtime::output_paths::stored_inputs;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;

/// The maximum number of unknown users to name in a warning.
const MAX_LISTED_USERS: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  dunlin recommend run 17 23                     (one line per item: user, item, score)
  dunlin recommend run --users today.txt --n 5   (one user per line; - for standard input)
  dunlin recommend run --new visitors.tsv        (users not seen in training)
  dunlin recommend run --similar 50")]
pub(crate) struct Recommend {
    /// Run directory of an mf or implicit model, or its URL
    run: PathBuf,
    /// User IDs from the training data
    #[arg(value_name = "USER")]
    user: Vec<String>,
    /// File with one user ID per line, Parquet or Arrow files with one column or the user column, or - for standard input
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Recommend for all users in the training data
    #[arg(long, conflicts_with_all = ["user", "users"])]
    all: bool,
    /// Recommend for new users, given their ratings or interactions in the format of the training data
    #[arg(long, value_name = "DATA", conflicts_with_all = ["user", "users", "all"])]
    new: Option<String>,
    /// List the items most similar to this one, with their similarity (at most 1)
    #[arg(long, value_name = "ITEM", conflicts_with_all = ["user", "users", "all", "new"])]
    similar: Option<String>,
    /// Number of items per list
    #[arg(long, default_value_t = 10)]
    n: usize,
    /// Print one JSON object per user
    #[arg(long)]
    json: bool,
    /// Write to this file or URL, as Parquet or CSV if its name ends in .parquet or .csv [default: standard output]
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    seen: SeenItemsArgs,
    #[command(flatten)]
    pub(super) limits: LimitArgs,
    #[command(flatten)]
    read_args: ReadArgs,
    #[command(flatten)]
    ranks: RankArgs,
}

impl Recommend {
    pub(crate) fn run(self) -> Result<()> {
        let Recommend { all, new, similar, n, json, output, seen, read_args, .. } = &self;
        let options: &[(&str, &dyn Debug)] = &[
            ("--all, --new or --similar", &(all, new, similar)),
            ("--n", n),
            ("--json", json),
            ("--output", output),
            ("--seen or --include-seen", seen),
            ("options for reading data", read_args),
        ];
        self.ranks.run("recommend", options, &self.inputs(), |group| self.run_in(group))
    }

    fn run_in(&self, group: Group) -> Result<()> {
        if let Some(path) = self.output.as_ref().filter(|_| group.rank() == 0) {
            output::check_path(path, || [stored_inputs(&self.run), self.inputs()].concat(), self.json)?;
        }
        let predictor = self.limits.open(&self.run, group)?;
        let (saved_model, recommender) = (predictor.model(), StreamedRecommender::new(&predictor)?);
        let destination = (self.output.as_deref(), self.json);
        let warning = if let Some(item) = &self.similar {
            let index = saved_model.names.find_columns([item.as_str()])[0]
                .ok_or_else(|| unknown_id_error("item", item, &saved_model.names.columns))?;
            recommendations::write(
                saved_model,
                Queries::Items(std::slice::from_ref(item)),
                destination,
                group,
                |sink| recommender.similar_items(index, self.n, sink),
            )
        } else if let Some(file) = &self.new {
            let (names, ratings): (Vec<_>, Vec<_>) =
                self.read_new_users(saved_model, file, group)?.into_iter().unzip();
            let excluded = self.seen.read_for_new_users(&self.run, &predictor, group, &names, &ratings)?;
            recommendations::write(saved_model, Queries::Users(&names), destination, group, |sink| {
                recommender.recommend_for_new_users(&ratings, &excluded, self.n, group, sink)
            })
        } else if self.all {
            let seen = self.seen.read_all(&self.run, &predictor, group, true)?;
            recommendations::write(
                saved_model,
                Queries::Users(&saved_model.names.rows),
                destination,
                group,
                |sink| recommender.recommend_for_all_users(self.n, &seen, group, sink),
            )
        } else {
            let (names, users) = self.requested_users(saved_model, group)?;
            let seen = self.seen.read_all(&self.run, &predictor, group, false)?;
            recommendations::write(saved_model, Queries::Users(&names), destination, group, |sink| {
                recommender.recommend_for_users(&users, self.n, &seen, group, sink)
            })
        }?;
        warning.iter().for_each(|warning| log_line(&format!("dunlin: warning: {warning}")));
        Ok(())
    }

    fn inputs(&self) -> Vec<String> {
        let users = self.users.iter().map(|file| file.display().to_string());
        users.chain(self.seen.seen.clone()).chain(self.new.clone()).collect()
    }

    /// Returns the names and indices of the requested users.
    fn requested_users(&self, saved_model: &SavedModel, group: Group) -> Result<(Vec<String>, Vec<u32>)> {
        let known_ids = &saved_model.names.rows;
        let mut requested = self.user.clone();
        if let Some(file) = &self.users {
            let header = self.read_args.apply_to(ReadOptions::default())?.header;
            let (ids, warnings) =
                read_ids(&file.to_string_lossy(), saved_model.schema(), header == Some(true))?;
            warnings.iter().for_each(|warning| log_on_rank_0(group, &format!("dunlin: warning: {warning}")));
            let is_header = |id: &String| {
                header.is_none() && saved_model.schema().has_named_column(id) && !known_ids.contains(id)
            };
            let header_lines = usize::from(ids.first().is_some_and(is_header));
            requested.extend(ids.into_iter().skip(header_lines));
            if requested.is_empty() {
                return Err(Error::Usage(format!(
                    "--users {}: no user IDs; write one per line",
                    file.display()
                )));
            }
        }
        let Some(first) = requested.first() else {
            return Err(Error::Usage(
                "no users specified; pass user IDs, --users FILE, --all, --new DATA or --similar ITEM".into(),
            ));
        };
        let indices = saved_model.names.find_rows(requested.iter().map(String::as_str));
        if indices.iter().all(Option::is_none) {
            let has_columns =
                self.user.is_empty() && requested.iter().all(|id| id.contains([',', ';', '\t']));
            return Err(match self.users.as_ref().filter(|_| has_columns) {
                Some(file) => Error::Usage(format!(
                    "--users {}: {first:?} is not a user in the training data, and seems to have several columns; write \
                     only the IDs, one per line (in pandas, pass index=False)",
                    file.display()
                )),
                None => unknown_id_error("user", first, known_ids),
            });
        }
        let (known_users, unknown_users): (Vec<_>, Vec<_>) =
            requested.iter().zip(indices).partition(|(_, index)| index.is_some());
        if !unknown_users.is_empty() {
            let names: Vec<&str> =
                unknown_users.iter().take(MAX_LISTED_USERS).map(|(name, _)| name.as_str()).collect();
            let ellipsis = if unknown_users.len() > MAX_LISTED_USERS { ", ..." } else { "" };
            let (count, names) = (plural(unknown_users.len(), "user"), names.join(", "));
            log_on_rank_0(
                group,
                &format!(
                    "dunlin: {count} not seen in training: {names}{ellipsis}; use --new DATA for new users"
                ),
            );
        }
        Ok(known_users.into_iter().filter_map(|(name, index)| Some((name.clone(), index?))).unzip())
    }

    /// Reads the ratings of each user in `file`, skipping unknown items.
    fn read_new_users(
        &self,
        saved_model: &SavedModel,
        file: &str,
        group: Group,
    ) -> Result<BTreeMap<String, Vec<(u32, f32)>>> {
        let options = ReadOptions { blocks: 1, ..self.read_args.apply_to(saved_model.evaluation_options())? };
        let LoadedData { data, mut notes, .. } =
            Reader::new(&options).with_schema(saved_model.schema()).read(file)?;
        let (by_user, unknown_items) = ratings_by_user(saved_model, &data, options.deeds);
        notes.unknown_columns += unknown_items;
        log_notes_on_rank_0(group, file, &notes);
        Ok(by_user)
    }
}

fn unknown_id_error(kind: &str, name: &str, known_ids: &[String]) -> Error {
    let suggestion = if known_ids.len() < 100_000 { did_you_mean(name, known_ids) } else { String::new() };
    let hint = if kind == "user" {
        "; use --new DATA to recommend for new users from their interactions"
    } else {
        ""
    };
    let count = plural(known_ids.len(), kind);
    Error::Usage(format!("{kind} {name:?} is not among the {count} in the training data{suggestion}{hint}"))
}
