//! Parses a profile from a CSV table of measured or simulated iteration times.

use super::{BUILT_IN, ProfileFile};
use crate::profile::{Allowed, Costs, Dollars, Layers, Network};

/// The columns of the table; others may follow.
const COLUMNS: [&str; 7] = ["model", "global_batch", "micro_batch", "dp", "pp", "iter_ms", "samples_per_s"];

/// Reads the rows for `model`. If it is `None`, the table must contain a single model.
pub(super) fn parse(text: &str, model: Option<&str>) -> Result<ProfileFile, String> {
    let mut lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    let (_, header) = lines.next().ok_or("the file is empty; expected JSON or CSV")?;
    let header: Vec<&str> = header.split(',').map(str::trim).collect();
    if !header.starts_with(&COLUMNS) {
        return Err(format!("line 1: the columns are {}; expected {}", header.join(","), COLUMNS.join(",")));
    }
    let mut file: Option<ProfileFile> = None;
    for (line_index, line) in lines {
        let fields: Vec<&str> = line.split(',').map(str::trim).collect();
        let at_line = |problem: String| format!("line {}: {problem}", line_index + 1);
        if fields.len() < COLUMNS.len() {
            return Err(at_line(format!("{} fields; expected {}", fields.len(), COLUMNS.len())));
        }
        if model.is_some_and(|model| model != fields[0]) {
            continue;
        }
        let integer = |column: usize| {
            fields[column].parse::<u32>().map_err(|_| {
                at_line(format!("{} is {}; expected an integer", COLUMNS[column], fields[column]))
            })
        };
        let rate: f64 = fields[6]
            .parse()
            .map_err(|_| at_line(format!("samples_per_s is {}; expected a number", fields[6])))?;
        let file = match &mut file {
            Some(file) => file,
            None => file.insert(empty_profile(fields[0], integer(1)?, integer(2)?)),
        };
        if file.name != fields[0] {
            return Err(at_line(format!(
                "found model {} after rows for {}; select one with --model",
                fields[0], file.name
            )));
        }
        file.throughput.push((integer(3)?, integer(4)?, rate));
    }
    let mut file = file.ok_or_else(|| match model {
        Some(model) => format!("no rows for model {model}"),
        None => "no rows after the header".to_string(),
    })?;
    if file.layers.is_empty() {
        let max_depth = file.throughput.iter().map(|row| row.1).max().unwrap_or(1);
        file.layers = vec![Layers::new(max_depth as usize, 0.0)];
    }
    Ok(file)
}

/// Returns a profile with an empty throughput table. Its other values come from the built-in profile called
/// `name` or, if there is none, from the defaults.
fn empty_profile(name: &str, global_batch: u32, micro_batch: u32) -> ProfileFile {
    let built_in = BUILT_IN.iter().find(|(known, _)| *known == name);
    let built_in = built_in.and_then(|(_, text)| serde_json::from_str::<ProfileFile>(text).ok());
    match built_in {
        Some(file) => ProfileFile {
            global_batch,
            micro_batch,
            throughput: Vec::new(),
            allowed: Allowed::default(),
            ..file
        },
        None => ProfileFile {
            name: name.to_string(),
            description: String::new(),
            source: "a table of iterations".to_string(),
            global_batch,
            micro_batch,
            dollars_per_hour: Dollars::default(),
            allowed: Allowed::default(),
            costs: Costs::default(),
            bytes_per_parameter: super::default_bytes_per_parameter(),
            cut_points: 0,
            redundancy_overhead: super::default_redundancy_overhead(),
            layers: Vec::new(),
            network: Network::default(),
            throughput: Vec::new(),
            simulated_rates: Default::default(),
        },
    }
}
