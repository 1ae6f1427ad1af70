//! The IDX format of MNIST: big-endian sizes, then numbers. Images and labels are two files.
//!
//! ```text
//! images | 0 | 0 | element | dims (1) | dims x size (4 each) | elements, one a pixel |
//! labels | 0 | 0 | element |    1     |       size (4)       | elements, one a label |
//! ```
//! An element is `08` an unsigned byte, `09` a signed one, `0b` a short, `0c` an int, `0d` a float or `0e` a double.
//! Unsigned bytes of images are pixels and scaled to [0, 1]; other numbers stay as they are. Where an item has several
//! labels (a second size, as in QMNIST), the first is its class. Limits: 8 sizes, 2^26 elements an item.

use super::input::{Input, bare_name, find_packed};
use super::labelled::{Labels, Rows};
use super::{Data, Names, Notes, ReadOptions, UNKNOWN};
use crate::{Error, Result};
use std::path::{Path, PathBuf};

/// The most elements of one item.
const MOST_ELEMENTS: u64 = 1 << 26;
/// The most sizes in a header.
const MOST_SIZES: u8 = 8;

/// What kind of number a file holds.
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
    fn of(code: u8) -> Option<Element> {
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

    /// Gives the position and the value of each element of `item` to `take`.
    fn each(self, item: &[u8], take: impl FnMut(usize, f64)) {
        fn all<const N: usize>(item: &[u8], of: impl Fn([u8; N]) -> f64, mut take: impl FnMut(usize, f64)) {
            item.as_chunks::<N>().0.iter().enumerate().for_each(|(at, bytes)| take(at, of(*bytes)));
        }
        match self {
            Element::Byte => all(item, |[byte]| f64::from(byte), take),
            Element::SignedByte => all(item, |bytes| f64::from(i8::from_be_bytes(bytes)), take),
            Element::Short => all(item, |bytes| f64::from(i16::from_be_bytes(bytes)), take),
            Element::Int => all(item, |bytes| f64::from(i32::from_be_bytes(bytes)), take),
            Element::Float => all(item, |bytes| f64::from(f32::from_be_bytes(bytes)), take),
            Element::Double => all(item, f64::from_be_bytes, take),
        }
    }
}

/// What stands before the numbers.
struct Header {
    element: Element,
    /// The number of items.
    count: u64,
    /// Elements an item.
    width: u64,
    /// All sizes, as in the file.
    sizes: Vec<u64>,
}

/// True for the first bytes of an IDX file.
pub(super) fn looks_like(head: &[u8]) -> bool {
    matches!(head, [0, 0, element, 1..=MOST_SIZES, ..] if Element::of(*element).is_some())
}

/// The images file of a folder: the training images, or the test images if `test`.
pub(super) fn images_in(folder: &Path, test: bool) -> Option<PathBuf> {
    let names: &[&str] = if test { &["t10k", "test"] } else { &["train"] };
    let styles = ["images-idx3-ubyte", "images.idx3-ubyte"];
    names
        .iter()
        .find_map(|name| styles.iter().find_map(|style| find_packed(&folder.join(format!("{name}-{style}")))))
}

/// The labels file that belongs to an images file: the one of the same name with `labels` for `images`, whatever it
/// says of sizes and elements.
pub(super) fn labels_of(images: &str) -> Option<PathBuf> {
    let name = bare_name(images);
    let folder = Path::new(images).parent()?;
    let other = name.replace("images", "labels").replace("idx3", "idx1");
    if let Some(found) = find_packed(&folder.join(&other)).filter(|_| other != name) {
        return Some(found);
    }
    let start = format!("{}labels", &name[..name.find("images")?]);
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let files = std::fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path());
    let is_it = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.strip_prefix(&start)
            .is_some_and(|rest| rest.get(1..).is_some_and(|rest| rest.starts_with("idx")))
    };
    files.filter(is_it).min()
}

