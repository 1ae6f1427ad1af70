//! `dunlin models`: lists the built-in models and their settings.

use dunlin::Result;
use dunlin::model::Model;
use dunlin_models::MODELS;
use dunlin_runtime::console::print_line;
use serde_json::{Value, json};
use std::fmt::Write as _;

#[derive(Debug, clap::Args)]
pub(crate) struct Models {
    /// Model whose settings, tables, metrics and strategies to show
    model: Option<String>,
    /// Print one JSON object per model
    #[arg(long)]
    json: bool,
}

impl Models {
    pub(crate) fn run(self) -> Result<()> {
        let selected = match &self.model {
            Some(name) => std::slice::from_ref(dunlin_models::find(name)?),
            None => MODELS,
        };
        if self.json {
            return selected.iter().try_for_each(|model| print_line(&to_json(model)));
        }
        if self.model.is_some() {
            return selected.iter().try_for_each(|model| print_line(&describe(model).trim_end()));
        }
        for model in selected {
            let strategies = strategies(model).join(", ");
            print_line(&format!(
                "{:<10} {} ({} data; {strategies})",
                model.name,
                model.about,
                data_kind(model)
            ))?;
        }
        print_line(&"\nRun `dunlin models NAME` for a model's settings, tables and metrics")
    }
}

fn data_kind(model: &Model) -> String {
    format!("{:?}", model.data).to_lowercase()
}

fn strategies(model: &Model) -> Vec<&'static str> {
    model.strategies.iter().map(|kind| kind.name()).collect()
}

/// Lists the values that `--strategy` accepts, starting with the default.
fn strategy_list(model: &Model) -> String {
    let mut names: Vec<String> = strategies(model).into_iter().map(String::from).collect();
    if let Some(index) = names.iter().position(|name| name == "rotation") {
        names.insert(index + 1, "rotation:async".into());
    }
    if let Some(first) = names.first_mut() {
        first.push_str(" (default)");
    }
    names.join(", ")
}

/// Returns the type name of a setting, inferred from its default value. The names are part of the JSON
/// output.
fn type_name(default: &Value) -> &'static str {
    match default {
        Value::Bool(_) => "true or false",
        Value::Number(number) if number.is_u64() => "whole number",
        Value::Number(_) => "number",
        _ => "word",
    }
}

fn to_json(model: &Model) -> Value {
    let (defaults, details) = ((model.defaults)(), model.details);
    let settings = details.settings.iter().map(|setting| {
        let default = &defaults[setting.name];
        json!({"name": setting.name, "type": type_name(default), "default": default, "range": setting.range,
            "meaning": setting.meaning})
    });
    let tables = details
        .tables
        .iter()
        .map(|table| json!({"name": table.name, "shape": table.shape, "meaning": table.meaning}));
    let metrics = details.metrics.iter().map(
        |metric| json!({"name": metric.name, "meaning": metric.meaning, "needs_test": metric.needs_test}),
    );
    json!({
        "model": model.name, "about": model.about, "data": data_kind(model), "strategies": strategies(model), "epochs": model.epochs,
        "takes_weights": details.takes_weights,
        "settings": defaults, "about_settings": settings.collect::<Vec<_>>(),
        "tables": tables.collect::<Vec<_>>(), "metrics": metrics.collect::<Vec<_>>(),
        "predicts": details.predicts, "example": details.example,
    })
}

/// Returns the full text description of a model.
fn describe(model: &Model) -> String {
    let (defaults, details) = ((model.defaults)(), model.details);
    let mut text = format!("{}: {}\n", model.name, model.about);
    let mut line = |line: String| {
        let _ = writeln!(text, "{}", line.trim_end()); // writing to a String cannot fail
    };
    let weights = if details.takes_weights { "; rows may have weights (--weight COLUMN)" } else { "" };
    line(format!("\ndata        {}{weights}", data_kind(model)));
    line(format!("strategies  {}", strategy_list(model)));
    line(format!("epochs      at most {}, unless --epochs is set", model.epochs));
    // Users' scripts find the settings between the words "settings," and "tables", so keep both.
    line("\nsettings, given as --set NAME=VALUE: default, type, range".into());
    for setting in details.settings {
        let value = &defaults[setting.name];
        let default = value.as_str().map_or_else(|| value.to_string(), String::from);
        let range_implies_type = matches!(value, Value::Bool(_) | Value::String(_));
        let type_prefix = if range_implies_type { String::new() } else { format!("{}, ", type_name(value)) };
        line(format!("  {:<15} {default:<9} {type_prefix}{}", setting.name, setting.range));
        line(format!("  {:<15} {:<9} {}", "", "", setting.meaning));
    }
    line("\ntables: shape, contents of a row".into());
    for table in details.tables {
        line(format!("  {:<15} {}", table.name, table.shape));
        line(format!("  {:<15} {}", "", table.meaning));
    }
    line("\nmetrics".into());
    for metric in details.metrics {
        let test = if metric.needs_test { " (with --test)" } else { "" };
        line(format!("  {}{test}", metric.name));
        line(format!("  {:<15} {}", "", metric.meaning));
    }
    line(format!("\npredict     {}", details.predicts));
    line(format!("example     {}", details.example));
    text
}
