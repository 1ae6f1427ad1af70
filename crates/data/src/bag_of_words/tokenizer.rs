//! Segmentation of text into words. Saved models depend on these rules.
//!
//! Text is normalized (NFKC), lowercased and split at the word boundaries of Unicode Standard Annex 29. Scripts that
//! are written without spaces have no such boundaries, so each run of their characters gives overlapping n-grams.

use unicode_normalization::{IsNormalized, UnicodeNormalization, is_nfkc_quick};
use unicode_segmentation::UnicodeSegmentation;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ByteClass {
    Alphanumeric,
    /// ASCII that is never at the start or end of a word.
    Punctuation,
    Space,
    Other,
}

const BYTE_CLASSES: [ByteClass; 256] = {
    let (mut classes, mut byte) = ([ByteClass::Other; 256], 0u8);
    while byte < 128 {
        classes[byte as usize] = match byte {
            b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => ByteClass::Alphanumeric,
            b'_' => ByteClass::Other,
            0..=b' ' => ByteClass::Space,
            _ => ByteClass::Punctuation,
        };
        byte += 1;
    }
    classes
};

/// Returns whether `character` belongs to Chinese, Japanese, Thai, Lao, Burmese or Khmer.
fn is_unspaced(character: char) -> bool {
    matches!(
        character,
        '\u{0e01}'..='\u{0e3a}' | '\u{0e40}'..='\u{0e4e}' | '\u{0e81}'..='\u{0ece}' // Thai and Lao
        | '\u{1000}'..='\u{103f}' | '\u{1780}'..='\u{17d3}' // Burmese and Khmer
        | '\u{3005}'..='\u{3007}' | '\u{3041}'..='\u{309f}' | '\u{30a1}'..='\u{30fa}' | '\u{30fc}'..='\u{30ff}' // kana
        | '\u{3400}'..='\u{4dbf}' | '\u{4e00}'..='\u{9fff}' | '\u{f900}'..='\u{faff}' | '\u{20000}'..='\u{3ffff}' // Han
    )
}

/// Returns whether `value` is long enough to be free text rather than a name or a code.
pub(crate) fn is_sentence(value: &str) -> bool {
    value.split_whitespace().filter(|word| word.starts_with(char::is_alphabetic)).nth(2).is_some()
        || value.chars().filter(|character| is_unspaced(*character)).nth(5).is_some()
}

pub(super) struct Tokenizer {
    char_ngrams: usize,
    lowercase: String,
}

impl Tokenizer {
    pub(super) fn new(char_ngrams: usize) -> Tokenizer {
        Tokenizer { char_ngrams: char_ngrams.max(1), lowercase: String::new() }
    }

    /// Calls `visit` with each word of `text`.
    #[inline(always)]
    pub(super) fn for_each_word(&mut self, text: &str, mut visit: impl FnMut(&str)) {
        text.clone_into(&mut self.lowercase);
        self.lowercase.make_ascii_lowercase();
        let (text, bytes) = (&self.lowercase, self.lowercase.as_bytes());
        let class = |offset: usize| bytes.get(offset).map(|byte| BYTE_CLASSES[*byte as usize]);
        let mut offset = 0;
        loop {
            while matches!(class(offset), Some(ByteClass::Space | ByteClass::Punctuation)) {
                offset += 1;
            }
            if offset == bytes.len() {
                return;
            }
            let start = offset;
            while class(offset) == Some(ByteClass::Alphanumeric) {
                offset += 1;
            }
            let end = offset;
            while class(offset) == Some(ByteClass::Punctuation) {
                offset += 1;
            }
            // ASCII letters and digits that only punctuation separates from the next space are one word.
            if matches!(class(offset), None | Some(ByteClass::Space)) {
                visit(&text[start..end]);
                continue;
            }
            while !matches!(class(offset), None | Some(ByteClass::Space)) {
                offset += 1;
            }
            segment(&text[start..offset], self.char_ngrams, &mut visit);
        }
    }
}

/// Applies the complete rules to `text`, whose ASCII letters are lowercase.
fn segment(text: &str, char_ngrams: usize, visit: &mut dyn FnMut(&str)) {
    if text.is_ascii() {
        return text.unicode_words().for_each(visit);
    }
    let lowercase = match is_nfkc_quick(text.chars()) {
        IsNormalized::Yes => text.to_lowercase(),
        _ => text.nfkc().collect::<String>().to_lowercase(),
    };
    let normalized = lowercase.replace('’', "'");
    let mut rest = normalized.as_str();
    while !rest.is_empty() {
        let (spaced, tail) = rest.split_at(rest.find(is_unspaced).unwrap_or(rest.len()));
        spaced.unicode_words().for_each(&mut *visit);
        let (run, tail) = tail.split_at(tail.find(|character| !is_unspaced(character)).unwrap_or(tail.len()));
        // A run that is shorter than n gives one word.
        let starts = run.char_indices().map(|(offset, _)| offset);
        let ends = starts.clone().skip(char_ngrams).chain([run.len()]);
        starts.zip(ends).for_each(|(start, end)| visit(&run[start..end]));
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str, char_ngrams: usize) -> Vec<String> {
        let mut words = Vec::new();
        Tokenizer::new(char_ngrams).for_each_word(text, |word| words.push(word.to_string()));
        words
    }

    #[test]
    fn the_fast_path_follows_the_unicode_rules() {
        let alphabet: Vec<char> = "aZ09_'.,:;-\"!@ \t\n\0éЖ—".chars().collect();
        let mut rng = dunlin_rng::stream(1, "tokenizer test", &[]);
        for _ in 0..20_000 {
            let text: String = (0..rng.below(12)).map(|_| alphabet[rng.below(alphabet.len())]).collect();
            assert_eq!(words(&text, 2), text.to_lowercase().unicode_words().collect::<Vec<_>>(), "{text:?}");
        }
    }

    #[test]
    fn spellings_are_normalized() {
        assert_eq!(words("Don’t CAFE\u{301} ＡＢＣ１ ΟΔΟΣ", 2), ["don't", "café", "abc1", "οδος"]);
    }

    #[test]
    fn scripts_without_spaces_give_character_ngrams() {
        assert_eq!(
            words("東京都でiPhoneを、ｶﾒﾗ。", 2),
            ["東京", "京都", "都で", "iphone", "を", "カメ", "メラ"]
        );
        assert_eq!(words("机器学习", 3), ["机器学", "器学习"]);
        assert_eq!(words("学习", 1), ["学", "习"]);
    }
}