/// Reads images with their labels, from the labels file beside them; what is like other data may have none.
///
/// # Errors
/// [`Error::Data`] if sizes do not fit, or a file is missing or too short.
pub(super) fn read(input: &mut Input, options: &ReadOptions, like: Option<&Data>) -> Result<(Data, Notes)> {
    let Some(path) = labels_of(input.name()) else {
        if like.is_some() {
            return read_pair(input, None, options, like);
        }
        let wanted = "a file named like it with labels-idx1 for images-idx3 must lie beside it";
        return Err(input.whole_fault(format!("no labels for these images; {wanted}")));
    };
    let mut labels = Input::open(&path.to_string_lossy())?;
    read_pair(input, Some(&mut labels), options, like)
}

/// The labels beside images.
struct Beside<'a> {
    input: &'a mut Input,
    header: Header,
    label: Vec<u8>,
}

impl<'a> Beside<'a> {
    /// # Errors
    /// [`Error::Data`] if these are no labels of the `count` images.
    fn open(input: &'a mut Input, images: &Input, count: u64) -> Result<Beside<'a>> {
        let header = header_of(input)?;
        if header.count != count || header.sizes.len() > 2 {
            let (sizes, images, labels) = (header.sizes, images.name(), input.name());
            return Err(Error::Data(format!("{labels}: sizes {sizes:?}; {images} has {count} images")));
        }
        let label = vec![0u8; header.width as usize * header.element.bytes()];
        Ok(Beside { input, header, label })
    }

    /// The label of item `at` of `count`.
    fn next(&mut self, at: u64, count: u64) -> Result<f64> {
        read_item(self.input, &mut self.label, at, count)?;
        let element = self.header.element;
        let mut first = 0.0;
        element.each(&self.label[..element.bytes()], |_, value| first = value);
        Ok(first)
    }
}

fn read_item(input: &mut Input, bytes: &mut [u8], at: u64, count: u64) -> Result<()> {
    match input.read_exact(bytes)? {
        true => Ok(()),
        false => Err(input.whole_fault(format!("the file ends within item {at} of {count}"))),
    }
}

fn check_end(input: &mut Input, count: u64) -> Result<()> {
    match input.head(1)?.is_empty() {
        true => Ok(()),
        false => Err(input.whole_fault(format!("more bytes than its {count} items"))),
    }
}

/// Reads images and labels, if there are any.
///
/// # Errors
/// As [`read`].
pub(super) fn read_pair(
    images: &mut Input,
    labels: Option<&mut Input>,
    options: &ReadOptions,
    like: Option<&Data>,
) -> Result<(Data, Notes)> {
    let header = header_of(images)?;
    let (count, width) = (header.count, header.width);
    let mut labels = labels.map(|input| Beside::open(input, images, count)).transpose()?;
    if let Some(like) = like
        && like.shape.columns as u64 != width
    {
        let trained = like.shape.columns;
        return Err(images.whole_fault(format!("images of {width} pixels; the training data have {trained}")));
    }
    let (mut rows, mut known) = (Rows::new(options, like), Labels::default());
    rows.at_least(width as usize);
    let scale = if header.element == Element::Byte { 255.0 } else { 1.0 };
    let mut image = vec![0u8; width as usize * header.element.bytes()];
    for at in 0..count {
        read_item(images, &mut image, at, count)?;
        let mut odd = None;
        header.element.each(&image, |column, value| {
            let value = value as f32 / scale;
            if !value.is_finite() {
                odd = Some((column, value));
            } else if value != 0.0 {
                rows.entry(column as u32, value);
            }
        });
        if let Some((column, value)) = odd {
            let message = format!("item {at} of {count}: element {column} is {value}; it must be finite");
            return Err(images.whole_fault(message));
        }
        let label = labels.as_mut().map(|labels| labels.next(at, count)).transpose()?;
        match (label, &labels) {
            (None, _) if options.targets => rows.end_row_with(0.0),
            (None, _) => rows.end_row(UNKNOWN),
            (Some(label), _) if options.targets && (label as f32).is_finite() => rows.end_row_with(label),
            (Some(label), _) if label.fract() == 0.0 && label.abs() < 1e15 => {
                rows.end_row(known.position(label as i64));
            }
            (Some(label), labels) => {
                let message = format!("label {label} of item {at}; labels are classes: whole numbers");
                let input = labels.as_ref().map_or(&*images, |labels| &*labels.input);
                return Err(input.whole_fault(message));
            }
        }
    }
    check_end(images, count)?;
    let unlabelled = if labels.is_some() { 0 } else { count };
    labels.map_or(Ok(()), |labels| check_end(labels.input, count))?;
    let (data, notes) = rows.finish(images.name(), &known, Names::default(), options, like)?;
    Ok((data, Notes { unlabelled, unknown_rows: notes.unknown_rows.saturating_sub(unlabelled), ..notes }))
}

fn header_of(input: &mut Input) -> Result<Header> {
    let mut magic = [0; 4];
    let is_idx = input.read_exact(&mut magic)? && looks_like(&magic);
    let Some(element) = Element::of(magic[2]).filter(|_| is_idx) else {
        return Err(input.whole_fault(format!(
            "starts with {magic:02x?}; IDX files start with 00 00, the element (08, 09, 0b to 0e) and 1 to {MOST_SIZES}"
        )));
    };
    let mut sizes = Vec::new();
    for _ in 0..magic[3] {
        let mut size = [0; 4];
        if !input.read_exact(&mut size)? {
            return Err(input.whole_fault("the file ends within its header"));
        }
        sizes.push(u64::from(u32::from_be_bytes(size)));
    }
    let width = sizes[1..].iter().try_fold(1u64, |all, size| all.checked_mul(*size));
    let Some(width) = width.filter(|width| (1..=MOST_ELEMENTS).contains(width)) else {
        return Err(
            input.whole_fault(format!("items of {:?} elements; 1 to {MOST_ELEMENTS} an item", &sizes[1..]))
        );
    };
    Ok(Header { element, count: sizes[0], width, sizes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{Contents, read_idx};

    fn file(element: u8, sizes: &[u32], numbers: &[Vec<u8>]) -> Box<dyn std::io::Read> {
        let mut bytes = vec![0, 0, element, sizes.len() as u8];
        sizes.iter().for_each(|size| bytes.extend(size.to_be_bytes()));
        bytes.extend(numbers.concat());
        Box::new(std::io::Cursor::new(bytes))
    }

    #[test]
    fn every_element_type_is_read() {
        let numbers = [3.0, -2.0, 0.0, 100.0];
        type Spelled = fn(f64) -> Vec<u8>;
        let elements: [(u8, Spelled); 6] = [
            (0x08, |value| vec![value as i64 as u8]),
            (0x09, |value| vec![value as i8 as u8]),
            (0x0b, |value| (value as i16).to_be_bytes().into()),
            (0x0c, |value| (value as i32).to_be_bytes().into()),
            (0x0d, |value| (value as f32).to_be_bytes().into()),
            (0x0e, |value| value.to_be_bytes().into()),
        ];
        for (element, spelled) in elements {
            let images = file(element, &[2, 2], &numbers.map(spelled));
            // Several labels an item: the first counts.
            let labels = file(element, &[2, 3], &[7.0, 1.0, 1.0, 4.0, 2.0, 2.0].map(spelled));
            let (data, _) = read_idx(images, labels, &ReadOptions::default(), None).unwrap();
            let values: Vec<f32> = data
                .blocks
                .iter()
                .flat_map(|block| match &block.contents {
                    Contents::Dense(rows) => rows.values.clone(),
                    _ => Vec::new(),
                })
                .collect();
            let wanted = match element {
                0x08 => [3.0 / 255.0, 254.0 / 255.0, 0.0, 100.0 / 255.0],
                _ => numbers.map(|number| number as f32),
            };
            assert_eq!((&values[..], &data.shape.classes[..]), (&wanted[..], &[4, 7][..]), "{element:#x}");
        }
    }

    #[test]
    fn what_is_no_number_or_no_class_is_named() {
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
