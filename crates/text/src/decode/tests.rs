//! Tests of decoding with various encodings and read sizes.

use super::*;
use crate::encoding::EncodingSource;
use encoding_rs::{BIG5, EUC_KR, GB18030, SHIFT_JIS, WINDOWS_1251, WINDOWS_1252};

/// Decodes `bytes`, `step` bytes at a time. Returns the text, the detected encoding and any error.
fn read(bytes: &[u8], requested: Option<&str>, step: usize) -> (String, DetectedEncoding, Option<String>) {
    let requested = requested.map(|name| Encoding::from_name(name).unwrap());
    let mut decoding_reader =
        DecodingReader::new(Box::new(std::io::Cursor::new(bytes.to_vec())), requested).unwrap();
    let (mut text, mut buffer) = (Vec::new(), vec![0; step]);
    let failure = loop {
        match decoding_reader.read(&mut buffer) {
            Ok(0) => break None,
            Ok(count) => text.extend_from_slice(&buffer[..count]),
            Err(error) => break Some(error.to_string()),
        }
    };
    (String::from_utf8(text).unwrap(), decoding_reader.detected_encoding(), failure)
}

/// Encodes `text` as UTF-16, with or without a BOM.
fn utf16(text: &str, bom: bool, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let bom = if bom { "\u{feff}" } else { "" };
    bom.encode_utf16().chain(text.encode_utf16()).flat_map(to_bytes).collect()
}

#[test]
fn every_encoding_decodes_to_the_same_text() {
    let russian = "рост;вес;ответ\r\n1;2;да\r\n2;1;нет\r\n3;3;может быть\r\n".repeat(3000);
    let with_bom = [&[0xef, 0xbb, 0xbf], russian.as_bytes()].concat();
    let cases = [
        (russian.clone().into_bytes(), "utf-8", EncodingSource::Told),
        (with_bom, "utf-8", EncodingSource::Told),
        (utf16(&russian, true, u16::to_le_bytes), "utf-16le", EncodingSource::Told),
        (utf16(&russian, true, u16::to_be_bytes), "utf-16be", EncodingSource::Told),
        (WINDOWS_1251.encode(&russian).0.into_owned(), "windows-1251", EncodingSource::Guessed),
    ];
    for (bytes, name, source) in &cases {
        for step in [7, 1000, 5000, 1 << 18] {
            let (text, detected, failure) = read(bytes, None, step);
            assert!(text == russian && failure.is_none(), "{name}, {step} at a time: {failure:?}");
            assert_eq!((detected.encoding.unwrap().name().as_str(), detected.how), (*name, *source));
        }
    }
    for (text, encoding) in [
        ("利用者,品物,評価\n花子,りんご,5\n太郎,みかん,3\n", SHIFT_JIS),
        ("用户,物品,评分\n张伟,苹果,5\n王芳,橘子,3\n", GB18030),
        ("名稱,類別\n蘋果,水果\n白菜,蔬菜\n", BIG5),
        ("이름,과일,점수\n영희,사과,5\n철수,귤,3\n", EUC_KR),
        ("name,größe,maß\nJürgen,1.8,schön\nRenée,1.6,déjà vu\n", WINDOWS_1252),
    ] {
        let bytes = encoding.encode(text).0;
        let (read, detected, failure) = read(&bytes, None, 1 << 16);
        assert_eq!((read.as_str(), failure), (text, None));
        assert_eq!((detected.encoding, detected.how), (Some(Encoding(encoding)), EncodingSource::Guessed));
    }
    let table = "1\t1\t4\n1\t2\t3\n";
    for bytes in [utf16(table, false, u16::to_le_bytes), utf16(table, false, u16::to_be_bytes)] {
        assert_eq!(read(&bytes, None, 100).0, table, "without a BOM");
    }
}

