//! Allocation-free parsing of numbers and tokens from bytes.

use super::messages::excerpt;

/// The result of parsing a line. The reader adds the file name and line number to an error.
pub(crate) type ParseResult<T> = std::result::Result<T, String>;

/// The powers of ten that an `f64` represents exactly.
const POWERS_OF_TEN: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18,
    1e19, 1e20, 1e21, 1e22,
];

/// The decimal mark of whole numbers, which matches no byte.
pub(crate) const NO_POINT: u8 = 0;

/// A word in which every byte is 1.
const ONES: u64 = u64::from_le_bytes([1; 8]);

/// Returns whether `byte` separates tokens within a line.
#[inline(always)]
pub(crate) fn is_blank(byte: u8) -> bool {
    byte == b' ' || byte == b'\t' || byte == b'\r'
}

/// Returns the first position from `offset` on that is not whitespace.
#[inline(always)]
pub(crate) fn skip_blanks(line: &[u8], mut offset: usize) -> usize {
    while offset < line.len() && is_blank(line[offset]) {
        offset += 1;
    }
    offset
}

/// Returns the end of the token that starts at `offset`.
#[inline(always)]
pub(crate) fn token_end(line: &[u8], mut offset: usize) -> usize {
    while offset < line.len() && !is_blank(line[offset]) {
        offset += 1;
    }
    offset
}

/// Returns the whitespace-separated tokens of a line.
pub(crate) fn tokens(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| is_blank(*byte)).filter(|token| !token.is_empty())
}

/// Parses the digits at `offset` and returns their value and end position. Returns `None` if there are none
/// or more than 18.
#[inline(always)]
pub(crate) fn parse_digits(line: &[u8], offset: usize) -> Option<(u64, usize)> {
    let (mut value, length) = read_word(line, offset).map_or((0, 0), leading_digits);
    let mut end = offset + length;
    while end < line.len() && line[end].is_ascii_digit() {
        value = value.wrapping_mul(10).wrapping_add(u64::from(line[end] - b'0'));
        end += 1;
    }
    (end > offset && end - offset <= 18).then_some((value, end))
}

/// Returns the eight bytes from `offset` on, padded with zeros, unless `line` is shorter than eight bytes.
#[inline(always)]
fn read_word(line: &[u8], offset: usize) -> Option<u64> {
    let start = offset.min(line.len().checked_sub(8)?);
    u64::from_le_bytes(*line[start..].first_chunk()?).checked_shr(8 * (offset - start).min(8) as u32)
}

/// Returns the value and the number of the digits at the start of a little-endian `word`.
///
/// It has no branches. The exit of a loop would often be mispredicted, because IDs vary in length.
#[inline(always)]
fn leading_digits(word: u64) -> (u64, usize) {
    let digits = word ^ (ONES * u64::from(b'0'));
    let above_nine = (digits.wrapping_add(ONES * (0x80 - 10)) | digits) & (ONES << 7);
    let length = above_nine.trailing_zeros() / 8;
    // Prepend zeros, and then combine neighboring digits, pairs and quadruples.
    let digits = digits.unbounded_shl(8 * (8 - length));
    let pairs = (digits * 10 + (digits >> 8)) & 0x00ff_00ff_00ff_00ff;
    let quadruples = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    ((quadruples & 0xffff) * 10_000 + (quadruples >> 32), length as usize)
}

/// Parses a token that consists of 1 to 18 digits.
#[inline(always)]
pub(crate) fn parse_integer(token: &[u8]) -> Option<u64> {
    parse_digits(token, 0).filter(|(_, end)| *end == token.len()).map(|(value, _)| value)
}

/// Parses the number from `offset` up to the next whitespace, and returns the nearest `f64` and the end
/// position. Returns `None` unless it is a finite number.
#[inline(always)]
pub(crate) fn parse_float(line: &[u8], offset: usize) -> Option<(f64, usize)> {
    parse_float_until::<b'.'>(line, offset, b' ')
}

