//! The error for a table that needs more options: all of its problems, and the options that resolve them.

use super::columns::{Columns, Plan, Role};
use super::profile::{ColumnType, Profile};
use crate::messages::{join_truncated, with_separators};
use crate::{Fix, Missing};

/// The maximum number of categorical columns that a fix names; beyond that it uses `auto`.
const MAX_NAMED_COLUMNS: usize = 8;

/// The positions of the columns that need an option, with the number of affected rows where it matters.
#[derive(Default)]
struct ProblemColumns {
    categorical: Vec<usize>,
    identifiers: Vec<usize>,
    dates: Vec<usize>,
    non_numeric: Vec<(usize, u64)>,
    missing: Vec<(usize, u64)>,
}

/// Returns the message for a table on which `plan` failed with `first_problem`.
pub(super) fn describe(first_problem: &str, columns: &Columns, plan: &Plan, profile: &Profile) -> String {
    let problem_columns = ProblemColumns::new(columns, plan, profile);
    let name = |position: &usize| format!("{:?}", plan.column_names[*position]);
    let name_with_count =
        |(position, rows): &(usize, u64)| format!("{} ({})", name(position), with_separators(*rows));
    let lists = [
        ("categorical columns", join_truncated(problem_columns.categorical.iter().map(name))),
        ("IDs or free text", join_truncated(problem_columns.identifiers.iter().map(name))),
        ("dates", join_truncated(problem_columns.dates.iter().map(name))),
        (
            "other values in numeric columns",
            join_truncated(problem_columns.non_numeric.iter().map(name_with_count)),
        ),
        ("missing values", join_truncated(problem_columns.missing.iter().map(name_with_count))),
    ];
    let mut problems = vec![first_problem.to_string()];
    problems.extend(plan.ambiguities().skip(1).cloned());
    problems.extend(
        lists.iter().filter(|(_, list)| !list.is_empty()).map(|(heading, list)| format!("{heading}: {list}")),
    );
    if let Some(position) =
        problem_columns.identifiers.iter().find(|position| columns.is_free_text(**position))
    {
        problems.push(format!(
            "to count the words of a column instead of ignoring it, use --text {}",
            name(position)
        ));
    }
    let has_no_numbers =
        |position: &usize| profile.columns[*position].values > 0 && !profile.columns[*position].has_numbers();
    if let Some(label) =
        plan.label().filter(|position| columns.reader.options.is_regression() && has_no_numbers(position))
    {
        problems.push(format!(
            "regression needs numbers in the label {}; to predict classes, use softmax",
            name(&label)
        ));
    }
    let fix = problem_columns.fix(columns, plan, first_problem);
    if let Some(label) = plan.label().filter(|_| plan.is_label_guessed && plan.label_ambiguity.is_none()) {
        problems.push(format!("the label is assumed to be {}", name(&label)));
    }
    fix.append_to(&problems.join("; "))
}

impl ProblemColumns {
    fn new(columns: &Columns, plan: &Plan, profile: &Profile) -> ProblemColumns {
        let (options, is_training) = (columns.reader.options, columns.reader.is_training());
        let mut problem_columns = ProblemColumns::default();
        for (position, column) in profile.columns.iter().enumerate() {
            let format = &plan.formats[position];
            let non_numeric = column.non_numeric(&format.unit);
            let (is_numeric, mut missing) = match plan.roles[position] {
                Role::Number(_) if is_training && !format.is_declared => match column.column_type() {
                    ColumnType::Date => {
                        problem_columns.dates.push(position);
                        continue;
                    }
                    column_type
                        if column_type == ColumnType::Identifier || columns.is_numeric_id(position) =>
                    {
                        problem_columns.identifiers.push(position);
                        continue;
                    }
                    ColumnType::Categorical => {
                        problem_columns.categorical.push(position);
                        (false, column.missing)
                    }
                    _ => (true, column.missing),
                },
                Role::Number(_) => (true, column.missing),
                Role::Label if options.ignores_labels() => continue,
                Role::Label if options.is_regression() => (column.has_numbers(), column.missing),
                Role::Label if !plan.is_numeric_label => (false, column.missing_classes),
                Role::Label | Role::Categorical(_) | Role::Weight => (false, column.missing),
                Role::Vector(_) | Role::Text | Role::Skip | Role::Empty => continue,
            };
            if format.is_declared {
                missing += non_numeric;
            } else if is_numeric && non_numeric > 0 && non_numeric < column.values {
                problem_columns.non_numeric.push((position, non_numeric));
            }
            if missing > 0 && options.missing == Missing::Refuse {
                problem_columns.missing.push((position, missing));
            }
        }
        problem_columns
    }

    fn fix(&self, columns: &Columns, plan: &Plan, first_problem: &str) -> Fix {
        let options = columns.reader.options;
        let selector = |position: usize| match &plan.column_names[position] {
            column_name if Fix::can_name(column_name) => column_name.clone(),
            _ => position.to_string(),
        };
        // A fix replaces the option, so it repeats the columns that the user already gave.
        let extend_option = |current: &[String], added: &[usize]| -> Vec<String> {
            let auto = current.iter().filter(|name| *name == "auto").cloned();
            let current = current.iter().filter_map(|name| columns.find(name));
            auto.chain(current.chain(added.iter().copied()).map(selector)).collect()
        };
        let mut fix = Fix::default();
        let ignored = [&self.identifiers[..], &self.dates].concat();
        // Name the guessed label in the fix, because the fix changes column types, which could change the
        // guess.
        if plan.is_label_guessed
            && (plan.label_ambiguity.is_some() || ignored.len() + self.categorical.len() > 0)
        {
            fix.set("label", [plan.label().map_or("none".into(), selector)]);
        }
        if !ignored.is_empty() {
            fix.set("ignore", extend_option(&options.ignore, &ignored));
        }
        if self.categorical.len() > MAX_NAMED_COLUMNS && !options.infers_categorical() {
            fix.set("categorical", [vec!["auto".into()], extend_option(&options.categorical, &[])].concat());
        } else if !self.categorical.is_empty() {
            fix.set("categorical", extend_option(&options.categorical, &self.categorical));
        }
        if !self.non_numeric.is_empty() {
            let added: Vec<usize> = self.non_numeric.iter().map(|(position, _)| *position).collect();
            fix.set("numeric", extend_option(&options.numeric_columns(), &added));
        }
        let has_missing_values = self.missing.len() + self.non_numeric.len() > 0
            || first_problem.ends_with(super::parser::EMPTY_ROW_ERROR);
        if has_missing_values && options.missing == Missing::Refuse {
            let lacks_means = !columns.reader.is_training() && plan.names.means.len() < plan.numeric_count;
            fix.set("missing", [if lacks_means { "drop" } else { "mean" }]);
        }
        if plan.decimal_ambiguity.is_some() {
            fix.set("decimal", [if plan.suggests_comma { "comma" } else { "point" }]);
        }
        fix
    }
}
