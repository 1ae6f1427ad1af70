//! Detection of a text's encoding from an option, a byte order mark (BOM) or its first bytes.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::WINDOWS_1251;
use encoding_rs::{BIG5, EUC_JP, EUC_KR, GB18030, GBK, SHIFT_JIS, UTF_8, UTF_16BE, UTF_16LE};
use std::fmt;

/// The encodings that error messages list, named as in the Encoding Standard
/// (<https://encoding.spec.whatwg.org>). The standard's other encodings and aliases are accepted too.
const COMMON_ENCODINGS: [&str; 22] = [
    "utf-8",
    "utf-16le",
    "utf-16be",
    "windows-1250",
    "windows-1251",
    "windows-1252",
    "windows-1253",
    "windows-1254",
    "windows-1255",
    "windows-1256",
    "windows-1257",
    "windows-1258",
    "windows-874",
    "iso-8859-2",
    "macintosh",
    "koi8-r",
    "shift_jis",
    "euc-jp",
    "gb18030",
    "big5",
    "euc-kr",
    "ibm866",
];

/// Aliases that Windows and Python use but the standard does not define.
const ALIASES: [(&str, &str); 9] = [
    ("ansi", "windows-1252"),
    ("cp874", "windows-874"),
    ("cp932", "shift_jis"),
    ("cp936", "gb18030"),
    ("cp949", "euc-kr"),
    ("cp950", "big5"),
    ("utf-8-sig", "utf-8"),
    ("utf-16-le", "utf-16le"),
    ("utf-16-be", "utf-16be"),
];

/// The minimum number of non-UTF-8 bytes for which a guess is trusted even if another encoding is plausible.
const MIN_RELIABLE_BYTES: usize = 200;

/// A text encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoding(pub(crate) &'static encoding_rs::Encoding);

impl Encoding {
    /// UTF-8.
    pub const UTF_8: Encoding = Encoding(UTF_8);

    /// Returns the encoding called `name`, such as `windows-1251`, `cp1251`, `latin1` or `shift_jis`.
    ///
    /// # Errors
    /// Returns a message with the closest name and the common encodings if `name` is unknown.
    pub fn from_name(name: &str) -> Result<Encoding, String> {
        let lowercase = name.trim().to_ascii_lowercase();
        let alias = ALIASES.iter().find(|(alias, _)| *alias == lowercase.replace('_', "-"));
        let label = alias.map_or(lowercase.as_str(), |(_, label)| label);
        let detected = [label.to_string(), label.replace('_', "-"), label.replace(' ', "-")];
        let detected = detected
            .iter()
            .find_map(|label| encoding_rs::Encoding::for_label_no_replacement(label.as_bytes()));
        detected.map(Encoding).ok_or_else(|| {
            let closest = COMMON_ENCODINGS
                .iter()
                .map(|candidate| (strsim::jaro_winkler(&lowercase, candidate), *candidate));
            let closest = closest.filter(|(score, _)| *score > 0.85).max_by(|a, b| a.0.total_cmp(&b.0));
            let hint = closest.map(|(_, closest)| format!("did you mean {closest}? ")).unwrap_or_default();
            format!("unknown encoding {name:?}; {hint}expected one of: {}", COMMON_ENCODINGS.join(", "))
        })
    }

    /// Returns the lowercase name, which [`Encoding::from_name`] accepts.
    pub fn name(self) -> String {
        self.0.name().to_ascii_lowercase()
    }
}

/// The way in which an encoding was determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncodingSource {
    /// The text is UTF-8 or starts with a byte order mark.
    #[doc(alias = "Unicode")]
    Told,
    /// The caller specified the encoding.
    #[doc(alias = "Explicit")]
    Asked,
    /// The encoding was guessed from the first bytes and may be wrong.
    Guessed,
}

/// The detected encoding and line ending of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectedEncoding {
    /// The encoding; `None` for binary data.
    pub encoding: Option<Encoding>,
    /// How the encoding was determined.
    #[doc(alias = "source")]
    pub how: EncodingSource,
    /// Whether lines end in a carriage return without a line feed.
    #[doc(alias = "cr_line_endings")]
    pub returns: bool,
}