/// Parses a number as [`parse_float`] does, but also stops at `stop` and uses `POINT` as the decimal mark.
///
/// A mantissa below 2^53 and a power of ten up to 10^22 are both exact as `f64`, so a single division rounds
/// correctly. Other numbers fall back to the standard library, which supports only `.` as the decimal mark.
#[inline(always)]
pub(crate) fn parse_float_until<const POINT: u8>(
    line: &[u8],
    offset: usize,
    stop: u8,
) -> Option<(f64, usize)> {
    let mut end = offset;
    let negative = end < line.len() && line[end] == b'-';
    if end < line.len() && (line[end] == b'-' || line[end] == b'+') {
        end += 1;
    }
    let first = end;
    let (mut mantissa, mut decimals) = (0u64, 0usize);
    while end < line.len() && line[end].is_ascii_digit() {
        mantissa = mantissa.wrapping_mul(10).wrapping_add(u64::from(line[end] - b'0'));
        end += 1;
    }
    let mut count = end - first;
    if POINT != NO_POINT && end < line.len() && line[end] == POINT {
        end += 1;
        let start = end;
        while end < line.len() && line[end].is_ascii_digit() {
            mantissa = mantissa.wrapping_mul(10).wrapping_add(u64::from(line[end] - b'0'));
            end += 1;
        }
        decimals = end - start;
        count += decimals;
    }
    let is_simple = end == line.len() || is_blank(line[end]) || line[end] == stop;
    if is_simple && count > 0 && count <= 19 && mantissa < 1 << 53 && decimals <= 22 {
        let value = mantissa as f64 / POWERS_OF_TEN[decimals];
        return Some((if negative { -value } else { value }, end));
    }
    if POINT == b'.' { parse_float_slow(line, offset, stop) } else { None }
}

#[cold]
fn parse_float_slow(line: &[u8], offset: usize, stop: u8) -> Option<(f64, usize)> {
    let ends = |byte: &u8| is_blank(*byte) || *byte == stop;
    let end = line[offset..].iter().position(ends).map_or(line.len(), |length| offset + length);
    let token = std::str::from_utf8(&line[offset..end]).ok()?;
    // The standard library also accepts "inf" and "nan".
    token.parse::<f64>().ok().filter(|value| value.is_finite()).map(|value| (value, end))
}

/// Parses a number within the range of `f32`, without rounding it to single precision.
///
/// # Errors
/// Returns a message that starts with `noun` if the token is not a finite number within that range.
#[inline(always)]
pub(crate) fn parse_real(token: &[u8], noun: &str) -> ParseResult<f64> {
    match parse_float(token, 0) {
        Some((value, end)) if end == token.len() && (value as f32).is_finite() => Ok(value),
        _ => Err(bad_number(token, noun)),
    }
}

/// Returns the message that explains why `token` is not a valid number.
#[cold]
pub(crate) fn bad_number(token: &[u8], noun: &str) -> String {
    let snippet = excerpt(token);
    let unsigned = snippet.trim_start_matches(['+', '-']).to_ascii_lowercase();
    if ["nan", "inf", "infinity"].contains(&unsigned.as_str()) {
        return format!("{noun} {snippet}; it must be a finite number");
    }
    match String::from_utf8_lossy(token).parse::<f64>() {
        Ok(_) => format!("{noun} {snippet} is too large; the maximum magnitude is 3.4e38"),
        Err(_) => format!("{noun} {snippet:?} is not a number"),
    }
}

/// Parses a class label: an integer, which may also be written as `+1` or `1.0`.
///
/// # Errors
/// Returns a message for any other token, with specific hints for multiple labels and regression targets.
pub(crate) fn parse_label(token: &[u8]) -> ParseResult<i64> {
    let limit = (1u64 << 53) as f64;
    match parse_float(token, 0) {
        Some((value, end)) if end == token.len() && value.fract() == 0.0 && value.abs() <= limit => {
            Ok(value as i64)
        }
        _ => Err(bad_label(token)),
    }
}

/// Returns the message that explains why `token` is not a valid label.
#[cold]
pub(crate) fn bad_label(token: &[u8]) -> String {
    let snippet = excerpt(token);
    if token.contains(&b',') {
        format!("several labels ({snippet}); each row must have one class")
    } else if token.contains(&b':') {
        format!("expected a label, found {snippet:?}; the row format is label index:value index:value ...")
    } else if parse_float(token, 0).is_some_and(|(_, end)| end == token.len()) {
        format!(
            "label {snippet} is not an integer; labels are classes such as -1, 1, 7 (for regression, use \
             lasso, mlp with --set task=regression, or `dunlin data --targets`)"
        )
    } else {
        format!("label {snippet:?} is not an integer; labels are classes such as -1, 1, 7")
    }
}

