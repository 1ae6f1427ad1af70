//! The IDX format of MNIST: big-endian dimensions followed by the elements. Images and labels are separate
//! files.
//!
//! ```text
//! images | 0 | 0 | element | dims (1) | dims x size (4 each) | one element per pixel |
//! labels | 0 | 0 | element |    1     |       size (4)       | one element per label |
//! ```
//! The element type is `08` (unsigned byte), `09` (signed byte), `0b` (short), `0c` (int), `0d` (float) or
//! `0e` (double). Images of unsigned bytes are scaled to [0, 1]; other types are not scaled. If an item has
//! several labels, as in QMNIST, the first is its class. A file may have up to 8 dimensions and 2^26 elements
//! per item.

use super::input::{Input, base_name, find_maybe_compressed};
use super::row_builder::{LabelIndex, RowBuilder};
use super::{Data, Names, Notes, ReadOptions, UNKNOWN};
use dunlin_error::{Error, Result};
use std::path::{Path, PathBuf};

/// The maximum number of elements per item.
const MAX_ELEMENTS: u64 = 1 << 26;
/// The maximum number of dimensions in a header.
const MAX_DIMENSIONS: u8 = 8;

/// The element type of a file.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Element {
    Byte,
    SignedByte,
    Short,
    Int,
    Float,
    Double,
}

impl Element {
    fn from_code(code: u8) -> Option<Element> {
        match code {
            0x08 => Some(Element::Byte),
            0x09 => Some(Element::SignedByte),
            0x0b => Some(Element::Short),
            0x0c => Some(Element::Int),
            0x0d => Some(Element::Float),
            0x0e => Some(Element::Double),
            _ => None,
        }
    }

    fn bytes(self) -> usize {
        match self {
            Element::Byte | Element::SignedByte => 1,
            Element::Short => 2,
            Element::Int | Element::Float => 4,
            Element::Double => 8,
        }
    }

    /// Calls `visit` with the position and value of each element of `item`.
    fn for_each_value(self, item: &[u8], visit: impl FnMut(usize, f64)) {
        fn decode_all<const N: usize>(
            item: &[u8],
            decode: impl Fn([u8; N]) -> f64,
            mut visit: impl FnMut(usize, f64),
        ) {
            item.as_chunks::<N>()
                .0
                .iter()
                .enumerate()
                .for_each(|(index, bytes)| visit(index, decode(*bytes)));
        }
        match self {
            Element::Byte => decode_all(item, |[byte]| f64::from(byte), visit),
            Element::SignedByte => decode_all(item, |bytes| f64::from(i8::from_be_bytes(bytes)), visit),
            Element::Short => decode_all(item, |bytes| f64::from(i16::from_be_bytes(bytes)), visit),
            Element::Int => decode_all(item, |bytes| f64::from(i32::from_be_bytes(bytes)), visit),
            Element::Float => decode_all(item, |bytes| f64::from(f32::from_be_bytes(bytes)), visit),
            Element::Double => decode_all(item, f64::from_be_bytes, visit),
        }
    }
}

/// The header of an IDX file.
struct Header {
    element: Element,
    /// The number of items.
    count: u64,
    /// The number of elements per item.
    width: u64,
    /// All dimensions, in file order.
    sizes: Vec<u64>,
}

/// Returns whether `head` is the start of an IDX file.
pub(crate) fn matches_format(head: &[u8]) -> bool {
    matches!(head, [0, 0, element, 1..=MAX_DIMENSIONS, ..] if Element::from_code(*element).is_some())
}

/// Finds the training images in a local directory, or the test images if `test` is set.
pub(crate) fn find_images(directory: &Path, test: bool) -> Option<PathBuf> {
    if !directory.is_dir() {
        return None;
    }
    let names: &[&str] = if test { &["t10k", "test"] } else { &["train"] };
    let styles = ["images-idx3-ubyte", "images.idx3-ubyte"];
    names.iter().find_map(|name| {
        styles
            .iter()
            .find_map(|style| find_maybe_compressed(&directory.join(format!("{name}-{style}"))).ok()?)
    })
}

/// Finds the labels file for an images file. It has the same name with `labels` in place of `images`, and any
/// dimension and type suffix.
pub(crate) fn find_labels(images: &str) -> Result<Option<PathBuf>> {
    let name = base_name(images);
    let other = name.replace("images", "labels").replace("idx3", "idx1");
    if other != name
        && let Some(path) = find_maybe_compressed(&Path::new(images).with_file_name(other))?
    {
        return Ok(Some(path));
    }
    Ok(find_labels_of_any_type(images))
}