#[test]
fn explicit_encoding_overrides_detection() {
    let (text, detected, failure) = read(b"caf\xe9\n", Some("cp1251"), 100);
    assert_eq!((text.as_str(), detected.how, failure), ("cafй\n", EncodingSource::Asked, None));
    for (name, expected) in [
        ("latin1", "windows-1252"),
        ("cp932", "shift_jis"),
        ("UTF_16_LE", "utf-16le"),
        ("GBK", "gbk"),
        ("utf8", "utf-8"),
    ] {
        assert_eq!(Encoding::from_name(name).unwrap().name(), expected);
    }
    let error = Encoding::from_name("windows-1521").unwrap_err();
    assert!(error.contains("did you mean windows-125"), "{error}");
}

#[test]
fn short_ambiguous_text_requires_an_encoding() {
    let (bytes, ..) = WINDOWS_1251.encode("x,y\n1,да\n2,не\n");
    let message = decode(&bytes, None).unwrap_err();
    assert!(message.contains("windows-1251 (не)") && message.contains("--encoding"), "{message}");
}

#[test]
fn carriage_returns_alone_end_lines() {
    for step in [3, 4096] {
        let (text, detected, _) = read(b"a,b\r1,2\r", None, step);
        assert_eq!((text.as_str(), detected.returns), ("a,b\n1,2\n", true));
        assert_eq!(read(&utf16("a,b\r1,2", true, u16::to_le_bytes), None, step).0, "a,b\n1,2");
    }
    assert_eq!(read(b"a,b\r1,\"x\ny\"\r2,z\r", None, 100).0, "a,b\n1,\"x\ny\"\n2,z\n");
    assert_eq!(read(b"a\",b\r\n1,2\r\n", None, 100).0, "a\",b\r\n1,2\r\n");
    assert_eq!(read(b"a,\"b\rc\"\n1,2\r\n", None, 100).0, "a,\"b\rc\"\n1,2\r\n");
}

/// Everything before the invalid byte is returned first, so that the caller knows the line. No replacement
/// character is inserted.
#[test]
fn invalid_byte_after_the_sample_is_reported() {
    let valid = "é;1\n".repeat(40_000);
    for step in [500, 3000, 1 << 18] {
        let bytes = [valid.as_bytes(), b"caf\xe9;2\n", valid.as_bytes()].concat();
        let (text, _, failure) = read(&bytes, None, step);
        assert_eq!(text.len(), valid.len() + 3);
        let failure = failure.unwrap();
        assert!(
            failure.contains("byte 0xe9 is not valid utf-8") && failure.contains("--encoding windows-1252"),
            "{failure}"
        );
        let truncated = &valid.as_bytes()[..valid.len() - 4];
        assert!(
            read(truncated, None, step).2.unwrap().contains("0xc3"),
            "a truncated final character must be reported"
        );
    }
    let message = read(b"1\ncaf\xe9\n", Some("utf-8"), 100).2.unwrap();
    assert!(message.contains("the encoding set with --encoding"), "{message}");
    let detected = read(b"1\n", None, 100).1;
    let mut later_part = DecodingReader::continuing(Box::new(&b"caf\xe9\n"[..]), detected).unwrap();
    let message = later_part.read_to_end(&mut Vec::new()).unwrap_err().to_string();
    assert!(message.contains("the encoding of the preceding text"), "{message}");
    let bytes = ["é\n".repeat(5).as_bytes(), b"caf\xe9"].concat();
    assert!(decode(&bytes, None).unwrap_err().starts_with("line 6: byte 0xe9"));
}

#[test]
fn binary_data_passes_through() {
    let bytes = [0, 0, 8, 1, 0, 0, 0, 2, 13, 200];
    let mut decoding_reader = DecodingReader::new(Box::new(std::io::Cursor::new(bytes)), None).unwrap();
    let mut read = Vec::new();
    decoding_reader.read_to_end(&mut read).unwrap();
    assert_eq!((&read[..], decoding_reader.detected_encoding().encoding), (&bytes[..], None));
}
