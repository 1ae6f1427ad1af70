//! Reads and completes the command line that a launcher starts.

use dunlin::Result;
use dunlin::run::Run;

/// A function that parses and validates the arguments of a `train` command.
pub type Resolver<'a> = &'a dyn Fn(&[String]) -> Result<Run>;

/// Returns `command` from the word `train` on, if it trains a built-in model.
pub(super) fn train_arguments(command: &[String]) -> Option<&[String]> {
    let arguments = command.strip_prefix(&["dunlin".to_owned()]).unwrap_or(command);
    arguments.first().is_some_and(|word| word == "train").then_some(arguments)
}

/// Returns the value of `flag` in `command`, written as `--flag value` or `--flag=value`.
pub(super) fn flag_value(command: &[String], flag: &str) -> Option<String> {
    let index =
        command.iter().position(|argument| argument == flag || argument.starts_with(&format!("{flag}=")))?;
    match command[index].split_once('=') {
        Some((_, value)) => Some(value.into()),
        None => command.get(index + 1).cloned(),
    }
}

/// Appends `--out` and `--resume` to a `train` command if only its run file sets them, because launchers read only the flags.
///
/// # Errors
/// Returns the error of `resolve`.
pub fn add_run_file_output(command: &mut Vec<String>, resolve: Resolver<'_>) -> Result<()> {
    let has_run_file = command.iter().any(|word| word.ends_with(".toml"));
    let Some(arguments) = train_arguments(command).filter(|_| has_run_file) else { return Ok(()) };
    let run = resolve(arguments)?;
    if let (None, Some(out)) = (flag_value(command, "--out"), run.out) {
        command.push(format!("--out={}", out.display()));
    }
    if run.resume && !command.iter().any(|word| word == "--resume") {
        command.push("--resume".into());
    }
    Ok(())
}