/// Searches the local directory of an images file for labels with another dimension or type suffix.
fn find_labels_of_any_type(images: &str) -> Option<PathBuf> {
    let (name, directory) = (base_name(images), Path::new(images).parent()?);
    let start = format!("{}labels", &name[..name.find("images")?]);
    let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
    let files = std::fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let is_labels_file = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.strip_prefix(&start)
            .is_some_and(|rest| rest.get(1..).is_some_and(|rest| rest.starts_with("idx")))
    };
    files.filter(is_labels_file).min()
}

/// Reads images and the labels file next to them. Labels are optional for new data, that is, if
/// `training_data` is given.
///
/// # Errors
/// Returns [`Error::Data`] if the dimensions do not match, or if a file is missing or truncated.
pub(crate) fn read(
    input: &mut Input,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let Some(path) = find_labels(input.name())? else {
        if training_data.is_some() {
            return read_pair(input, None, options, training_data);
        }
        let expected =
            "expected a file in the same directory with labels-idx1 in place of images-idx3 in its name";
        return Err(input.file_error(format!("no labels for these images; {expected}")));
    };
    let mut labels = Input::open(&path.to_string_lossy())?;
    read_pair(input, Some(&mut labels), options, training_data)
}

/// A reader for the labels file.
struct LabelReader<'a> {
    input: &'a mut Input,
    header: Header,
    label: Vec<u8>,
}

