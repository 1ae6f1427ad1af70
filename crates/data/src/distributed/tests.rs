//! Property tests: any number of ranks loads exactly what the serial reader does.

use super::*;
use crate::columnar::tests::{ENCODINGS, encode, vectors};
use crate::testing::TestDir;
use crate::{
    Batches, Block, ClassWeights, Data, HoldOut, IdColumns, Kind, Missing, Notes, OneHotNames, ReadOptions,
    Reader, Scratch, hold_out, shuffle_rows,
};
use arrow_array::{
    ArrayRef, DictionaryArray, Float32Array, Float64Array, Int64Array, StringArray, StringViewArray, types,
};
use dunlin_error::{Error, Result};
use dunlin_rng::{Stream, stream};
use dunlin_text::{Decimals, Dialect, Separator};
use std::fmt::Write;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

struct Channels {
    rank: usize,
    senders: Vec<Sender<Vec<u8>>>,
    receivers: Vec<Receiver<Vec<u8>>>,
}

fn block_range(rank: usize, ranks: usize, count: usize) -> Range<usize> {
    count * rank / ranks..count * (rank + 1) / ranks
}

impl Transport for Channels {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.senders.len()
    }

    fn blocks_of(&self, rank: usize, count: usize) -> Range<usize> {
        block_range(rank, self.size(), count)
    }

    fn send(&self, to: usize, message: &[u8]) -> Result<()> {
        self.senders[to].send(message.to_vec()).map_err(|_| Error::Damaged("a rank has ended".into()))
    }

    fn receive(&self, from: usize, read: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let message = self.receivers[from].recv_timeout(Duration::from_secs(60));
        read(&message.map_err(|error| Error::Damaged(error.to_string()))?)
    }

    fn report_progress(&self) {}
}

