//! Tests of separator, number format and header detection.

use super::*;

fn dialect(text: &str) -> Dialect {
    sniff(text, &Hints::default()).unwrap_or_else(|ambiguity| panic!("{text}: {ambiguity}"))
}

/// Returns the detected separator, number format, column names (joined by `|`) and first data line.
fn detect(text: &str) -> (String, Decimals, String, usize) {
    let dialect = dialect(text);
    (dialect.separator.to_string(), dialect.decimals, dialect.names.join("|"), dialect.first_line)
}

#[test]
fn separators_and_decimal_marks_are_detected() {
    use Decimals::{Comma, Plain, Point};
    for (text, separator, decimals) in [
        ("a,b,label\n1,2,0\n", "commas", Plain),
        ("a;b;label\n1,62;58,5;0\n1,75;70;0\n", "semicolons", Comma),
        ("user;item;stars\na;x;3,5\nb;x;4,5\nc;y;0,5\nd;y;1,5\ne;z;2,5\n", "semicolons", Comma),
        ("user\titem\tstars\na\tx\t3,5\nb\tx\t4,5\nc\ty\t0,5\nd\ty\t1,5\ne\tz\t2,5\n", "tabs", Comma),
        ("1,5;2,5;0\n1,75;2,25;1\n", "semicolons", Comma),
        ("a\tb\tlabel\n1,62\t58,5\t0\n", "tabs", Comma),
        ("a,b\n\"1,5\",2\n\"2,25\",3\n", "commas", Comma),
        ("a,b\n\"1,500\",2.5\n", "commas", Point),
        ("a,b\n\"1,234,567\",2\n", "commas", Point),
        ("a|b|c\n1|2|3\n", "bars", Plain),
        ("1::122::5::838985046\n", "\"::\"", Plain),
        ("1  2 3\n10 2 4\n", "blanks", Plain),
        ("1\t2\t3\n10\t2\t4\n", "tabs", Plain),
        ("user 1\titem 7\t4\nuser 2\titem 7\t3\n", "tabs", Plain),
        ("Export\nuser 1\titem 7\t4\nuser 2\titem 7\t3\n", "tabs", Plain),
        ("1 187\t1\t3\n12 001\t2\t5\n", "tabs", Plain),
        ("1 187\t1\t3\n12 1\t2\t5\n", "blanks", Plain),
        ("18.5 8\tford\n15.5 6\tbuick\n", "blanks", Plain),
        ("1,5 200,5 300,5\n2,5 210,5 310,5\n", "blanks", Comma),
        ("name,genres\nHeat,a;b;c\nAlien,d\n", "commas", Plain),
        ("id;tags\n1;a,b\n2;c,d\n", "semicolons", Plain),
        ("sep=;\na;b\n1;2\n", "semicolons", Plain),
        ("one\ntwo\n", "commas", Plain),
    ] {
        let (actual, detected_decimals, ..) = detect(text);
        assert_eq!((actual.as_str(), detected_decimals), (separator, decimals), "{text}");
    }
}

