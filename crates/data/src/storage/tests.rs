//! Tests of reading from object stores, against a mock server.

use super::*;
use crate::collective::Group;
use crate::input::Input;
use crate::splits::FileSet;
use crate::{ReadOptions, multi_file, object_versions, read, source_files};
use dunlin_store::bucket::Provider;
use dunlin_store::mock::{Fault, MockStore, SECRET};

/// Returns test data that varies with the position, so that reading the wrong range is detected.
fn numbers(bytes: usize) -> Vec<u8> {
    (0..).flat_map(|number: u32| format!("{number}\n").into_bytes()).take(bytes).collect()
}

fn read_range(name: &str, bytes: Range<u64>) -> Result<Vec<u8>> {
    let mut all = Vec::new();
    scan(name, bytes, |bytes| all.extend(bytes)).map(|()| all)
}

#[track_caller]
fn assert_error<T>(result: Result<T>, parts: &[&str]) {
    let message = result.err().expect("an error").to_string();
    assert!(parts.iter().all(|part| message.contains(part)) && !message.contains(SECRET), "{message}");
}

#[test]
fn ranges_are_read_with_growing_requests_on_one_connection() {
    let (store, contents) = (MockStore::start("s3"), numbers(3_000_000));
    let url = store.put("a b/100%.txt", contents.clone());
    assert!(read_range(&url, 10..2_500_000).unwrap() == contents[10..2_500_000]);
    assert_eq!(read_range(&url, 2_999_990..4_000_000).unwrap(), contents[2_999_990..]);
    assert!(read_range(&url, 7..7).unwrap().is_empty());
    assert_eq!(
        store.headers("range"),
        ["bytes=10-262153", "bytes=262154-2359305", "bytes=2359306-2499999", "bytes=2999990-2999999"]
    );
    assert_eq!(store.headers("if-match"), ["\"v1\""; 4]);
    assert_eq!(store.state().connections, 1);
}

#[test]
fn reading_the_head_does_not_download_the_object() {
    let store = MockStore::start("s3a");
    let url = store.put("large.csv", numbers(2_000_000));
    assert!(Input::open_as(&url, None).unwrap().into_head().unwrap().starts_with(b"0\n1\n"));
    assert_eq!(store.headers("range"), ["bytes=0-262143"]);
}

#[test]
fn transient_failures_are_retried_from_where_they_occurred() {
    let (store, contents) = (MockStore::start("s3"), numbers(5000));
    store.set("AWS_TIMEOUT", "1s");
    let url = store.put("a", contents.clone());
    metadata(&url).unwrap();
    store.state().faults =
        [Fault::Status(503, "SlowDown"), Fault::CloseAfter(1000), Fault::StallAfter(500)].into();
    assert_eq!(read_range(&url, 0..5000).unwrap(), contents);
    let mut ranges = store.headers("range");
    ranges.dedup();
    assert_eq!(ranges, ["bytes=0-4999", "bytes=1000-4999", "bytes=1500-4999"]);

    store.state().faults = [Fault::CloseAfter(100); 30].into();
    assert_eq!(read_range(&url, 0..5000).unwrap(), contents, "progress renews the retries");
    store.state().faults = [Fault::CloseAfter(0); 30].into();
    assert_error(read_range(&url, 0..5000), &[&url, "broke"]);
    store.state().faults = [Fault::Status(503, "SlowDown"); 30].into();
    assert_error(read_range(&url, 0..5000), &[&url, "HTTP 503 SlowDown"]);
}

#[test]
fn a_replaced_object_is_an_error_until_it_is_listed_again() {
    let store = MockStore::start("s3");
    let url = store.put("d/a.txt", numbers(400_000));
    multi_file::expand(&store.url("d")).unwrap();
    let mut input = Input::open_as(&url, None).unwrap();
    store.put("d/a.txt", vec![b'x'; 400_000]);
    assert_error(input.for_each_line(|_| Ok(())), &[&url, "changed"]);
    assert_error(read_range(&url, 0..10), &[&url, "changed"]);
    store.state().faults = [Fault::IgnoreIfMatch].into();
    assert_error(read_range(&url, 0..10), &[&url, "changed"]);
    multi_file::expand(&store.url("d")).unwrap();
    assert_eq!(read_range(&url, 0..3).unwrap(), b"xxx");
}