impl fmt::Display for DetectedEncoding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(encoding) = self.encoding else { return write!(out, "binary data") };
        write!(out, "{}", encoding.name())?;
        match self.how {
            EncodingSource::Guessed => write!(out, " (guessed; override it with --encoding NAME)"),
            EncodingSource::Told | EncodingSource::Asked => Ok(()),
        }
    }
}

/// Detects the encoding and line ending from `head`, the start of a text. Also returns the length of the BOM.
///
/// # Errors
/// Returns [`DecodeError`], with both candidates, if the sample is too short to choose between two encodings.
pub(crate) fn detect_encoding(
    head: &[u8],
    requested: Option<Encoding>,
    is_complete: bool,
) -> Result<(DetectedEncoding, usize), DecodeError> {
    let bom = encoding_rs::Encoding::for_bom(head);
    let (encoding, source, bom_length) = match (requested, bom) {
        // A BOM is skipped only if it belongs to the requested encoding.
        (Some(requested), Some((bom, length))) if bom == requested.0 => {
            (Some(requested.0), EncodingSource::Asked, length)
        }
        (Some(requested), _) => (Some(requested.0), EncodingSource::Asked, 0),
        (None, Some((bom, length))) => (Some(bom), EncodingSource::Told, length),
        (None, None) => {
            let (encoding, source) = guess_encoding(head, is_complete)?;
            (encoding, source, 0)
        }
    };
    let returns = encoding.is_some() && has_cr_line_endings(head);
    Ok((DetectedEncoding { encoding: encoding.map(Encoding), how: source, returns }, bom_length))
}

/// Returns whether lines end in a carriage return alone. The quoted fields of such a table may still contain line feeds.
///
/// Searching for single bytes also works for UTF-16, which encodes these characters as the same byte and a zero byte.
fn has_cr_line_endings(head: &[u8]) -> bool {
    let is_unquoted =
        |wanted: u8| head.split(|byte| *byte == b'"').step_by(2).any(|text| text.contains(&wanted));
    match head.contains(&b'\n') {
        true => !is_unquoted(b'\n') && is_unquoted(b'\r'),
        false => head.contains(&b'\r'),
    }
}

/// Guesses the encoding of a text without a BOM. The encoding is `None` for binary data.
fn guess_encoding(
    head: &[u8],
    is_complete: bool,
) -> Result<(Option<&'static encoding_rs::Encoding>, EncodingSource), DecodeError> {
    if head.contains(&0) {
        // IDX files start with two zero bytes, and their numbers can look like UTF-16.
        return Ok((detect_utf16(head).filter(|_| !head.starts_with(&[0, 0])), EncodingSource::Guessed));
    }
    let (mut valid, mut invalid) = (0, 0);
    for chunk in head.utf8_chunks() {
        valid += chunk.valid().chars().filter(|letter| !letter.is_ascii()).count();
        invalid += chunk.invalid().len();
    }
    let ends_mid_character =
        !is_complete && std::str::from_utf8(head).is_err_and(|error| error.error_len().is_none());
    // A few invalid bytes among many valid UTF-8 characters indicate corrupt UTF-8, not another encoding. The
    // decoder later reports the line on which they occur.
    if invalid == 0 || ends_mid_character && invalid <= 3 || valid > 2 * invalid {
        return Ok((Some(UTF_8), EncodingSource::Told));
    }
    let (detected, alternative) = likely_encoding(head, is_complete);
    match alternative.filter(|_| invalid < MIN_RELIABLE_BYTES) {
        Some(alternative) => Err(DecodeError::ambiguous(head, [detected, alternative])),
        None => Ok((Some(detected), EncodingSource::Guessed)),
    }
}

/// Detects UTF-16 from a zero byte in most code units, which is typical of numeric tables.
fn detect_utf16(head: &[u8]) -> Option<&'static encoding_rs::Encoding> {
    let zeros = |from: usize| head.iter().skip(from).step_by(2).filter(|byte| **byte == 0).count();
    let (first, second, pairs) = (zeros(0), zeros(1), head.len() / 2);
    let is_zero_half = |zeros: usize, others: usize| pairs > 1 && zeros * 2 > pairs && others * 20 <= pairs;
    if is_zero_half(second, first) { Some(UTF_16LE) } else { is_zero_half(first, second).then_some(UTF_16BE) }
}

