//! The `dunlin` command. It parses arguments and calls the libraries. Results go to standard output, and
//! everything else to standard error.
//!
//! Each error determines its exit code ([`Error::status`]): 0 for success, 1 for a general error, 2 for
//! invalid arguments or data, 3 for a resumable interruption, 4 for a failed rank, 5 for divergence and 8
//! for input that was lost with its host.

mod commands;
mod flags;
mod run_file;

use clap::Parser;
use dunlin::Error;
use dunlin::data::Fix;
use dunlin_runtime::{console, train};
use std::process::ExitCode;

/// Fault-tolerant distributed machine learning. Choose a model, a synchronization strategy and a cluster
/// backend independently.
#[derive(Debug, Parser)]
#[command(name = "dunlin", version, arg_required_else_help = true, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: commands::Command,
}

fn main() -> ExitCode {
    train::run_if_child();
    let outcome = match Arguments::try_parse() {
        Ok(arguments) => arguments.command.run(),
        Err(error) if is_help(&error) => error.exit(),
        Err(error) => Err(Error::Usage(one_line_message(&error))),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Returns whether the user asked for help or the version, or gave no arguments.
fn is_help(error: &clap::Error) -> bool {
    use clap::error::ErrorKind;
    let kinds = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayVersion,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
    ];
    kinds.contains(&error.kind())
}

/// Formats a clap error on one line. Removes the usage text and the `-- VALUE` tip, which applies to no
/// argument here, and clarifies number parsing errors.
fn one_line_message(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let text = text
        .replace("invalid digit found in string", "expected a non-negative integer")
        .replace("cannot parse integer from empty string", "expected a non-negative integer")
        .replace("number too large to fit in target type", "the number is too large")
        .replace("invalid float literal", "expected a number")
        .replace("cannot parse float from empty string", "expected a number");
    let lines =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.contains(" as a value, use '--"));
    let lines =
        lines.take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more information"));
    let text = lines.map(|line| line.trim_start_matches("error: ")).collect::<Vec<_>>().join("; ");
    format!("{}; see --help for usage", text.replace(":; ", ": "))
}

fn report_error(error: &Error) -> ExitCode {
    if matches!(error, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::BrokenPipe) {
        return ExitCode::SUCCESS; // the reader, such as `head`, has all the output it needs
    }
    let mut message = error.to_string();
    if let Some((problems, fix)) = Fix::split(&message) {
        message = format!("{problems}; run: {}", fix.command(&printable_arguments()));
    }
    console::log_line(&format!("dunlin: {}", message.replace('\n', "; ")));
    ExitCode::from(error.status())
}

/// Returns the command line with a placeholder for the shared secret, which must not reach logs.
fn printable_arguments() -> Vec<String> {
    let mut arguments: Vec<String> = Vec::new();
    for argument in std::env::args_os() {
        arguments.push(match argument.to_string_lossy() {
            _ if arguments.last().is_some_and(|last| last == "--token") => "TOKEN".into(),
            argument if argument.starts_with("--token=") => "--token=TOKEN".into(),
            argument => argument.into(),
        });
    }
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::TrainFlags;

    #[test]
    fn former_flag_names_are_aliases_of_the_standard_ones() {
        let parse = |line: &str| format!("{:?}", Arguments::try_parse_from(line.split(' ')).unwrap());
        for (command, standard, former, rest) in [
            ("train", "--compression", "--transfer", "f16"),
            ("train", "--heartbeat-timeout", "--lost-after", "3"),
            ("run -n 2", "--min-workers", "--least", "1 --replace -- true"),
            ("spot run", "--non-preemptible", "--stays", "-- true"),
        ] {
            assert_eq!(
                parse(&format!("dunlin {command} {standard} {rest}")),
                parse(&format!("dunlin {command} {former} {rest}"))
            );
            let error = Arguments::try_parse_from(format!("dunlin {command} --help").split(' ')).unwrap_err();
            let help = error.to_string();
            assert!(help.lines().any(|line| line.trim_start().starts_with(standard)), "{help}");
            assert!(help.contains(&format!("{former}]")), "{help}");
        }
    }

    #[test]
    fn run_files_accept_standard_and_former_keys() {
        for text in ["compression = 'f16'\nheartbeat_timeout = 3.0", "transfer = 'f16'\nlost_after = 3.0"] {
            let flags: TrainFlags = toml::from_str(text).unwrap();
            assert_eq!((flags.compression.as_deref(), flags.heartbeat_timeout), (Some("f16"), Some(3.0)));
        }
    }
}