/// Returns the position of the first `separator` from `offset` on, or the length of `line`.
///
/// It compares eight bytes at a time. Most fields are too short for a call to `memchr` to pay off.
#[inline(always)]
pub(crate) fn field_end(line: &[u8], mut offset: usize, separator: u8) -> usize {
    while let Some(bytes) = line[offset..].first_chunk() {
        let differences = u64::from_le_bytes(*bytes) ^ (ONES * u64::from(separator));
        // The lowest set bit is in the first byte that is zero.
        let zeros = differences.wrapping_sub(ONES) & !differences & (ONES << 7);
        if zeros != 0 {
            return offset + zeros.trailing_zeros() as usize / 8;
        }
        offset += 8;
    }
    offset + line[offset..].iter().take_while(|byte| **byte != separator).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_the_nearest_doubles() {
        let mut rng = dunlin_rng::stream(5, "numbers", &[]);
        for round in 0..20_000 {
            let value = f64::from_bits(rng.next());
            let text = match round % 3 {
                0 => format!("{value}"),
                1 => format!("{:.6}", rng.unit() * 1000.0 - 500.0),
                _ => format!("{:e}", rng.normal()),
            };
            match text.parse::<f64>() {
                Ok(expected) if expected.is_finite() => {
                    assert_eq!(parse_float(text.as_bytes(), 0), Some((expected, text.len())), "{text}");
                }
                _ => assert_eq!(parse_float(text.as_bytes(), 0), None, "{text}"),
            }
        }
        for invalid in ["", "-", ".", "1e", "+-1", "1_0", "0x1", "1.2.3", "e5", "nan", "-inf", "1e999"] {
            assert_eq!(parse_float(invalid.as_bytes(), 0), None, "{invalid}");
        }
    }

    #[test]
    fn digits_are_parsed_at_any_offset_as_by_the_standard_library() {
        let mut rng = dunlin_rng::stream(5, "digits", &[]);
        for _ in 0..5000 {
            let (length, mean_digits) = (rng.below(30), 1 + rng.below(20));
            let byte = |_| match rng.below(mean_digits) {
                0 => [b'/', b':', 0, 0xb5, 0xff, rng.next() as u8][rng.below(6)],
                _ => b'0' + rng.below(10) as u8,
            };
            let line: Vec<u8> = (0..length).map(byte).collect();
            for offset in 0..=length {
                let digits = line[offset..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                let text = std::str::from_utf8(&line[offset..][..digits]).unwrap();
                let expected =
                    text.parse().ok().filter(|_| digits <= 18).map(|value| (value, offset + digits));
                assert_eq!(parse_digits(&line, offset), expected, "{line:?} at {offset}");
            }
        }
    }

    #[test]
    fn labels_accept_any_integer_notation() {
        for (text, expected) in [("1", 1), ("+1", 1), ("-1", -1), ("1.0", 1), ("7.", 7), ("1e3", 1000)] {
            assert_eq!(parse_label(text.as_bytes()), Ok(expected), "{text}");
        }
        for (text, part) in
            [("1,2", "several"), ("2.5", "classes"), ("3:1", "index:value"), ("x", "not an integer")]
        {
            assert!(parse_label(text.as_bytes()).is_err_and(|message| message.contains(part)), "{text}");
        }
    }

    #[test]
    fn invalid_numbers_get_specific_messages() {
        assert!(parse_real(b"NaN", "value").is_err_and(|m| m.contains("finite")));
        assert!(parse_real(b"1e39", "value").is_err_and(|m| m.contains("too large")));
        assert!(parse_real(b"1e999", "value").is_err_and(|m| m.contains("too large")));
        assert!(parse_real(1e300.to_string().as_bytes(), "value").is_err_and(|m| m.contains("too large")));
        assert!(parse_real(b"one", "value").is_err_and(|m| m.contains("not a number")));
    }
}