#[test]
fn recovery_rejects_an_object_that_was_replaced_with_the_same_size() {
    let store = MockStore::start("s3");
    let (url, source) = (store.put("d/a.csv", "1,2,3\n"), store.url("d/"));
    let manifest = FileSet::list(&source, None, Group::single()).unwrap().unwrap().manifest();
    assert!(FileSet::list(&source, Some(&manifest), Group::single()).unwrap().is_some());
    store.put("d/a.csv", "1,2,4\n");
    assert_error(FileSet::list(&source, Some(&manifest), Group::single()), &[&url, "changed"]);
}

#[test]
fn prefixes_and_patterns_select_data_files() {
    let store = MockStore::start("s3");
    let data = ["d/day=1/hour=2/p.csv", "d/license=mit/p.csv", "d/p-2.csv", "d/p-10.csv"];
    let others =
        ["d/.p.crc", "d/README.md", "d/_temporary/0/p.csv", "d/day=1/_SUCCESS", "d2/p.csv", "d2/old/p.csv"];
    for key in data.iter().chain(&others) {
        store.put(key, "PAR1\0");
    }
    store.put("text/day=1/p.csv", "1\n");
    store.put("d", ""); // A directory marker.
    let expand = |key: &str| multi_file::expand(&store.url(key));
    let urls = |keys: &[&str]| Some(keys.iter().map(|key| store.url(key)).collect::<Vec<_>>());
    for source in ["d", "d/", "d/**/*.csv"] {
        assert_eq!(expand(source).unwrap(), urls(&data), "{source}");
    }
    assert_eq!(expand("d/p-*.csv").unwrap(), urls(&data[2..]));
    assert_eq!(expand("d/day=*").unwrap(), urls(&data[..1]));
    assert_eq!(expand("d2/*.csv").unwrap(), urls(&["d2/p.csv"]));
    assert_eq!(expand("d/p-2.csv").unwrap(), None);
    assert_error(expand("d2"), &["subdirectories such as old", &store.url("d2/**/*.csv")]);
    store.put("table/_delta_log/0.json", "{}");
    assert_error(expand("table"), &["is a Delta Lake table"]);
    assert_error(expand("table/year=1/day=2"), &["is a Delta Lake table"]);
    let warning = |source, key| super::table_formats::check(&store.url(source), &[store.url(key)]).unwrap();
    assert!(
        warning("table/**/*", "table/year=1/p.parquet").unwrap().contains("belongs to a Delta Lake table")
    );
    assert_eq!(warning("d/*", "d/p.parquet"), None);
    store.put("tables/year=1/_delta_log/0.json", "{}");
    assert_error(expand("tables"), &["is a Delta Lake table"]);
    assert_error(expand("text"), &["only for Parquet and Arrow files"]);
    assert_error(expand("d2/*"), &["subdirectories such as old"]);
    assert_error(expand("d/*.tsv"), &["no objects match"]);
    assert_error(expand("d/p-"), &[&store.url("d/p-"), "no such object"]);
}

#[test]
fn a_dataset_needs_no_lookup_per_object_and_is_never_staged() {
    let (store, options) = (MockStore::start("s3"), ReadOptions::default());
    for part in 0..7 {
        store.put(&format!("d/{part}.svm"), format!("1 1:{part}.5\n0 2:1\n"));
    }
    let source = store.url("d/");
    assert!(source_files(&source, &options).unwrap().is_empty() && store.state().requests.is_empty());
    assert_eq!(object_versions(&source).unwrap()[&store.url("d/6.svm")], "v7");
    assert!(store.headers("range").is_empty());
    let data = read(&source, &options, None).unwrap();
    assert_eq!(data.blocks.iter().map(crate::Block::rows).sum::<usize>(), 14);
    assert!(store.state().requests.iter().all(|request| request.method == "GET"));
}

