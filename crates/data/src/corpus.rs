//! Plain text files as a source of documents. The name of a file's directory is the class of its documents.

use crate::bag_of_words::DocumentUnit;
use crate::input::{Input, base_name};
use crate::{Kind, ReadOptions, multi_file, storage};
use dunlin_error::{Error, Result};
use dunlin_text::COMPRESSION_EXTENSIONS;
use std::path::Path;

/// The extensions of files that are never read as plain text.
const TABLE_EXTENSIONS: [&str; 7] = [".csv", ".tsv", ".xlsx", ".parquet", ".arrow", ".feather", ".mtx"];
/// The maximum depth of subdirectories, which ends a loop of symbolic links.
const MAX_DEPTH: usize = 16;
/// The number of files whose contents are inspected to detect plain text.
const SAMPLE_FILES: usize = 5;

/// A set of plain text files.
pub(crate) struct Corpus {
    /// The files in natural order.
    pub(crate) files: Vec<String>,
    pub(crate) unit: DocumentUnit,
}

impl Corpus {
    /// Returns the files of `source` if it is plain text, because `--documents` says so or because it is a set of
    /// `.txt` files that no other reader accepts.
    ///
    /// # Errors
    /// Returns the errors of [`Corpus::with_unit`].
    pub(crate) fn detect(source: &str, options: &ReadOptions) -> Result<Option<Corpus>> {
        if let Some(unit) = options.document_unit() {
            return Corpus::with_unit(source, options, unit);
        }
        let is_candidate = match options.kind {
            Some(Kind::Ratings) => false,
            Some(Kind::Documents) => source.contains(['\n', '*', '?', '[']) || Path::new(source).is_dir(),
            _ => Path::new(source).is_dir() && multi_file::list(source).is_err(),
        };
        if !is_candidate || !options.text_columns().is_empty() {
            return Ok(None);
        }
        let is_text_file =
            |name: &String| has_extension(name, &[".txt"]) && !storage::is_partition(&class_of(name));
        let corpus = Corpus::with_unit(source, options, DocumentUnit::File).ok().flatten();
        Ok(corpus.filter(|corpus| corpus.files.iter().all(is_text_file) && corpus.is_mostly_letters()))
    }

    /// Returns the files of `source`, unless their names or the options select another format.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be listed or has no files.
    pub(crate) fn with_unit(
        source: &str,
        options: &ReadOptions,
        unit: DocumentUnit,
    ) -> Result<Option<Corpus>> {
        if options.format.is_some() {
            return Ok(None);
        }
        let mut files = Vec::new();
        for line in source.lines() {
            let first = files.len();
            if !Path::new(line).is_dir() {
                files.extend(multi_file::expand(line)?.unwrap_or_else(|| vec![line.into()]));
                continue;
            }
            add_files(Path::new(line), 0, &mut files)?;
            if files.len() == first {
                return Err(Error::Data(format!("{line} is a directory without data files")));
            }
            files[first..].sort_by_cached_key(|name| multi_file::sort_key(name));
        }
        let has_other_format =
            |name: &String| has_extension(name, &TABLE_EXTENSIONS) || base_name(name).starts_with("docword.");
        Ok((!files.iter().all(has_other_format)).then_some(Corpus { files, unit }))
    }

    /// Returns whether the first files consist of words, unlike the numeric formats that are also named `.txt`.
    fn is_mostly_letters(&self) -> bool {
        let (mut letters, mut others) = (0, 0);
        for name in self.files.iter().take(SAMPLE_FILES) {
            let Ok(head) = Input::open(name).and_then(Input::into_head) else { continue };
            for character in
                String::from_utf8_lossy(&head).chars().filter(|character| !character.is_whitespace())
            {
                *(if character.is_alphabetic() { &mut letters } else { &mut others }) += 1;
            }
        }
        letters > others
    }

    /// Returns whether the files are in several directories, whose names can serve as classes.
    pub(crate) fn has_classes(&self) -> bool {
        self.files.windows(2).any(|pair| class_of(&pair[0]) != class_of(&pair[1]))
    }

    /// Checks that no file lies beside the directories of the classes, where it would form a class of its own.
    pub(crate) fn check_classes(&self, source: &str) -> Result<()> {
        let is_stray = |name: &&String| Path::new(name).parent() == Some(Path::new(source));
        match self.files.iter().find(is_stray).filter(|_| self.has_classes()) {
            Some(name) => Err(Error::Data(format!(
                "{name} has no class; move it into the subdirectory of its class, or remove it"
            ))),
            None => Ok(()),
        }
    }

    /// Calls `visit` with each document of the file `name`.
    ///
    /// # Errors
    /// Returns the errors of `visit` with their location, or an error if the file cannot be read or is not text.
    pub(crate) fn for_each_document(
        &self,
        name: &str,
        encoding: Option<&str>,
        visit: &mut dyn FnMut(&[u8]) -> std::result::Result<(), String>,
    ) -> Result<()> {
        let (mut input, mut text) = (Input::open_as(name, encoding)?, Vec::new());
        input.for_each_line(|line| match self.unit {
            _ if memchr::memchr(0, line).is_some() => Err("this is not a text file; remove it".into()),
            DocumentUnit::Line => visit(line),
            DocumentUnit::File => {
                text.extend_from_slice(line);
                text.push(b'\n');
                Ok(())
            }
        })?;
        match self.unit {
            DocumentUnit::Line => Ok(()),
            DocumentUnit::File => visit(&text).map_err(|message| input.file_error(message)),
        }
    }
}

/// Returns the name of the directory that contains the file `name`.
pub(crate) fn class_of(name: &str) -> String {
    Path::new(name).parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().into_owned()
}

fn has_extension(name: &str, extensions: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    let name =
        COMPRESSION_EXTENSIONS.iter().find_map(|extension| name.strip_suffix(extension)).unwrap_or(&name);
    extensions.iter().any(|extension| name.ends_with(extension))
}

/// Adds the files below `directory`, except hidden files, READMEs, licenses and run directories.
fn add_files(directory: &Path, depth: usize, files: &mut Vec<String>) -> Result<()> {
    let name = directory.display().to_string();
    if depth > MAX_DEPTH {
        return Err(Error::Data(format!(
            "{name}: more than {MAX_DEPTH} levels of directories; is there a link to a parent?"
        )));
    }
    for entry in std::fs::read_dir(directory).map_err(Error::io(&name))? {
        let path = entry.map_err(Error::io(&name))?.path();
        // The extension is removed because Markdown files can be documents.
        if !path.is_dir() && !storage::is_metadata(&path.with_extension("")) {
            files.push(path.display().to_string());
        } else if path.is_dir()
            && !base_name(&path.to_string_lossy()).starts_with(['.', '_'])
            && !multi_file::is_run_dir(&path)
        {
            add_files(&path, depth + 1, files)?;
        }
    }
    Ok(())
}