/// Returns whether a byte can be part of a letter.
fn is_letter(byte: &u8) -> bool {
    byte.is_ascii_alphabetic() || !byte.is_ascii()
}

/// Returns the most likely encoding of `bytes`, which are not UTF-8. Also returns Windows-1251 if it is
/// equally plausible: a few Cyrillic letters can pass for Hebrew, Greek or accented Latin ones.
pub(crate) fn likely_encoding(
    bytes: &[u8],
    is_complete: bool,
) -> (&'static encoding_rs::Encoding, Option<&'static encoding_rs::Encoding>) {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, is_complete);
    let guess = |country: Option<&[u8]>| match detector.guess(country, Utf8Detection::Deny) {
        // GB18030 is a superset of GBK.
        detected if detected == GBK => GB18030,
        detected => detected,
    };
    let detected = guess(None);
    // The guess is doubtful if some word consists only of non-ASCII letters, which does not happen in the
    // Latin script. A guess of Windows-1251 or of a double-byte encoding is reliable even then.
    let mut words = bytes.split(|byte| !is_letter(byte));
    let non_ascii = words.find(|word| word.len() > 1 && word.iter().all(|byte| !byte.is_ascii()));
    let is_reliable = [WINDOWS_1251, GB18030, BIG5, SHIFT_JIS, EUC_JP, EUC_KR].contains(&detected);
    let Some(non_ascii) = non_ascii.filter(|_| !is_reliable) else { return (detected, None) };
    let is_latin = detected.decode_without_bom_handling(non_ascii).0.chars().all(|letter| letter < '\u{250}');
    (detected, (is_latin || guess(Some(b"ru")) == WINDOWS_1251).then_some(WINDOWS_1251))
}

/// The error for bytes that are invalid in a text's encoding, or whose encoding is ambiguous. Readers wrap it
/// in a [`std::io::Error`].
#[derive(Clone, Debug)]
pub struct DecodeError(pub(crate) String);

impl fmt::Display for DecodeError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for DecodeError {}

impl DecodeError {
    /// Creates the error for `bytes`, whose start is invalid in the `detected` encoding.
    #[cold]
    pub(crate) fn invalid_byte(bytes: &[u8], detected: DetectedEncoding) -> DecodeError {
        let line = &bytes[..memchr::memchr(b'\n', bytes).unwrap_or(bytes.len())];
        let likely_encoding = Encoding(likely_encoding(line, true).0);
        let likely_encoding =
            if Some(likely_encoding) == detected.encoding { Encoding::UTF_8 } else { likely_encoding };
        let origin = match detected.how {
            EncodingSource::Asked => "the encoding set with --encoding",
            EncodingSource::Told => "the encoding of the preceding text",
            EncodingSource::Guessed => "the guessed encoding of the preceding text",
        };
        DecodeError(format!(
            "byte 0x{:02x} is not valid {}, {origin}; fix this line or specify the file's encoding, for \
             example --encoding {}",
            bytes.first().copied().unwrap_or(0),
            detected.encoding.unwrap_or(Encoding::UTF_8).name(),
            likely_encoding.name()
        ))
    }

    /// Creates the error for an ambiguous encoding. It shows one word decoded in both candidates.
    fn ambiguous(head: &[u8], encodings: [&'static encoding_rs::Encoding; 2]) -> DecodeError {
        let words = head.split(|byte| !is_letter(byte));
        let word =
            words.max_by_key(|word| word.iter().filter(|byte| !byte.is_ascii()).count()).unwrap_or(head);
        let [one, other] = encodings.map(|encoding| {
            let text = encoding.decode_without_bom_handling(&word[..word.len().min(40)]).0;
            format!("{} ({text})", Encoding(encoding).name())
        });
        DecodeError(format!("the encoding could be {one} or {other}; choose one with --encoding NAME"))
    }
}