#[test]
fn the_vocabulary_is_found_next_to_the_documents() {
    let store = MockStore::start("s3");
    let url = store.put("docword.x.train.txt", "1\n2\n2\n1 1 3\n1 2 1\n");
    for words in [["apple", "pear"], ["oak", "elm"]] {
        store.put("vocab.x.txt", words.join("\n"));
        assert_eq!(read(&url, &ReadOptions::default(), None).unwrap().names.columns, words);
    }
}

#[test]
fn errors_give_a_fix_and_no_secret() {
    let store = MockStore::start("s3");
    let url = store.put("a.csv", "1\n");
    for (status, code, fix) in [
        (404, "NoSuchBucket", "the bucket does not exist"),
        (403, "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
        (301, "PermanentRedirect", "set AWS_REGION to eu-west-1"),
    ] {
        store.state().faults = [Fault::Status(status, code); 2].into();
        assert_error(list_objects(&url), &[&url, code, fix]);
    }
    assert_error(
        list_objects(&url.replace("://", &format!("://id:{SECRET}@"))),
        &["must not contain credentials"],
    );
    assert_error(list_objects(&store.url("a//b")), &["segments"]);
    store.set("AWS_ALLOW_HTTP", "false");
    assert_error(list_objects(&url), &["AWS_ALLOW_HTTP=true"]);
    store.set("AWS_ENDPOINT_URL", &store.headers("host")[0]);
    assert_error(list_objects(&url), &["AWS_ENDPOINT_URL must be a URL"]);
}

/// Lists a prefix and reads a range, and returns the query of the listing and the authorization of the read.
fn list_and_read(scheme: &str) -> (String, String) {
    let store = MockStore::start(scheme);
    let url = store.put("d/a.csv", "0123456789");
    assert_eq!(list_objects(&store.url("d/")).unwrap().unwrap(), std::slice::from_ref(&url));
    assert_eq!(read_range(&url, 2..5).unwrap(), b"234");
    let [list, get] = store.state().requests.clone().try_into().unwrap();
    assert_eq!(get.target.replace("%2F", "/").replace("%2E", "."), url[scheme.len() + 2..]);
    assert_eq!([&get.headers["range"], &get.headers["if-match"]], ["bytes=2-4", "\"v1\""]);
    store.state().faults = [Fault::Status(403, "Denied")].into();
    assert_error(list_objects(&store.url("d/")), &["access is denied", Provider::of(&url).unwrap().prefix()]);
    (list.target.split_once('?').unwrap().1.into(), get.headers["authorization"].clone())
}

#[test]
fn gcs_requests() {
    assert_eq!(list_and_read("gs"), ("list-type=2&prefix=d%2F".into(), format!("Bearer {SECRET}")));
}

#[test]
fn azure_requests() {
    for scheme in ["az", "abfss"] {
        let (query, authorization) = list_and_read(scheme);
        assert_eq!(query, "restype=container&comp=list&prefix=d%2F");
        assert!(authorization.starts_with("SharedKey tester:"), "{authorization}");
    }
}

#[test]
fn empty_parquet_parts_are_listed_but_directory_markers_are_not() {
    let store = MockStore::start("s3");
    for (key, contents) in [
        ("t.parquet", ""),
        ("t.parquet/k=1", ""),
        ("t.parquet/k=1/0.parquet", ""),
        ("t.parquet/k=1/1.parquet", "PAR1\0"),
    ] {
        store.put(key, contents);
    }
    for source in ["t.parquet", "**/*.parquet"] {
        let files = crate::splits::FileSet::list_on_this_host(&store.url(source)).unwrap();
        assert_eq!(files.empty_files, [store.url("t.parquet/k=1/0.parquet")], "{source}");
    }
}
