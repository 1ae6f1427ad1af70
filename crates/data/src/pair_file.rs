//! Pair files, with `row row 1` or `row row -1` on each line and `#` comments. Fields may be quoted and
//! separated by spaces, commas, semicolons or tabs, and the file may have a header.
//!
//! Rows are zero-based indices into the training data; lines of the training file that hold no row do not
//! count. 1 or +1 marks the two rows as similar, and -1 or 0 as dissimilar. A pair that is listed twice
//! counts twice.

use super::input::Input;
use super::messages::{excerpt, with_separators};
use super::pairs::PairList;
use super::parse::{ParseResult, parse_integer};
use dunlin_error::{Error, Result};
use dunlin_text::{FieldSplitter, Hints, Separator, sniff};
use std::collections::HashMap;
use std::path::Path;

const EXPECTED_LINE: &str =
    "expected row row 1 (similar) or row row -1 (dissimilar) on each line, such as 0 17 1";

/// Reads pairs that refer to a dataset of `rows` rows.
///
/// # Errors
/// Returns [`Error::Data`] for an invalid line or a file without pairs, [`Error::Usage`] for standard input,
/// which only one process could read, and [`Error::Io`] if reading fails.
pub(crate) fn read(path: &Path, rows: usize) -> Result<PairList> {
    let name = path.display().to_string();
    if name == "-" {
        return Err(Error::Usage("pairs must be read from a file, not from - (standard input)".into()));
    }
    from_input(&mut Input::open(&name)?, rows)
}

fn from_input(input: &mut Input, rows: usize) -> Result<PairList> {
    let head: String = input.first_lines()?.lines().map(|line| without_comment(line) + "\n").collect();
    let dialect = sniff(&head, &Hints { worded: true, ..Hints::default() });
    let dialect = dialect.map_err(|error| input.file_error(error))?;
    let separator = match dialect.separator {
        Separator::Byte(b'\t') => Separator::Blanks, // Lines may mix tabs and spaces.
        other => other,
    };
    let header_lines = if dialect.names.is_empty() { 0 } else { dialect.first_line - 1 };
    input.skip(header_lines)?;
    let (mut list, mut seen_pairs, mut line_number) =
        (PairList::default(), HashMap::new(), header_lines as u64);
    let mut splitter = FieldSplitter::new(separator);
    input.for_each_line(|line| {
        line_number += 1;
        let line = &line[..memchr::memchr(b'#', line).unwrap_or(line.len())];
        if !splitter.add(line)? {
            return Err("unterminated quote on this line".into());
        }
        let fields: Vec<&[u8]> = splitter.fields().collect();
        let Some(([first, second], similar)) = parse_pair(line, &fields, rows)? else { return Ok(()) };
        let key = (first.min(second), first.max(second));
        let (was_similar, earlier_line) = *seen_pairs.entry(key).or_insert((similar, line_number));
        if was_similar != similar {
            let relation = |similar| if similar { "similar" } else { "dissimilar" };
            let (current, previous) = (relation(similar), relation(was_similar));
            return Err(format!(
                "rows {first} and {second} are {current} here but {previous} in line {earlier_line}; a pair cannot \
                 be both"
            ));
        }
        list.push(first, second, similar);
        Ok(())
    })?;
    if list.pairs.is_empty() {
        return Err(input.file_error(format!("no pairs; {EXPECTED_LINE}")));
    }
    Ok(list)
}

fn without_comment(line: &str) -> String {
    line.split('#').next().unwrap_or_default().into()
}

/// Parses the pair on a line. Returns `None` for an empty line.
fn parse_pair(line: &[u8], fields: &[&[u8]], rows: usize) -> ParseResult<Option<([usize; 2], bool)>> {
    let field_count = fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1);
    let (first, second, label) = match fields[..field_count] {
        [] => return Ok(None),
        [first, second, label] => (first, second, label),
        _ => return Err(format!("{:?} is not a pair; {EXPECTED_LINE}", excerpt(line.trim_ascii()))),
    };
    let (first, second) = (parse_row_index(first, rows)?, parse_row_index(second, rows)?);
    if first == second {
        return Err(format!("row {first} is paired with itself; a pair must consist of two different rows"));
    }
    let similar = match label {
        b"1" | b"+1" => true,
        b"-1" | b"0" => false,
        _ => {
            return Err(format!(
                "invalid pair label {:?}; expected 1 (similar), or -1 or 0 (dissimilar)",
                excerpt(label)
            ));
        }
    };
    Ok(Some(([first, second], similar)))
}

