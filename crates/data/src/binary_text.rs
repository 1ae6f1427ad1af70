//! The text form of binary values, which may be keys such as hashes, or strings that their writer did not mark as UTF-8.
//!
//! Unless a value looks like a string, its control characters, invalid bytes and outer spaces become `\xNN`, so that
//! distinct keys stay distinct when their text is trimmed. The Python package uses the same form for `bytes`.

use crate::tsv::is_unprintable;
use std::fmt::Write;

/// The length up to which a value may be an integer, whose bytes can all be printable.
const MAX_INTEGER_BYTES: usize = 8;

/// Appends the text form of `value`.
pub(crate) fn push(text: &mut String, value: &[u8]) {
    if let Ok(string) = std::str::from_utf8(value)
        && string.len() > MAX_INTEGER_BYTES
        && !string.contains(is_unprintable)
        && !string.contains("\\x")
    {
        return text.push_str(string);
    }
    let mut position = 0;
    for chunk in value.utf8_chunks() {
        for character in chunk.valid().chars() {
            let (start, end) = (position, position + character.len_utf8());
            let is_outer_space = character == ' ' && (start == 0 || end == value.len());
            match is_outer_space || character.is_control() || value[start..].starts_with(b"\\x") {
                true => push_escaped(text, &value[start..end]),
                false => text.push(character),
            }
            position = end;
        }
        push_escaped(text, chunk.invalid());
        position += chunk.invalid().len();
    }
}

/// Returns the bytes whose text form, as [`IdRows`](crate::IdRows) gives it for a binary column, is `text`.
pub fn unescape_binary(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut value = Vec::from(parts.next().unwrap_or_default());
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
        value.extend(u8::from_str_radix(digits, 16));
        value.extend(rest.bytes());
    }
    value
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        let _ = write!(text, "\\x{byte:02x}"); // Writing to a `String` cannot fail.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_text(value: &[u8]) -> String {
        let mut text = String::new();
        push(&mut text, value);
        text
    }

    #[test]
    fn short_keys_can_be_restored_from_their_trimmed_text() {
        let alphabet = b"\0\t\x0c \\x4\xc2\x85\xff";
        for number in 0..alphabet.len().pow(4) {
            let key = [1, 10, 100, 1000].map(|place| alphabet[number / place % 10]);
            for value in (0..=4).map(|length| &key[..length]) {
                assert_eq!(unescape_binary(to_text(value).trim_ascii()), value);
            }
        }
    }

    #[test]
    fn strings_stay_readable() {
        for text in ["Zürich", "New York", "C:\\data", "a line of text\n"] {
            assert_eq!(to_text(text.as_bytes()), text);
        }
        assert_eq!(to_text(b" caf\xe9 au lait\0"), "\\x20caf\\xe9 au lait\\x00");
    }
}