impl<'a> LabelReader<'a> {
    /// Reads the header of the labels file.
    ///
    /// # Errors
    /// Returns [`Error::Data`] if it does not describe labels for `count` images.
    fn open(input: &'a mut Input, images: &Input, count: u64) -> Result<LabelReader<'a>> {
        let header = read_header(input)?;
        if header.count != count || header.sizes.len() > 2 {
            let (sizes, images, labels) = (header.sizes, images.name(), input.name());
            return Err(Error::Data(format!(
                "{labels}: dimensions {sizes:?} do not match {images}, which has {count} images"
            )));
        }
        let label = vec![0u8; header.width as usize * header.element.bytes()];
        Ok(LabelReader { input, header, label })
    }

    /// Reads the label of item `index` of `count`.
    fn next(&mut self, index: u64, count: u64) -> Result<f64> {
        read_item(self.input, &mut self.label, index, count)?;
        let element = self.header.element;
        let mut first = 0.0;
        element.for_each_value(&self.label[..element.bytes()], |_, value| first = value);
        Ok(first)
    }
}

fn read_item(input: &mut Input, bytes: &mut [u8], index: u64, count: u64) -> Result<()> {
    match input.read_exact(bytes)? {
        true => Ok(()),
        false => Err(input.file_error(format!("the file ends within item {index} of {count}"))),
    }
}

fn check_end(input: &mut Input, count: u64) -> Result<()> {
    match input.head(1)?.is_empty() {
        true => Ok(()),
        false => Err(input.file_error(format!("unexpected data after the last of {count} items"))),
    }
}

/// Reads images and optional labels from open inputs.
///
/// # Errors
/// Returns the errors of [`read`].
pub(crate) fn read_pair(
    images: &mut Input,
    labels: Option<&mut Input>,
    options: &ReadOptions,
    training_data: Option<&Data>,
) -> Result<(Data, Notes)> {
    let header = read_header(images)?;
    let (count, width) = (header.count, header.width);
    let mut labels = labels.map(|input| LabelReader::open(input, images, count)).transpose()?;
    if let Some(training_data) = training_data
        && training_data.shape.columns as u64 != width
    {
        let training_width = training_data.shape.columns;
        return Err(
            images.file_error(format!("images of {width} pixels; the training data have {training_width}"))
        );
    }
    let (mut rows, mut label_index) = (RowBuilder::new(options, training_data), LabelIndex::default());
    rows.ensure_columns(width as usize);
    let scale = if header.element == Element::Byte { 255.0 } else { 1.0 };
    let mut image = vec![0u8; width as usize * header.element.bytes()];
    for index in 0..count {
        read_item(images, &mut image, index, count)?;
        let mut invalid = None;
        header.element.for_each_value(&image, |column, value| {
            let value = value as f32 / scale;
            if !value.is_finite() {
                invalid = Some((column, value));
            } else if value != 0.0 {
                rows.add_entry(column as u32, value);
            }
        });
        if let Some((column, value)) = invalid {
            let message = format!("item {index} of {count}: element {column} is {value}; it must be finite");
            return Err(images.file_error(message));
        }
        let label = labels.as_mut().map(|labels| labels.next(index, count)).transpose()?;
        match (label, &labels) {
            (None, _) if options.is_regression() => rows.end_row_with_target(0.0),
            (None, _) => rows.end_row(UNKNOWN),
            (Some(label), _) if options.is_regression() && (label as f32).is_finite() => {
                rows.end_row_with_target(label)
            }
            (Some(label), _) if label.fract() == 0.0 && label.abs() < 1e15 => {
                rows.end_row(label_index.position(label as i64));
            }
            (Some(label), labels) => {
                let message =
                    format!("label {label} of item {index} is not an integer; class labels must be integers");
                let input = labels.as_ref().map_or(&*images, |labels| &*labels.input);
                return Err(input.file_error(message));
            }
        }
    }
    check_end(images, count)?;
    let unlabeled = if labels.is_some() { 0 } else { count };
    labels.map_or(Ok(()), |labels| check_end(labels.input, count))?;
    let (data, notes) = rows.finish(images.name(), &label_index, Names::default(), options, training_data)?;
    Ok((
        data,
        Notes { unlabelled: unlabeled, unknown_rows: notes.unknown_rows.saturating_sub(unlabeled), ..notes },
    ))
}

fn read_header(input: &mut Input) -> Result<Header> {
    let mut magic = [0; 4];
    let is_idx = input.read_exact(&mut magic)? && matches_format(&magic);
    let Some(element) = Element::from_code(magic[2]).filter(|_| is_idx) else {
        return Err(input.file_error(format!(
            "starts with {magic:02x?}; IDX files start with 00 00, the element type (08, 09, 0b to 0e) \
             and the number of dimensions (1 to {MAX_DIMENSIONS})"
        )));
    };
    let mut sizes = Vec::new();
    for _ in 0..magic[3] {
        let mut size = [0; 4];
        if !input.read_exact(&mut size)? {
            return Err(input.file_error("the file ends within its header"));
        }
        sizes.push(u64::from(u32::from_be_bytes(size)));
    }
    let width = sizes[1..].iter().try_fold(1u64, |all, size| all.checked_mul(*size));
    let Some(width) = width.filter(|width| (1..=MAX_ELEMENTS).contains(width)) else {
        return Err(input.file_error(format!(
            "items have dimensions {:?}; expected 1 to {MAX_ELEMENTS} elements per item",
            &sizes[1..]
        )));
    };
    Ok(Header { element, count: sizes[0], width, sizes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Contents, read_idx};

    fn file(element: u8, sizes: &[u32], numbers: &[Vec<u8>]) -> Box<dyn std::io::Read> {
        let mut bytes = vec![0, 0, element, sizes.len() as u8];
        sizes.iter().for_each(|size| bytes.extend(size.to_be_bytes()));
        bytes.extend(numbers.concat());
        Box::new(std::io::Cursor::new(bytes))
    }

    #[test]
    fn every_element_type_is_read() {
        let numbers = [3.0, -2.0, 0.0, 100.0];
        type Encode = fn(f64) -> Vec<u8>;
        let elements: [(u8, Encode); 6] = [
            (0x08, |value| vec![value as i64 as u8]),
            (0x09, |value| vec![value as i8 as u8]),
            (0x0b, |value| (value as i16).to_be_bytes().into()),
            (0x0c, |value| (value as i32).to_be_bytes().into()),
            (0x0d, |value| (value as f32).to_be_bytes().into()),
            (0x0e, |value| value.to_be_bytes().into()),
        ];
        for (element, encode) in elements {
            let images = file(element, &[2, 2], &numbers.map(encode));
            // If an item has several labels, the first is used.
            let labels = file(element, &[2, 3], &[7.0, 1.0, 1.0, 4.0, 2.0, 2.0].map(encode));
            let (data, _) = read_idx(images, labels, &ReadOptions::default(), None).unwrap();
            let values: Vec<f32> = data
                .blocks
                .iter()
                .flat_map(|block| match &block.contents {
                    Contents::Dense(rows) => rows.values.clone(),
                    _ => Vec::new(),
                })
                .collect();
            let expected = match element {
                0x08 => [3.0 / 255.0, 254.0 / 255.0, 0.0, 100.0 / 255.0],
                _ => numbers.map(|number| number as f32),
            };
            assert_eq!((&values[..], &data.shape.classes[..]), (&expected[..], &[4, 7][..]), "{element:#x}");
        }
    }

    #[test]
    fn invalid_pixels_and_labels_are_reported() {
        let float = |value: f32| value.to_be_bytes().to_vec();
        let read = |pixel, label| {
            let images = file(0x0d, &[2, 1], &[float(1.0), float(pixel)]);
            let labels = file(0x0d, &[2], &[float(0.0), float(label)]);
            read_idx(images, labels, &ReadOptions::default(), None).unwrap_err().to_string()
        };
        assert!(read(f32::NAN, 1.0).contains("images: item 1 of 2: element 0 is NaN"));
        assert!(read(1.0, 0.5).contains("labels: label 0.5 of item 1"));
    }
}
