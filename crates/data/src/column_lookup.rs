//! Lookup of a table's columns by the names that users and saved models give them.

use std::collections::HashMap;

/// Returns the spelling that names share if they differ only in case and surrounding whitespace.
fn normalize(name: &str) -> String {
    name.trim().to_lowercase()
}

/// Returns the position of `name` in `header`, preferring an exact match to one that ignores case and surrounding
/// whitespace.
pub(crate) fn by_name(header: &[impl AsRef<str>], name: &str) -> Option<usize> {
    let columns = || header.iter().map(AsRef::as_ref);
    columns().position(|column| column == name).or_else(|| {
        let name = normalize(name);
        columns().position(|column| normalize(column) == name)
    })
}

/// Works like [`by_name`], but also accepts a zero-based position below `width`.
pub(crate) fn by_name_or_position(header: &[impl AsRef<str>], width: usize, name: &str) -> Option<usize> {
    by_name(header, name).or_else(|| name.parse().ok().filter(|position| *position < width))
}

/// An index of a header, for looking up many names.
pub(crate) struct ColumnIndex<'a> {
    exact: HashMap<&'a str, usize>,
    normalized: HashMap<String, usize>,
}

impl<'a> ColumnIndex<'a> {
    pub(crate) fn new(header: &'a [String]) -> ColumnIndex<'a> {
        // In reverse order, the first of several equal names replaces the others.
        let columns = || header.iter().enumerate().rev();
        ColumnIndex {
            exact: columns().map(|(position, name)| (name.as_str(), position)).collect(),
            normalized: columns().map(|(position, name)| (normalize(name), position)).collect(),
        }
    }

    /// Returns the result of [`by_name`].
    pub(crate) fn find(&self, name: &str) -> Option<usize> {
        self.exact.get(name).or_else(|| self.normalized.get(&normalize(name))).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exact_names_precede_other_spellings_and_positions() {
        let header = ["ID", "id", "Größe", "0"];
        let found = ["id", "Id", " GRÖßE", "0", "2", "4"].map(|name| by_name_or_position(&header, 4, name));
        assert_eq!(found, [Some(1), Some(0), Some(2), Some(3), Some(2), None]);
    }

    #[test]
    fn an_index_finds_the_first_exact_name_and_otherwise_the_first_other_spelling() {
        let header = ["ID", "id", "Größe", "id"].map(String::from);
        let (index, names) = (ColumnIndex::new(&header), ["id", "Id", " GRÖßE", "x"]);
        assert_eq!(names.map(|name| index.find(name)), [Some(1), Some(0), Some(2), None]);
        assert_eq!(names.map(|name| index.find(name)), names.map(|name| by_name(&header, name)));
    }
}
