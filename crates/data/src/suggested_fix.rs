//! The options that make a rejected table readable.

use std::fmt;

/// The options that a [`Fix`] may set.
const OPTIONS: [&str; 7] = ["header", "label", "ignore", "categorical", "numeric", "missing", "decimal"];

/// The text between an error message and its fix.
const FIX_SEPARATOR: &str = "; add";

/// The reading options that resolve an error.
///
/// Errors cross process boundaries as text, so a fix is part of the message: `...; add --ignore id --missing
/// mean`. [`Fix::split`] recovers it, and each front end renders it in its own syntax.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fix {
    options: Vec<(String, Vec<String>)>,
}

impl Fix {
    /// Splits an error message into the description of the problems and the fix, if it has one.
    pub fn split(message: &str) -> Option<(&str, Fix)> {
        let (problems, mut rest) = message.rsplit_once(FIX_SEPARATOR)?;
        let mut fix = Fix::default();
        while !rest.is_empty() {
            let (name, tail) = rest.strip_prefix(" --")?.split_once(' ')?;
            let (value, tail) = match tail.strip_prefix('\'') {
                Some(quoted) => quoted.split_once('\'')?,
                None => tail.split_at(tail.find(' ').unwrap_or(tail.len())),
            };
            fix.set(OPTIONS.iter().find(|option| **option == name)?, value.split(','));
            rest = tail;
        }
        (!fix.options.is_empty()).then_some((problems, fix))
    }

    /// Returns each option's name, without dashes, and its complete new value.
    pub fn options(&self) -> &[(String, Vec<String>)] {
        &self.options
    }

    /// Returns the command line `arguments` with this fix applied, quoted for a POSIX shell.
    pub fn command(&self, arguments: &[String]) -> String {
        let is_replaced =
            |flag: &str| self.options.iter().any(|(name, _)| flag.strip_prefix("--") == Some(name));
        let mut retained = Vec::new();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            if is_replaced(argument) {
                arguments.next();
            } else if !argument.split_once('=').is_some_and(|(flag, _)| is_replaced(flag)) {
                retained.push(shell_quote(argument));
            }
        }
        format!("{} {self}", retained.join(" "))
    }

    /// Returns whether a column can be selected by `name` in a fix. Other columns are selected by position.
    pub(crate) fn can_name(name: &str) -> bool {
        name != "auto"
            && !name.starts_with('-')
            && !name.contains(|c: char| c.is_control() || ",;'".contains(c))
    }

    pub(crate) fn set(&mut self, name: &str, values: impl IntoIterator<Item = impl Into<String>>) {
        self.options.push((name.into(), values.into_iter().map(Into::into).collect()));
    }

    /// Returns the message that [`Fix::split`] parses.
    pub(crate) fn append_to(&self, problems: &str) -> String {
        if self.options.is_empty() { problems.into() } else { format!("{problems}{FIX_SEPARATOR} {self}") }
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags =
            self.options.iter().map(|(name, values)| format!("--{name} {}", shell_quote(&values.join(","))));
        out.write_str(&flags.collect::<Vec<_>>().join(" "))
    }
}

fn shell_quote(argument: &str) -> String {
    let is_shell_safe = |c: char| c.is_alphanumeric() || "-_.,/:=+@%".contains(c);
    if !argument.is_empty() && argument.chars().all(is_shell_safe) {
        argument.into()
    } else {
        format!("'{}'", argument.replace('\'', "'\\''"))
    }
}