fn on_ranks<T: Send>(count: usize, body: impl Fn(Group) -> T + Sync) -> Vec<T> {
    let mut ranks: Vec<_> =
        (0..count).map(|rank| Channels { rank, senders: Vec::new(), receivers: Vec::new() }).collect();
    for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
        let (sender, receiver) = channel();
        ranks[from].senders.push(sender);
        ranks[to].receivers.push(receiver);
    }
    std::thread::scope(|scope| {
        let body = &body;
        let threads: Vec<_> =
            ranks.into_iter().map(|rank| scope.spawn(move || body(Group::new(&rank)))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// The test blocks and the validation blocks.
type HeldOutBlocks = [Option<Vec<Block>>; 2];

/// The inputs and options of a run.
struct Case {
    directory: TestDir,
    options: ReadOptions,
    validation: Option<HoldOut>,
}

impl Case {
    fn new(files: &[(String, String)], options: ReadOptions) -> Case {
        let files: Vec<(&str, &str)> =
            files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
        Case { directory: TestDir::with_files(&files), options, validation: None }
    }

    fn sources(&self) -> [String; 2] {
        ["*train*", "*test*"].map(|pattern| self.directory.path(pattern))
    }

    /// Returns the training, test and validation data and the warnings, as the serial functions produce them.
    fn serial(&self) -> Result<(Data, HeldOutBlocks, Vec<String>)> {
        let ([train, test], reader) = (self.sources(), Reader::new(&self.options));
        let loaded = reader.read(&train)?;
        let description = crate::describe_data(&loaded.data, &loaded.notes);
        let (train, validation) = match self.validation {
            Some(config) => hold_out(loaded.data, config, &self.options)
                .map(|(train, held_out)| (train, Some(held_out.blocks)))?,
            None => (loaded.data, None),
        };
        let test = reader.for_evaluation(&train, &loaded.schema).read(&test)?;
        Ok((
            shuffle_rows(train),
            [Some(test.data.blocks), validation],
            [vec![description], test.notes.warnings()].concat(),
        ))
    }

    /// Loads the data on one rank. With `placement`, each file is on a random, non-empty subset of the ranks.
    fn load(
        &self,
        group: Group,
        placement: Option<u64>,
        scratch: Option<&Scratch>,
    ) -> Result<(Dataset, Report)> {
        let list = |source: &String| {
            let has_file = |index: usize| {
                let Some(seed) = placement else { return true };
                let mut rng = stream(seed, "placement", &[index as u64]);
                [rng.below(group.size()), rng.below(group.size())].contains(&group.rank())
            };
            FileSet::list_where(source, group, has_file).map(Option::unwrap)
        };
        let [train, test] = self.sources();
        let (train, test) = (list(&train)?, list(&test)?);
        assert!(train.is_splittable(&self.options, group)?);
        let inputs = (Inputs::Files(&train), Some(Inputs::Files(&test)));
        Dataset::load(Reader::new(&self.options), inputs, self.validation, scratch, group)
    }

    fn assert_matches_serial(&self, seed: u64) {
        let mut rng = stream(seed, "cluster", &[]);
        let (ranks, placement) = (2 + rng.below(6), (rng.below(2) == 0).then_some(seed));
        let scratch = (rng.below(3) == 0).then(|| Scratch::new(&std::env::temp_dir()));
        let results = on_ranks(ranks, |group| self.load(group, placement, scratch.as_ref()));
        let (train, held_out, warnings) = match self.serial() {
            Ok(expected) => expected,
            Err(expected) => {
                return results.iter().for_each(|result| {
                    assert_eq!(result.as_ref().unwrap_err().to_string(), expected.to_string())
                });
            }
        };
        let (datasets, reports): (Vec<_>, Vec<_>) = results.into_iter().map(Result::unwrap).unzip();
        let description = [&[reports[0].description.clone()], &datasets[0].format.remarks[..]].concat();
        assert_eq!(
            [vec![description.join("; ")], reports[0].test_notes.warnings()].concat(),
            warnings,
            "seed {seed}"
        );
        datasets.iter().for_each(|dataset| assert_eq!(dataset.train.data.shape, train.shape, "seed {seed}"));
        let names = OneHotNames::new(&datasets[0].train.data.names, Some(&datasets[0].schema));
        assert!(*names.expand(None) == train.names, "seed {seed}");
        let [actual_train, actual_held_out @ ..] = all_blocks(datasets);
        assert!(actual_train == Some(train.blocks) && actual_held_out == held_out, "seed {seed}");
    }
}

/// Returns the training, test and validation blocks of all ranks.
fn all_blocks(datasets: Vec<Dataset>) -> [Option<Vec<Block>>; 3] {
    let ranks = datasets.len();
    let dataset = Dataset::join(datasets, |rank, count| block_range(rank, ranks, count)).unwrap();
    let blocks = |part: &Part| {
        (0..part.data.blocks.len()).map(|index| part.block(index).unwrap().into_owned()).collect()
    };
    dataset.parts().map(|part| part.map(blocks))
}

/// Returns one to four training files and one test file of about 40 to 400 KB each.
fn files(
    rng: &mut Stream,
    extension: &str,
    header: &str,
    mut row: impl FnMut(&mut Stream) -> String,
) -> Vec<(String, String)> {
    let names = (0..1 + rng.below(4))
        .map(|part| format!("train-{part}.{extension}"))
        .chain([format!("test.{extension}")]);
    let mut file = |name: String| {
        let (mut text, bytes) = (header.to_string(), 40_000 + rng.below(360_000));
        while text.len() < bytes {
            text += &row(rng);
        }
        (name, text)
    };
    names.collect::<Vec<_>>().into_iter().map(&mut file).collect()
}

fn options(rng: &mut Stream, kind: Kind) -> ReadOptions {
    ReadOptions { kind: Some(kind), blocks: 1 + rng.below(40), ..ReadOptions::default() }
}

fn validation(rng: &mut Stream) -> Option<HoldOut> {
    [None, Some(0.2), Some(0.002)][rng.below(3)].map(|share| HoldOut { share, seed: 3 })
}

fn table(seed: u64) -> Case {
    let mut rng = stream(seed, "table", &[]);
    let mut options = options(&mut rng, Kind::Labelled);
    options.targets = rng.below(3) == 0;
    options.missing = [Missing::Mean, Missing::Drop][rng.below(2)];
    options.class_weight = if options.targets { ClassWeights::None } else { ClassWeights::Balanced };
    (options.weight, options.ignore) = (Some("w".into()), vec!["note".into()]);
    (options.categorical, options.from_origins) = (vec!["auto".into()], true);
    if rng.below(4) == 0 {
        options.set("hash-bits", &["3".into()]).unwrap();
    }
    let (cities, line_end, has_late_text) =
        ([2, 3000][rng.below(2)], ["\n", "\r\n"][rng.below(2)], rng.below(2) == 0);
    // Some notes have lines that look exactly like rows, so that no guess of a row's start can be right.
    let notes =
        ["plain", "\"a \"\"b\"\",\nc\"", &format!("\"{}\"", "\n1,2,a,3,1,x,0".repeat(40))].map(String::from);
    let (note_kinds, mut rows) = (1 + rng.below(3), 0);
    let row = |rng: &mut Stream| {
        rows += 1;
        let x = if rng.below(50) == 0 { String::new() } else { format!("{:.4}", rng.normal()) };
        let time = 1_700_000_000.0 + rng.below(if rows < 300 { 1 } else { 5000 }) as f64;
        let level = if has_late_text && rows > 400 && rng.below(9) == 0 {
            "3+".into()
        } else {
            rng.below(3).to_string()
        };
        let (city, weight, note) = (
            rng.below(cities).min(rng.below(cities)),
            rng.below(20) as f32 / 7.0,
            &notes[rng.below(note_kinds)],
        );
        format!(
            "{x},{time},city {},{level},{weight},{note},{}{line_end}",
            city / (1 + 2000 / rows),
            rng.below(3)
        )
    };
    let files = files(&mut rng, "csv", &format!("x,time,city,level,w,note,label{line_end}"), row);
    Case { validation: validation(&mut rng), ..Case::new(&files, options) }
}

#[test]
fn tables_match_the_serial_reader() {
    for seed in 0..16 {
        let case = table(seed);
        case.serial().unwrap();
        case.assert_matches_serial(seed);
    }
}

#[test]
fn text_matches_the_serial_reader() {
    for seed in 0..6 {
        let mut rng = stream(seed, "text", &[]);
        let mut options = options(&mut rng, [Kind::Labelled, Kind::Documents][seed as usize % 2]);
        let weighting = if seed % 4 == 0 { "tfidf" } else { "counts" };
        for (name, value) in
            [("text", "note"), ("min-df", "2"), ("max-words", "700"), ("weighting", weighting)]
        {
            options.set(name, &[value.into()]).unwrap();
        }
        (options.categorical, options.missing) = (vec!["city".into()], Missing::Drop);
        let row = |rng: &mut Stream| {
            let word = |rng: &mut Stream| {
                format!("w{}{}", rng.below(2000).min(rng.below(2000)), [" ", ",\n"][rng.below(9) / 8])
            };
            let note: String = (0..rng.below(20)).map(|_| word(rng)).collect();
            let x = if rng.below(50) == 0 { String::new() } else { format!("{:.4}", rng.normal()) };
            format!("{x},\"{note}\",c{},{}\n", rng.below(30), rng.below(3))
        };
        let case = Case::new(&files(&mut rng, "csv", "x,note,city,label\n", row), options);
        case.serial().unwrap();
        case.assert_matches_serial(seed);
    }
}

#[test]
fn svmlight_matches_the_serial_reader() {
    for seed in 0..8 {
        let mut rng = stream(seed, "svmlight", &[]);
        let step = [2, 100, 1_000_000][rng.below(3)];
        let row = |rng: &mut Stream| {
            let (mut line, mut index) = (rng.below(7).to_string(), 0);
            for _ in 0..1 + rng.below(12) {
                index += 1 + rng.below(step);
                write!(line, " {index}:{:.3}", rng.normal()).unwrap();
            }
            line + "\n"
        };
        let case = Case::new(&files(&mut rng, "svm", "", row), options(&mut rng, Kind::Labelled));
        let case = Case { validation: validation(&mut rng), ..case };
        case.serial().unwrap();
        case.assert_matches_serial(seed);
    }
}

#[test]
fn origins_match_the_serial_reader_if_files_start_with_placeholders() {
    for (extension, header) in [("csv", "time,label\n"), ("svm", "")] {
        let text = |placeholders: usize| -> String {
            let line = |row: usize| {
                let (time, label) =
                    (if row < placeholders || row % 5 == 4 { 0 } else { 1_700_000_000 + row % 40 }, row % 2);
                if header.is_empty() {
                    format!("{label} 1:{time:010}\n")
                } else {
                    format!("{time:010},{label}\n")
                }
            };
            std::iter::once(header.to_string()).chain((0..8000).map(line)).collect()
        };
        let files = [("train-0", 300), ("train-1", 12), ("train-2", 12), ("train-3", 12), ("test", 0)]
            .map(|(name, placeholders)| (format!("{name}.{extension}"), text(placeholders)));
        let case = Case::new(&files, ReadOptions { from_origins: true, ..ReadOptions::default() });
        assert_eq!(case.serial().unwrap().0.names.origins[0], 1.7e9);
        (0..6).for_each(|seed| case.assert_matches_serial(seed));
    }
}

fn ratings(seed: u64) -> Case {
    let mut rng = stream(seed, "ratings", &[]);
    let text_id_period = [20_000, usize::MAX][rng.below(2)];
    let row = |rng: &mut Stream| {
        // One user has half of the ratings.
        let user = if rng.below(2) == 0 { 77 } else { rng.below(9000) << (30 * rng.below(2)) };
        let item = if rng.below(text_id_period) == 0 { "new".into() } else { rng.below(500).to_string() };
        format!(
            "{user},{item},{}\n",
            if rng.below(99) == 0 { String::new() } else { format!("{:.3}", rng.normal()) }
        )
    };
    let options = ReadOptions { missing: Missing::Drop, ..options(&mut rng, Kind::Ratings) };
    let case = Case::new(&files(&mut rng, "csv", "user,item,rating\n", row), options);
    Case { validation: validation(&mut rng), ..case }
}

#[test]
fn ratings_match_the_serial_reader() {
    for seed in 0..8 {
        let case = ratings(seed);
        case.serial().unwrap();
        case.assert_matches_serial(seed);
    }
}

#[test]
fn input_to_predict_matches_the_serial_reader() {
    for seed in 0..12 {
        let case = if seed % 3 == 0 { ratings(seed) } else { table(seed) };
        let ([source, train], ranks) = (case.sources(), 2 + seed as usize % 5);
        let train = Reader::new(&case.options).read(&train).unwrap();
        let metadata = Data { blocks: Vec::new(), ..train.data };
        let scratch = (seed % 2 == 0).then(|| Scratch::new(&std::env::temp_dir()));
        // Returns the blocks, the warnings and the IDs.
        let new_ids = || IdColumns::new(&["2".into(), "0".into()], scratch.as_ref()).unwrap();
        let read = |read_batches: &dyn Fn(Reader) -> (Batches, Notes)| {
            let ids = new_ids();
            let reader = Reader::new(&case.options).for_prediction(&metadata, &train.schema);
            let (batches, notes) = read_batches(reader.with_id_columns(Some(&ids)));
            let rows = (0..batches.len()).map(|index| batches.rows(index)).sum();
            let (mut ids, mut values) = (ids.finish(&source, rows, &notes.left_out).unwrap(), Vec::new());
            (0..rows)
                .for_each(|_| ids.next_row(&mut |_, value| values.push(value.map(String::from))).unwrap());
            let blocks: Vec<_> =
                (0..batches.len()).map(|index| batches.load(index).unwrap().into_owned()).collect();
            (blocks, notes.warnings(), values)
        };
        let join = |parts: Vec<(Batches, Notes)>| {
            let (parts, mut notes): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
            (Batches::join(parts, |rank, count| block_range(rank, ranks, count)).unwrap(), notes.remove(0))
        };
        let on_threads = read(&|reader| {
            let files = reader.list_files(&source).unwrap();
            assert!(reader.can_split(&files, Group::single()).unwrap(), "seed {seed}");
            let files = files.shared_by(ranks);
            join(on_ranks(ranks, |group| reader.read_batches_part(&files, scratch.as_ref(), group).unwrap()))
        });
        let on_processes = read(&|reader| {
            join(on_ranks(ranks, |group| {
                let ids = new_ids(); // Processes do not share them.
                let reader = if group.rank() == 0 { reader } else { reader.with_id_columns(Some(&ids)) };
                reader.read_batches_on_ranks(&source, scratch.as_ref(), group).unwrap().unwrap()
            }))
        });
        let expected = read(&|reader| reader.read_batches(&source, None).unwrap());
        assert!(on_threads == expected && on_processes == expected, "seed {seed}");
    }
}

#[test]
fn streams_of_any_length_reach_rank_0_in_order() {
    let value = |rank: usize, index: usize| format!("{rank} {index}").repeat(100_000);
    let counts = [2, 0, 30, 1]; // The third exceeds the window.
    for scratch in [None, Some(Scratch::new(&std::env::temp_dir()))] {
        let received = on_ranks(counts.len(), |group| {
            let (rank, mut received) = (group.rank(), Vec::new());
            let consume = &mut |value| {
                received.push(value);
                Ok(())
            };
            let produce =
                |emit: &mut dyn FnMut(_) -> _| (0..counts[rank]).try_for_each(|at| emit(value(rank, at)));
            group.stream_to_rank_0(scratch.as_ref(), produce, consume).unwrap();
            assert_eq!(group.concat(vec![rank]).unwrap(), [0, 1, 2, 3]); // No request is left over.
            received
        });
        let expected = (0..).zip(counts).flat_map(|(rank, count)| (0..count).map(move |at| value(rank, at)));
        assert!(received[0].iter().cloned().eq(expected) && received[1..].iter().all(Vec::is_empty));
    }
}

/// Only the IDs of the training data, which rank 0 has, reveal which column of this test file holds the users.
#[test]
fn all_ranks_agree_on_the_columns_of_a_headerless_test_file() {
    let rows = |row: &dyn Fn(usize, usize) -> String| {
        (0..30_000).map(|index| row(index % 700, 9000 + index % 53)).collect::<String>()
    };
    let files = [
        (
            "train.csv".into(),
            format!("item,user,rating\n{}", rows(&|user, item| format!("{item},{user},3\n"))),
        ),
        ("test.csv".into(), rows(&|user, item| format!("{user},{item},4\n"))),
    ];
    let case = Case::new(&files, ReadOptions { kind: Some(Kind::Ratings), ..ReadOptions::default() });
    let (_, _, warnings) = case.serial().unwrap();
    assert_eq!(warnings[1..], [""; 0], "all users and items are known");
    (0..4).for_each(|seed| case.assert_matches_serial(seed));
}

#[test]
fn categories_in_different_unicode_forms_are_equal() {
    let (composed, decomposed) = ("Z\u{fc}rich", "Zu\u{308}rich");
    let table = |cities: [&str; 2]| {
        format!("label,city\n{}", format!("0,{}\n1,{}\n1,Bern\n", cities[0], cities[1]).repeat(9000))
    };
    let files =
        [("train.csv".into(), table([decomposed, composed])), ("test.csv".into(), table([decomposed; 2]))];
    let case = Case::new(&files, ReadOptions { categorical: vec!["city".into()], ..ReadOptions::default() });
    let (train, _, warnings) = case.serial().unwrap();
    assert_eq!(train.names.columns, [format!("city={composed}"), "city=Bern".into()]);
    assert_eq!(warnings[1..], [""; 0], "no test value is unseen");
    case.assert_matches_serial(0);
}

/// Returns a copy of a case whose CSV files are converted to Parquet or Arrow.
fn to_columnar(case: &Case, seed: u64) -> Case {
    let mut rng = stream(seed, "columnar", &[]);
    let mut tables = Vec::new();
    for path in crate::multi_file::list(&case.directory.path("")).unwrap() {
        let separator = Separator::Byte(b',');
        let dialect =
            Dialect { separator, decimals: Decimals::Plain, width: 0, names: Vec::new(), first_line: 1 };
        let text = std::fs::read_to_string(&path).unwrap();
        let rows: Vec<Vec<String>> =
            dunlin_text::rows(&text, &dialect).map(|row| row.unwrap().fields).collect();
        tables.push((path.rsplit('/').next().unwrap().replace(".csv", ".data"), rows));
    }
    let directory = TestDir::new();
    let fields = |column: usize| tables.iter().flat_map(|(_, rows)| &rows[1..]).map(move |row| &row[column]);
    let is_text: Vec<bool> = (0..tables[0].1[0].len())
        .map(|column| fields(column).any(|field| !field.is_empty() && field.parse::<f64>().is_err()))
        .collect();
    for (part, (name, rows)) in tables.iter().enumerate() {
        let mut array = |column: usize| -> ArrayRef {
            let values =
                || rows[1..].iter().map(|row| Some(row[column].as_str()).filter(|field| !field.is_empty()));
            let is_integer = values().flatten().all(|field| field.parse::<i64>().is_ok());
            match (is_text[column], rng.below(3)) {
                (true, 0) => Arc::new(values().collect::<StringArray>()),
                (true, 1) => Arc::new(values().collect::<StringViewArray>()),
                (true, _) => Arc::new(values().collect::<DictionaryArray<types::Int16Type>>()),
                (false, 0 | 1) if is_integer => {
                    Arc::new(values().map(|field| field?.parse::<i64>().ok()).collect::<Int64Array>())
                }
                (false, 0) => {
                    Arc::new(values().map(|field| field?.parse::<f32>().ok()).collect::<Float32Array>())
                }
                (false, _) => {
                    Arc::new(values().map(|field| field?.parse::<f64>().ok()).collect::<Float64Array>())
                }
            }
        };
        let mut columns: Vec<_> =
            rows[0].iter().enumerate().map(|(column, name)| (name.as_str(), array(column))).collect();
        // The test file and the first training file precede the others.
        if part > 1 {
            columns.reverse();
        }
        directory.write(name, &encode(columns, rng.below(ENCODINGS), 300 + rng.below(3000)));
    }
    Case { directory, options: case.options.clone(), validation: case.validation }
}

#[test]
fn columnar_files_match_csv_and_the_serial_reader() {
    for seed in 0..12 {
        let text = if seed < 8 { table(seed) } else { ratings(seed) };
        let case = to_columnar(&text, seed);
        let ((expected, expected_held_out, _), (actual, held_out, _)) =
            (text.serial().unwrap(), case.serial().unwrap());
        assert!(actual == expected && held_out == expected_held_out, "seed {seed}");
        case.assert_matches_serial(seed);
    }
}

#[test]
fn vectors_match_the_serial_reader() {
    for (seed, kind, has_error) in
        [(0, Kind::Labelled, false), (1, Kind::Documents, false), (2, Kind::Labelled, true)]
    {
        let mut rng = stream(seed, "vectors", &[]);
        let case = Case::new(&[], options(&mut rng, kind));
        for (name, encoding) in [("train-0", 2), ("train-1", 0), ("test", 3)] {
            let mut rows: Vec<_> = (0..2000)
                .map(|_| {
                    (
                        Some((0..8).map(|index| (index * 100 + rng.below(100)) as i32).collect()),
                        vec![1.0 + rng.below(5) as f64; 8],
                    )
                })
                .collect();
            if has_error && name == "train-1" {
                rows[1700].1[3] = f64::INFINITY;
            }
            let labels: ArrayRef = Arc::new(Int64Array::from_iter_values((0..2000).map(|row| row % 3)));
            case.directory
                .write(name, &encode(vec![("v", vectors(800, &rows)), ("label", labels)], encoding, 150));
        }
        match case.serial() {
            Ok((data, ..)) => {
                assert_eq!((has_error, data.shape.rows, data.shape.entries), (false, 4000, 32_000))
            }
            Err(error) => assert!(error.to_string().contains("train-1: row 1701: "), "{error}"),
        }
        (0..3).for_each(|cluster| case.assert_matches_serial(cluster));
    }
}

#[test]
fn documents_match_the_serial_reader() {
    for seed in 0..6 {
        let mut rng = stream(seed, "documents", &[]);
        let mut file = |name: &str| {
            let (mut text, mut entries, documents) = (String::new(), 0, 500 + rng.below(3000));
            for document in 1..=documents {
                for word in (1..=[0, 0, 30, 90][rng.below(4)]).step_by(1 + rng.below(3)) {
                    writeln!(text, "{document} {word} {}", 1 + rng.below(3)).unwrap();
                    entries += 1;
                }
            }
            (format!("docword.{name}.txt"), format!("{documents}\n90\n{entries}\n{text}"))
        };
        let case = Case::new(&[file("train"), file("test")], options(&mut rng, Kind::Documents));
        let case = Case { validation: validation(&mut rng), ..case };
        case.serial().unwrap();
        case.assert_matches_serial(seed);
    }
}

#[test]
fn errors_name_the_same_file_and_line_as_the_serial_reader() {
    for (seed, bad_line) in
        (0..).zip(["1,2\n", "1,2,3,4,5\n", "x,1,0\n", "\"1,2,0\n", "Source: a note\n", "\u{1},2,0\n"])
    {
        let mut rng = stream(seed, "errors", &[]);
        let mut files = files(&mut rng, "csv", "a,b,label\n", |rng| {
            format!("{},{},{}\n", rng.unit(), rng.unit(), rng.below(2))
        });
        let index = rng.below(files.len() - 1);
        let (name, text) = &mut files[index];
        let start = text[..text.len() * 3 / 4].rfind('\n').unwrap() + 1;
        text.insert_str(start, bad_line);
        let location = format!("{name}:{}:", 1 + text[..start].lines().count());
        let case = Case::new(&files, options(&mut rng, Kind::Labelled));
        let error = case.serial().unwrap_err().to_string();
        assert!(error.contains(&location), "{error} lacks {location}");
        (0..3).for_each(|cluster| case.assert_matches_serial(cluster));
    }
}

#[test]
fn a_total_is_reported_if_later_splits_of_its_file_have_only_padding() {
    let rows = "north,1,0\nsouth,2,1\n".repeat(10_000);
    let table = format!("region,x,label\n{rows}Total,3,1\n{}", ",,\n".repeat(100_000));
    let files = ["train.csv", "test.csv"].map(|name| (name.to_string(), table.clone()));
    let options = options(&mut stream(0, "totals", &[]), Kind::Labelled);
    let case = Case::new(&files, ReadOptions { ignore: vec!["region".into()], ..options });
    assert!(case.serial().unwrap().2.concat().contains("starts with \"total\""));
    (0..3).for_each(|cluster| case.assert_matches_serial(cluster));
}

#[test]
fn empty_parts_are_skipped_and_other_columns_are_rejected() {
    let part = |name: &str, text: &str| (name.to_string(), text.to_string());
    let mut files = vec![
        part("train-0.csv", ""),
        part("train-1.csv", "a,label\n1,0\n"),
        part("train-2.csv", "a,label\n"),
    ];
    files.extend([part("train-3.csv", "a,label\n2,1\n"), part("test.csv", "a,label\n3,1\n")]);
    let case = Case::new(&files, ReadOptions::default());
    assert_eq!(case.serial().unwrap().0.shape.rows, 2);
    (0..6).for_each(|seed| case.assert_matches_serial(seed));
    files.push(part("train-4.csv", "b,label\n2,1\n"));
    let case = Case::new(&files, ReadOptions::default());
    assert!(case.serial().unwrap_err().to_string().contains("train-4.csv: column 1 is \"b\""));
    (0..6).for_each(|seed| case.assert_matches_serial(seed));
}

#[test]
fn a_file_that_changes_after_it_was_listed_is_rejected() {
    let case = ratings(0);
    let errors = on_ranks(3, |group| {
        let files = FileSet::list(&case.sources()[0], None, group).unwrap().unwrap();
        group.compute_on(0, || {
            let path = case.directory.path("train-0.csv");
            std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + "1,2,3\n")
                .map_err(Error::io(&path))
        })?;
        Dataset::load(Reader::new(&case.options), (Inputs::Files(&files), None), None, None, group).map(drop)
    });
    errors
        .into_iter()
        .for_each(|error| assert!(error.unwrap_err().to_string().contains("train-0.csv changed")));
}

#[test]
fn backups_restore_all_blocks_unless_both_copies_are_lost() {
    let scratch = Scratch::new(&std::env::temp_dir());
    // These blocks are sent in several chunks, and some ranks have none.
    let rows: String = (0..250_000)
        .map(|index| format!("{},{},{}.{index}\n", index % 1009, index % 997, index % 5))
        .collect();
    let files = [("train.csv".into(), rows), ("test.csv".into(), "1,2,3\n".into())];
    let large =
        Case::new(&files, ReadOptions { kind: Some(Kind::Ratings), blocks: 2, ..ReadOptions::default() });
    for (case, on_disk) in [(table(1), None), (ratings(1), Some(&scratch)), (large, None)] {
        let (datasets, backups): (Vec<_>, Vec<_>) = on_ranks(4, |group| {
            let (dataset, _) = case.load(group, None, on_disk).unwrap();
            let backup = Backup::create(&dataset, &scratch, group).unwrap();
            (dataset, backup)
        })
        .into_iter()
        .unzip();
        let expected = all_blocks(datasets);
        // `None` stands for a rank that has just joined.
        let restore = |ranks: &[Option<usize>]| -> Option<Vec<Dataset>> {
            let backup = |group: Group| ranks[group.rank()].map(|rank| &backups[rank]);
            on_ranks(ranks.len(), |group| Backup::restore(backup(group), on_disk, group).unwrap())
                .into_iter()
                .collect()
        };
        for ranks in
            [&[Some(0), Some(1), Some(3)][..], &[Some(0), Some(1)], &[Some(0), None, Some(2), Some(3), None]]
        {
            assert!(all_blocks(restore(ranks).unwrap()) == expected, "{ranks:?}");
        }
        assert!(restore(&[Some(0), Some(2)]).is_none());
    }
}

#[test]
fn test_ratings_of_every_format_match_the_training_ids() {
    let matrix = "%%MatrixMarket matrix coordinate real general\n2 2 3\n1 1 5\n1 2 3\n2 2 1\n";
    let directory = TestDir::with_files(&[("ratings.mtx", matrix)]);
    let options = ReadOptions { kind: Some(Kind::Ratings), ..ReadOptions::default() };
    for source in ["sample:ratings", "synth:mf?n=900&users=9&items=9", &directory.path("ratings.mtx")] {
        let inputs = (Inputs::Source(source), Some(Inputs::Source(source)));
        let (_, report) = Dataset::load(Reader::new(&options), inputs, None, None, Group::single()).unwrap();
        assert_eq!((report.test_notes.unknown_rows, report.test_notes.unknown_columns), (0, 0), "{source}");
    }
}