#[test]
fn headers_are_detected() {
    for (text, names, first) in [
        ("a,b,label\n1,2,x\n", "a|b|label", 2),
        ("5.1,3.4,setosa\n4.9,3.0,setosa\n7,3.2,versicolor\n", "", 1),
        ("1,2,3\n4,5,6\n", "", 1),
        ("1\t1\tNA\n1\t2\t5\n", "", 1),
        ("0,1,2,label\n0.5,1.5,2,x\n", "0|1|2|label", 2),
        ("0,1,2\n0.5,1.5,2\n", "0|1|2", 2),
        ("2019,2020,total\n7,9,16\n", "2019|2020|total", 2),
        (",x1,x2\n0,1.5,2\n1,2.5,3\n", "|x1|x2", 2),
        ("用户,物品,评分\n1,2,5\n", "用户|物品|评分", 2),
        ("\n\na,b\n\n1,2\n", "a|b", 5),
        ("\"a\nb\",c\n1,2\n", "a\nb|c", 3),
        // R writes row names, but no header for their column.
        ("\"x\" \"y\"\n\"1\" 5.1 3.5\n\"2\" 4.9 3\n", "|x|y", 2),
        ("x,y\n1,2,\n3,4,\n", "x|y|", 2),
        // The header omits the timestamp column.
        ("user item rating\n1 7 3 881\n1 8 4 882\n", "user|item|rating|", 2),
        // NumPy writes the header as a comment.
        ("# a b label\n1.5 2 0\n2.5 3 1\n", "a|b|label", 2),
        ("#DIV/0!,7,1\n4,5,0\n", "", 1),
        ("# Draft!,,\n4,5,0\n6,2,1\n", "", 2),
        ("#a,b\n1,2\n", "a|b", 2),
        ("# Exported: 2022\n# By: me\na,b,c\n1,2,3\n", "a|b|c", 4),
        ("Report\na,b,c\n1,2,3\n", "a|b|c", 3),
        ("Report,,,\n,,,\na,b,c,d\n1,2,3,4\n", "a|b|c|d", 4),
        ("a,b\n", "a|b", 2),
        // Years name columns unless the values below could be years too.
        ("2021,2022,2023,region\n1,2,3,north\n4,6,5,south\n", "2021|2022|2023|region", 2),
        ("2020,2010,2000\n1.5,2,3\n4,6,5\n", "2020|2010|2000", 2),
        ("1990,1995,a\n1984,1999,b\n", "", 1),
        // Stacked headers.
        (",bay,bay\nday,warmth,salt\n1,9.5,31\n2,9.8,30\n", "day|warmth|salt", 3),
        (",bay,,cape,\nday,low,high,low,high\n1,2,3,4,5\n", "day|bay low|bay high|cape low|cape high", 3),
        ("bill,mass,kind\nmm,g,\n28,51,a\n31,60,b\n", "bill|mass|kind", 3),
        ("Details,,Values\nuser,item,plays\na,x,3\nb,y,1\n", "user|item|plays", 3),
        (",,plays\nuser,item,\na,x,3\nb,y,1\n", "user|item|plays", 3),
        // Data rows without a number are not headings.
        ("user,item,plays,\nc,z,many,\na,x,3,\nb,y,1,\n", "user|item|plays|", 2),
        ("bill,mass,kind\nNA,,c\n28,51,a\n31,60,b\n", "bill|mass|kind", 2),
        ("bill,mass,kind\nunknown,unknown,c\n28,51,a\n31,60,b\n", "bill|mass|kind", 2),
        ("bill,mass,kind\nlong,heavy,a\n28,51,a\n31,60,b\n", "bill|mass|kind", 2),
    ] {
        let (_, _, actual, line) = detect(text);
        assert_eq!((actual.as_str(), line), (names, first), "{text}");
    }
}

#[test]
fn ambiguous_tables_require_a_hint() {
    let labels = "1,2,a\n3,4,b\n5,7,a\n8,1,b\n1,1,a\n2,1,b\n";
    for (text, part) in [
        (format!("7,9,species\n{labels}"), "--header yes or --header no"),
        ("2019,2020\n7,9\n7,8\n".to_string(), "--header yes or --header no"),
        ("a;b\n1,234;5\n2,500;7\n".to_string(), "--decimal comma or --decimal point"),
    ] {
        let ambiguity = sniff(&text, &Hints::default()).unwrap_err().to_string();
        assert!(ambiguity.contains(part), "{ambiguity}");
    }
    let explicit = Hints { header: Some(true), ..Hints::default() };
    assert_eq!(sniff(&format!("1,2,x\n{labels}"), &explicit).unwrap().names, ["1", "2", "x"]);
    let explicit = Hints { decimals: Some(Decimals::Point), ..Hints::default() };
    assert_eq!(sniff("a;b\n1,234;5\n", &explicit).unwrap().decimals, Decimals::Point);
    // Ratings files have no numeric column names, so 0, 1, 2 is a data row.
    let text_header = Hints { worded: true, ..Hints::default() };
    assert!(sniff("0,1,2\n0.5,1.5,2\n", &text_header).unwrap().names.is_empty());
    assert!(
        sniff("1,2,about 3\n1,3,4\n", &text_header).unwrap().names.is_empty(),
        "a row with an invalid value is not a header"
    );
}

#[test]
fn numbers_parse_according_to_their_format() {
    for (text, plain, point, comma) in [
        ("1.5", Some(1.5), Some(1.5), None),
        ("1,5", None, None, Some(1.5)),
        ("1,234", None, Some(1234.0), Some(1.234)),
        ("-1,234.25", None, Some(-1234.25), None),
        ("-1.234,25", None, None, Some(-1234.25)),
        ("12.345", Some(12.345), Some(12.345), Some(12345.0)),
        ("1e3", Some(1000.0), Some(1000.0), Some(1000.0)),
        ("inf", None, None, None),
        ("1e999", None, None, None),
        ("", None, None, None),
        ("1,,2", None, None, None),
    ] {
        let actual =
            [Decimals::Plain, Decimals::Point, Decimals::Comma].map(|decimals| parse_number(text, decimals));
        assert_eq!(actual, [plain, point, comma], "{text}");
    }
}