fn parse_row_index(token: &[u8], rows: usize) -> ParseResult<usize> {
    let snippet = || excerpt(token);
    let row = parse_integer(token)
        .ok_or_else(|| format!("invalid row {:?}; expected an integer from 0", snippet()))?;
    usize::try_from(row).ok().filter(|row| *row < rows).ok_or_else(|| {
        let (rows, last) = (with_separators(rows as u64), rows.saturating_sub(1));
        format!("row {}; the training data have {rows} rows, numbered from 0 to {last}", snippet())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dunlin_rng::stream;

    fn parse(bytes: &[u8]) -> Result<PairList> {
        from_input(&mut Input::new("p", Box::new(std::io::Cursor::new(bytes.to_vec())))?, 5)
    }

    #[test]
    fn each_line_is_parsed_as_a_pair() {
        let list = parse(b"# rows\n0 1 1\n\n3\t2 -1 # far\r\n  4 0 +1\n1 4 0\n1 0 1").unwrap();
        assert_eq!(list.pairs, [[0, 1], [3, 2], [4, 0], [1, 4], [1, 0]]);
        assert_eq!(list.similar, [true, false, true, false, true]);
    }

    #[test]
    fn spreadsheet_exports_are_accepted() {
        for text in [
            "0,1,1\n3,2,-1\n",
            "first;second;similar\r\n0;1;1\r\n3;2;-1\r\n;;\r\n",
            "\"0\",\"1\",\"1\",\n\"3\",\"2\",\"-1\",\n",
            "# rows\rfirst\tsecond\tsimilar\r0\t1\t1\r3\t2\t-1",
        ] {
            let list = parse(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!((list.pairs, list.similar), (vec![[0, 1], [3, 2]], vec![true, false]), "{text}");
        }
    }

    #[test]
    fn invalid_pairs_are_reported_with_their_line() {
        let cases: [(&str, &[&str]); 11] = [
            ("0 1 1\n0 2\n", &["p:2", "\"0 2\"", "row row -1"]),
            ("0 1 1 1\n", &["p:1", "\"0 1 1 1\""]),
            ("0 1 2\n", &["p:1", "\"2\"", "1 (similar)", "-1 or 0"]),
            ("0 5 1\n", &["p:1", "row 5", "5 rows", "0 to 4"]),
            ("99999999999999999999 0 1\n", &["p:1", "99999999999999999999"]),
            ("-1 0 1\n", &["p:1", "\"-1\"", "from 0"]),
            ("a 0 1\n", &["p:1", "\"a\"", "integer"]),
            ("3 3 -1\n", &["p:1", "row 3", "itself"]),
            ("0 1 1\n2 3 1\n1 0 -1\n", &["p:3", "dissimilar here", "similar in line 1"]),
            ("", &["p: no pairs", "row row 1"]),
            ("\n# nothing\n", &["p: no pairs"]),
        ];
        for (text, parts) in cases {
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(parts.iter().all(|part| error.contains(part)), "{text:?}: {error}");
        }
    }

    #[test]
    fn random_bytes_do_not_panic() {
        for seed in 0..2000 {
            let mut rng = stream(seed, "pair bytes", &[]);
            let alphabet = b"0123456789 -+#\t\r\n\n1 \xff\x00a.";
            let bytes: Vec<u8> = (0..rng.below(60)).map(|_| alphabet[rng.below(alphabet.len())]).collect();
            if let Ok(list) = parse(&bytes) {
                assert!(list.pairs.iter().all(|[a, b]| a != b && *a < 5 && *b < 5), "seed {seed}");
            }
        }
    }
}
