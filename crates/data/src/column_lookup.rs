//! Lookup of a table's columns by the names that users and saved models give them.

/// Returns the position of `name` in `header`, preferring an exact match to one that ignores case and surrounding
/// whitespace.
pub(crate) fn by_name(header: &[impl AsRef<str>], name: &str) -> Option<usize> {
    let columns = || header.iter().map(AsRef::as_ref);
    columns().position(|column| column == name).or_else(|| {
        let name = name.trim().to_lowercase();
        columns().position(|column| column.trim().to_lowercase() == name)
    })
}

/// Works like [`by_name`], but also accepts a zero-based position below `width`.
pub(crate) fn by_name_or_position(header: &[impl AsRef<str>], width: usize, name: &str) -> Option<usize> {
    by_name(header, name).or_else(|| name.parse().ok().filter(|position| *position < width))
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
}
